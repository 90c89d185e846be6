# A restore sets the store back, and nothing else: not a volume that has failed over since, nor keys, nor revocations.

. tests/hosts.d/claims.sh
. tests/hosts.d/credentials.sh

api=https://${address[h1]}:6443/api

replicated() {
    k cordon h1 && claim db 100Mi "storageClassName: replicated" && workload h2 db && store db early &&
        until_true 90 prints '^True .* h3' protection db
}

credentials_and_backup() {
    k create secret generic door --from-literal word=sesame && k create token default --duration 3h >"$work/old.token" &&
        on h1 trireme kubeconfig alice --group system:masters | keep_certificate alice && gets 200 alice "$api" &&
        gets 200 old "$api" && on h1 trireme backup /root/backup
}

fails_over() { # fails_over TEXT
    lose_power h2 && until_true 90 volume failover db --yes && until_true 90 gives h3 node_of db && until_true 60 store db "$1"
}

waits() {
    boot h2 && until_true 90 prints 'does not answer: h3' events db VolumeUnavailable &&
        until_true 90 says pod db-0 "a newer copy" && ! run_in db true
}

# The store that is set aside has the volume on h2, and none of the events of an earlier wait.
restored_on_h2() {
    volume move db --node h2 --yes && holds db late && until_true 120 prints '^True .* h3' protection db && k delete events --all &&
        on h1 trireme backup /root/second && on h1 trireme restore /root/second --force &&
        until_true 120 prints '^True .* h3' protection db && holds db late
}

replace_credentials() {
    on h1 trireme kubeconfig revoke alice && on h1 trireme certs rotate-keys && on h1 trireme certs rotate-keys --finish --now &&
        on h1 trireme backup
}

are_replaced() {
    gets 401 alice "$api" && gets 401 old "$api" && gives c2VzYW1l k get secret door --output 'jsonpath={.data.word}' &&
        prints 'name: key-[0-9]{13}' on h1 grep -m1 name: /etc/kubernetes/pki/encryption-config.yaml &&
        k wait --for condition=Succeeded --timeout 90s storageversionmigration/trireme-secrets
}

hosts h1 h2 h3
step "h1: trireme init" join_node h1 trireme init
step "h2, h3: trireme join" eval 'join=$(on h1 trireme token create) && join_node h2 $join && join_node h3 $join'
step "a volume on h2, with a standby on h3" replicated
step "a Secret, credentials and a backup" credentials_and_backup
step "h2 loses power, and the volume goes on on h3" fails_over late
step "h3 loses power, and the backup is restored" eval 'lose_power h3 && on h1 trireme restore /root/backup --force'
step "h2 returns, and no pod starts on its copy" waits
step "h3 returns, and the pod has the last write" eval 'boot h3 && holds db late'
step "the volume returns to h2, and the cluster is restored again" restored_on_h2
step "the volume fails over in that history" fails_over later
step "h3 loses power, and the restore is taken back" eval 'lose_power h3 && on h1 trireme restore --roll-back --force &&
    until_true 60 k get --raw /readyz'
step "h2 returns, and no pod starts on its copy" waits
step "h3 returns, and the pod has the last write" eval 'boot h3 && holds db later'
step "a user is revoked, and the keys are rotated" replace_credentials
step "a restore on the master keeps both" eval 'on h1 trireme restore /root/backup --force && are_replaced'
step "so does one after its reset" eval 'on h1 trireme reset --force && join_node h1 trireme restore /root/backup && are_replaced'
