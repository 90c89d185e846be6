# A rollout of settings meets mishaps: a killed command, a power cut in a turn, a withdrawn value, a restore, and a damaged cluster-info.

. tests/hosts.d/network.sh

config=/etc/trireme/config.yaml

write() { printf '%b' "$2" | on "$1" install -D --mode 600 /dev/stdin $config && on "$1" sync $config; }
has() { prints "^$2 +cluster .* $3\$" on "$1" trireme config show; }
info() { k --request-timeout 3s --namespace kube-public get configmap cluster-info --output "jsonpath={.data.$1}"; }
at() { k --request-timeout 3s --server "https://${address[$1]}:6443" "${@:2}"; }
certified() { at "$1" --tls-server-name "$2" get --raw /livez; }
toleration() { at "$1" run new --image=none --dry-run=server --output 'jsonpath={.spec.tolerations[0].tolerationSeconds}'; }

applied() { # applied SECONDS HOST…
    local host
    for host in "${@:2}"; do
        json "it['settings']['podFailoverSeconds'] == $1 and not it['isRestarting']" on "$host" cat /var/lib/trireme/config/applied.json || return 1
    done
}

killed_join() {
    killed_after start h4 "${join[@]}" && refused 'init or join was interrupted' on h4 trireme doctor &&
        until_true 30 refused 'h4: trireme init or join was interrupted' on h1 trireme doctor
}

extremes() {
    local line bad=0
    for line in 'pod-failover: '{29s,25h,-1s,99999999999999999999d} 'tls-san: a.test:6443' 'cluster-domain: other.test' 'pod-tunnel: vxlan'; do
        write h1 "$line\n" && refused "${line%%:*}" on h1 trireme config apply --dry-run || bad=1
    done
    write h1 '' && return $bad
}

tenant() {
    local as=(--as system:serviceaccount:shop:default)
    k create namespace shop && k -n shop create rolebinding admin --clusterrole admin --serviceaccount shop:default &&
        refused forbidden k "${as[@]}" -n kube-public patch configmap cluster-info --patch '{"data":{"turn":"h4"}}' &&
        refused forbidden k "${as[@]}" -n kube-system create configmap trireme-change &&
        refused forbidden k "${as[@]}" label node h4 trireme.io/outdated-settings=true
}

worker_edits() {
    write h4 'node-label: [deck=lower]\nnode-taint: [cargo=oars:PreferNoSchedule]\nhardening: none\n' &&
        on h4 trireme config apply 2>&1 | tee "$work/worker" && grep -q 'Only a master can change it' "$work/worker" && has h1 hardening default &&
        grep 'kubectl taint node h4 cargo' "$work/worker" && gives lower k get node h4 --output 'jsonpath={.metadata.labels.deck}'
}

windows_names() {
    local before
    before=$(on h3 systemctl show --property MainPID trireme) && write h1 '\xef\xbb\xbftls-san:\r\n- New.Test\r\n- 10.92.0.77\r\n' &&
        prints 'The cluster has changed tls-san' on h1 trireme config apply && until_true 15 certified h3 new.test && certified h3 10.92.0.77 &&
        refused 'not old.test' certified h3 old.test && gives "$before" on h3 systemctl show --property MainPID trireme
}

# h2 waits for the quorum's sake, is restarted by its operator, and then the setting is taken back.
taken_back() {
    lose_power h3 && until_true 20 writes h1 --request-timeout 2s && write h1 'pod-failover: 24h\n' &&
        prints 'warning: .* no quorum' on h1 trireme config apply && until_true 30 on h2 grep -w 86400 /etc/trireme/host.json &&
        gives 10 toleration h2 && on h2 systemctl restart trireme && until_true 30 gives 21600 toleration h2 &&
        until_true 20 writes h1 --request-timeout 2s && write h1 'pod-failover: 40s\n' && on h1 trireme config apply &&
        boot h3 && until_true 60 gives 10 toleration h2
}

is_turn_of_other_master() { victim=$(info turn) && [[ $victim = h[23] ]]; }

cut_in_turn() {
    write h1 'pod-failover: 2m\n' && killed_after "the cluster's settings" h1 trireme config apply &&
        until_true 60 is_turn_of_other_master && sleep 2 && lose_power "$victim" && until_true 20 gives "$victim" info turn &&
        on h1 trireme config apply --dry-run && prints "wait until \"$victim\"" on h1 trireme config show &&
        refused "$victim: is down in its turn" on h1 trireme doctor &&
        boot "$victim" && until_true 90 applied 120 h1 h2 h3 h4 && gives 30 toleration h2 && gives 30 toleration h3
}

restores() { # the backup has pod-failover 40s
    each switch_off h2 h3 && on h1 trireme restore --yes /root/saved && gives 10 toleration h1 && until_true 90 applied 40 h4
}

during_change() {
    write h1 '' && kill_after=0.5 killed_after checks h1 trireme change --yes --pod-tunnel vxlan &&
        write h1 'tls-san: [late.test]\n' && refused 'unfinished change' on h1 trireme config apply && on h1 trireme change --roll-back
}

mistyped() {
    k --namespace kube-public patch configmap cluster-info --patch '{"data": {"settings": "{"}}' &&
        refused 'cluster-info is missing or invalid' on h1 trireme doctor && prints warning on h1 trireme config apply --dry-run &&
        refused 'settings are unchanged' on h1 trireme config apply && on h1 trireme config apply --force && prints late.test info settings
}

many_names() { write h1 "tls-san:\n$(seq -f '- n%g.example.test' 4000)\n" && refused 'use wildcards' on h1 trireme config check; }

hosts h1 h2 h3 h4
step "h1: trireme init" on h1 trireme init --endpoint $endpoint --tls-san old.test
read -ra master < <(on h1 trireme token create --master)
read -ra join < <(on h1 trireme token create)
step "h3's file has another value" write h3 'pod-failover: 5m\n'
for host in h2 h3; do step "$host: trireme join --master" on $host "${master[@]}"; done
step "h3 has the cluster's value" gives 10 toleration h3
step "doctor names a killed join" killed_join
step "h4: trireme join" on h4 "${join[@]}"
step "a backup" on h1 trireme backup /root/saved
step "extreme and fixed values are refused" extremes
step "a tenant cannot steer the rollout" tenant
step "a worker's label applies; its taint and cluster key get notes" worker_edits
step "names from a file with BOM and CRLF replace the old ones" windows_names
step "a value is withdrawn after a waiting master has restarted" taken_back
step "apply is killed, and a master loses power in its turn" cut_in_turn
step "the worker follows a restore" restores
step "tls-san is refused during an unfinished change" during_change
step "a mistyped cluster-info is named and repaired" mistyped
step "too many names are refused" many_names
