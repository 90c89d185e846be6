# The keys for Secrets and tokens are rotated on three masters, with an interruption; a master joins, and a backup is restored.

. tests/hosts.d/cluster.sh

pki=/etc/kubernetes/pki
rotate() { on h1 trireme certs rotate-keys --ssh "$ssh -o 'ConnectionAttempts 2'" "$@"; } # ssh fails unless the quotes count
new_token() { k create token default --duration 3h >"$work/$1"; } # new_token NAME
secret_token() { k get secret robot --output 'go-template={{.data.token | base64decode}}' >"$work/$1"; } # secret_token NAME
status_at() { # status_at HOST TOKEN
    ip netns exec "$switch" curl --silent --insecure --noproxy '*' --output /dev/null --write-out '%{http_code}' \
        --header "Authorization: Bearer $(<"$work/$2")" "https://${address[$1]}:6443/api"
}
everywhere() { # everywhere STATUS TOKEN…
    local host token
    for host in "${masters[@]}"; do
        for token in "${@:2}"; do gives "$1" status_at "$host" "$token" || return 1; done
    done
}
is_readable() {
    local host
    for host in "${masters[@]}"; do
        gives c2VzYW1l on "$host" kubectl --server "https://${address[$host]}:6443" get secret door --output 'jsonpath={.data.word}' || return 1
    done
}

objects() {
    until_true 30 k get serviceaccount default && k create secret generic door --from-literal word=sesame && new_token old && apply <<'END' &&
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token,
  metadata: {name: robot, annotations: {kubernetes.io/service-account.name: default}}}
END
        until_true 10 secret_token old-robot && on h1 trireme backup /root/backup
}

differs() { # h2 gets another first key by hand
    on h2 cp $pki/encryption-config.yaml /root/ &&
        on h2 sed -i "s|^\( *\)- name: key1|\1- name: key2\n\1  secret: $(head -c 32 /dev/urandom | base64)\n&|" $pki/encryption-config.yaml &&
        until_true 30 eval 'diagnosis h1 | grep "h2: has other keys in pki/encryption-config.yaml"' &&
        refused "encrypts with a key that the rotation lacks" rotate && on h2 cp /root/encryption-config.yaml $pki/
}

observer=h1 masters=(h1 h2 h3)
hosts h1 h2 h3
three_masters --endpoint $endpoint
step "h1 reaches root on the others" keys
step "a Secret, tokens and a backup" objects
identity=$(on h1 ls /var/backups/trireme) before=$(date -u +%FT%T.%3NZ)
step "doctor names a master with other keys, and a rotation stops there" differs
step "doctor names the unfinished rotation" eval 'diagnosis h1 | grep "rotate-keys was interrupted" && refused "incomplete" rotate --finish'
step "it resumes, every request is answered" polled rotate
step "the old encryption key is gone, and the Secret is readable" eval 'greps_none h3 key1 $pki/encryption-config.yaml && is_readable'
step "old and new tokens are valid" eval 'new_token new && everywhere 200 old old-robot new'
step "the end waits for the pods' tokens" refused "wait 60 minutes" rotate --finish
step "with --now, it names the token in a Secret" eval 'rotate --finish --now | grep default/robot'
step "only new tokens are valid" eval 'until_true 10 secret_token new-robot && everywhere 401 old old-robot && everywhere 200 new new-robot'
step "the backups keep their folder, and the past its Secrets" eval 'gives "$identity" on h1 ls /var/backups/trireme &&
    on h1 trireme history secret/door --at "$before" | grep "word: .*(hidden)"'
step "h3 joins again, and has the keys" eval 'on h3 trireme leave --yes && join_node h3 $(on h1 trireme token create --master) &&
    everywhere 200 new && everywhere 401 old && is_readable'
step "a restore brings no old token back" eval 'each destroy h2 h3 && masters=(h1) && on h1 trireme restore /root/backup --force &&
    is_readable && everywhere 401 old && everywhere 200 new'
