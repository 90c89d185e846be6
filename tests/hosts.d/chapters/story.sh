# A seeded story: a cluster with drawn options goes through a dozen operations, and keeps its promises after each. At the end
# it gets a bucket, and is rebuilt from that on a new host. Needs SeaweedFS's weed in the PATH.
#
#     TRIREME_SEED     the story, as tests/stories/plan.py prints it (1)
#     TRIREME_STORY    a file with some of those lines, to run instead

. tests/hosts.d/operations.sh
. tests/hosts.d/s3.sh

export loop_devices=1
balancer=$gateway
ledger="$cache/story-pairs"
canary=canary-$RANDOM$RANDOM
written="" # the last line that the writer is known to have synced
kept=""    # the last line of the keeper that no failover may lose
serial=0

# The surroundings

choose_addresses() {
    local host
    [ "${cluster[nat]}" = no ] || address[h4]=192.168.1.4
    [ "${cluster[family]}" = ipv6 ] || return 0
    endpoint=fd00:92::100 balancer=fd00:92::254
    for host in h1 h2 h3 h4 h5; do address[$host]=fd00:92::${host#h}; done
}

start_balancer() {
    local number
    printf '%s\n' "listen api" "mode tcp" "timeout connect 1s" "timeout client 1h" "timeout server 1h" "option redispatch 1" \
        "bind $balancer:6443" >"$work/balancer.cfg"
    for number in {,1}{1,2,3} 5; do
        echo "server $number ${balancer%254}$number:6443 check inter 500ms rise 1 fall 2 on-marked-down shutdown-sessions"
    done >>"$work/balancer.cfg"
    install_packages "$work/packages.log" haproxy && ip -n "$switch" address add fd00:92::254/64 dev br0 nodad && serve haproxy -f "$work/balancer.cfg"
}

start_nat() { # the switch is the router of h4
    ip -n "$switch" address add 192.168.1.254/24 dev br0 &&
        ip netns exec "$switch" sysctl net.ipv4.ip_forward=1 net.ipv4.conf.{all,br0}.send_redirects=0 &&
        ip netns exec "$switch" nft "table ip home {
            chain out { type nat hook postrouting priority 100; ip saddr 192.168.1.0/24 snat to $gateway; }
        }"
}

# Without a default route, a pod's packet that misses the tunnel would not leave its host.
prepare_host() { # prepare_host HOST
    printf '%s\n' '[Unit]' Before=network.target '[Service]' Type=oneshot "ExecStart=ip route add default via ${address[$1]%?}254" '[Install]' \
        WantedBy=multi-user.target | on "$1" tee /etc/systemd/system/route.service && on "$1" systemctl enable --now route &&
        on "$1" cp -r /shared/ssh/. /root/.ssh && synced "$1"
}

surroundings() {
    mkdir -m 700 "$shared/ssh" && ssh-keygen -q -N '' -t ed25519 -f "$shared/ssh/id_ed25519" && cp "$shared"/ssh/{id_ed25519.pub,authorized_keys} &&
        echo "StrictHostKeyChecking accept-new" >"$shared/ssh/config" &&
        start_balancer && { [ "${cluster[nat]}" = no ] || start_nat; } && each prepare_host h1 h2 h3 h4 &&
        ip netns exec "$switch" nft "table bridge watch { counter clear {}
            set recent { type ipv4_addr . ipv4_addr . inet_proto; flags dynamic; timeout 3m; }
            chain in { type filter hook prerouting priority 0; udp dport 4789 counter name clear
                ip daddr 10.244.0.0/16 counter name clear update @recent { ip saddr . ip daddr . ip protocol }
                ip6 daddr fd00:244::/56 counter name clear; }
        }"
}

application() {
    web_everywhere && k create secret generic canary --from-literal "value=$canary" && writer writer h1 false && writer keeper h4 true
}

writer() { # writer NAME HOST HAS-STANDBY: it appends a numbered, random line to its volume twice a second
    sed "s/NAME/$1/g; s/HOST/$2/; s/STANDBY/$3/" <<'END' | apply
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: NAME}, spec: {selector: {matchLabels: {app: NAME}},
  volumeClaimTemplates: [{metadata: {name: data, annotations: {trireme.io/standby: 'STANDBY', trireme.io/standby-max-lag: 5m}},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}],
  template: {metadata: {labels: {app: NAME}}, spec: {terminationGracePeriodSeconds: 1,
    affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [
      {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [HOST]}]}}]}},
    containers: [{name: main, image: 'trireme.local/pause:1', volumeMounts: [{name: data, mountPath: /data}],
      command: [sh, -ec, 'cd /data; touch log; while sleep 0.5; do echo $((`wc -l <log` + 1)) `cat /proc/sys/kernel/random/uuid` >>log; sync log; tail -1 log; done']}]}}}}
END
}

# The promises

api_answers() { on "$1" kubectl --request-timeout 5s get --raw /readyz; } # api_answers MASTER

has_nodes() {
    [ "$(k get nodes --no-headers | tee -a /dev/stderr | awk '{ print $1, $2 }')" = "$(nodes | xargs printf '%s Ready\n' | sort)" ]
}

pods_connect() { # each node's pod reaches those of all nodes, and the Service by its name and by its node port
    local node pods urls=(http://web.default.svc.cluster.local)
    pods=$(k get pods --selector app=web --output 'jsonpath={range .items[*]}{.spec.nodeName} {.metadata.name} {.status.podIP}{"\n"}{end}') || return 1
    for node in $(nodes); do urls+=("$(url "$(awk -v node="$node" '$1 == node { print $3 }' <<<"$pods")" 8080)/large"); done
    for node in $(nodes); do
        k exec "$(awk -v node="$node" '$1 == node { print $2 }' <<<"$pods")" -- \
            sh -exc 'for url; do timeout 5 wget -qO /dev/null $url; done' "$node" "${urls[@]}" "$(url "${address[$node]}" 30080)" || return 1
    done
}

line_after() { # line_after POD LINE: its volume has each number once, and lines after this one. Prints the last that is surely synced
    k exec "$1" -- awk -v old="$2" '$1 != NR { gap = 1 } $0 == old { at = NR } { synced = last; last = $0 }
        END { print synced; exit gap || old != "" && !at || NR < at + 2 }' /data/log
}

keeps_writing() {
    local line
    line=$(line_after writer-0 "$written") && gives "${cluster[volume]}" k get pod writer-0 --output 'jsonpath={.spec.nodeName}' && written=$line
}

has_one_node() { [[ $(nodes) != *' '* ]]; }

keeps_standby() {
    follow_removal && until_true 120 line_after keeper-0 "$kept" && kept=$(line_after keeper-0 "$kept") &&
        { has_one_node || until_true 120 standby_reaches "$EPOCHREALTIME"; }
}

keeps_records() {
    records+=("record-$((100 + ++serial))")
    apply <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: ${records[-1]}, labels: {app: record}}}" &&
        gives "${records[*]}" k get configmaps --selector app=record --output 'jsonpath={.items[*].metadata.name}'
}

clear_packets() { ip netns exec "$switch" nft reset counter bridge watch clear | grep -oP 'packets \K\d+'; } # since the last call

is_encrypted() { # is_encrypted FORMER-TUNNEL
    local host encoded
    encoded=$(printf %s "$canary" | base64) && gives "$encoded" k get secret canary --output 'jsonpath={.data.value}' || return 1
    for host in $(masters); do greps_none "$host" -rlsF -e "$canary" -e "$encoded" /var/lib/trireme/store || return 1; done
    if [ "${cluster[tunnel]}" = wireguard ]; then
        ip netns exec "$switch" nft list set bridge watch recent
        { [ "$1" = wireguard ] || { clear_packets && pods_connect; }; } && gives 0 clear_packets
    else
        has_one_node || differs_from 0 clear_packets
    fi
}

doctor_is_true() {
    local expected=""
    [ "$(masters | wc -w)" != 2 ] || expected="'2 of 2 members answer'"
    ! has_one_node || expected="'the claim default/data-keeper-0 is unprotected'"
    json "[one['what'].split(':')[0] for one in it] == [$expected]" trireme doctor --output json
}

# Arguments: the cluster's settings, the story's tunnel, the masters' addresses, and a host's host.json and applied.json.
follows='
import json, sys
settings, setup, applied = ({"podTunnel": "auto"} | json.loads(sys.argv[n] or "{}") for n in (1, 4, 5))
assert settings["podTunnel"] == sys.argv[2], settings
assert sorted(one["address"] for one in setup["cluster"]["masters"]) == sorted(sys.argv[3].split()), setup
for own in setup["cluster"]["settings"], applied.get("settings", settings):
    assert "tunnel" not in own.get("transition", ""), own
    for key in "podTunnel", "podNetwork", "podFailoverSeconds":
        assert ({"podTunnel": "auto"} | own).get(key) == settings.get(key), (key, own)
assert not applied.get("isRestarting")'

has_settings() { # has_settings HOST
    local host known="" addresses=""
    if [ "$1" != "${cluster[worker]}" ]; then known=$(masters); elif [ "${cluster[endpoint]}" = none ]; then known=${cluster[servers]}; fi
    for host in $known; do addresses+=" ${address[$host]}"; done
    python3 -Sc "$follows" "$(cluster_info settings)" "${cluster[tunnel]}" "$addresses" "$(on "$1" cat /etc/trireme/host.json)" \
        "$(on "$1" cat /var/lib/trireme/config/applied.json)"
}

promises() { # promises FORMER-TUNNEL
    observer=${cluster[servers]%% *}
    until_true 90 each api_answers ${cluster[servers]} && until_true 180 each has_settings $(members) && until_true 90 has_nodes &&
        until_true 90 pods_connect && until_true 120 keeps_writing && keeps_standby && until_true 120 doctor_is_true &&
        keeps_records && is_encrypted "$1" && each has_loopback_api $(nodes)
}

# The drill

# The bucket's server has only an IPv4 address.
reach_bucket() { [ "${cluster[family]}" != ipv6 ] || on "$1" ip address replace "10.92.0.${1#h}/24" dev eth0; } # reach_bucket HOST

name_bucket() { # on one master
    s3 && shell "s3.bucket.create -name backups" && each reach_bucket $(masters) && credentials "$observer" "$secret" && password "$observer" &&
        set_key "$observer" backup "{s3-bucket: backups/site-1, s3-endpoint: 'https://$gateway:8334', s3-ca-file: /shared/ca.crt}" &&
        trireme backup
}

last_backup() { # on another one
    keeps_records && keeps_writing && keeps_standby && observer=${cluster[servers]##* } &&
        prints "the claim default/data-writer-0" trireme backup && exits_with 1 grep -rlaF -e "$canary" -e "PRIVATE KEY" "$work/s3"
}

rebuilt() {
    observer=h5
    prepare_host h5 && reach_bucket h5 && credentials h5 "$secret" && password h5 &&
        trireme restore --to-time latest --yes --address "${address[h5]}" "${bucket[@]}" &&
        { [ -z "${cluster[worker]}" ] || until_true 150 trireme remove "${cluster[worker]}"; }
}

has_everything() {
    keeps_records && gives "$(printf %s "$canary" | base64)" k get secret canary --output 'jsonpath={.data.value}' &&
        until_true 240 line_after writer-0 "$written" && until_true 240 line_after keeper-0 "$kept"
}

# The story

read_step() { # read_step LINE: sets $words, $cluster and $pairs
    local text fields
    IFS='|' read -r text fields pairs <<<"$1"
    read -ra words <<<"$text"
    eval "cluster=($fields)"
}

install_release() { install_package "$1" /shared/"$([[ $(members) = *$1* ]] && echo "$release" || echo trireme)".deb; } # install_release HOST

mapfile -t lines < <(if [ -n "${TRIREME_STORY:-}" ]; then cat "$TRIREME_STORY"; else python3 tests/stories/plan.py "${TRIREME_SEED:-1}"; fi)
step "the story ${TRIREME_STORY:-${TRIREME_SEED:-1}}" test ${#lines[@]} -gt 1
read_step "${lines[0]}"
choose_addresses
release=trireme
if [[ ${lines[1]} = upgrade* ]]; then
    release=previous
    step "the previous package" cp "$TRIREME_PREVIOUS" "$shared/previous.deb"
fi
installer=install_release hosts h1 h2 h3 h4
step "SSH, a load balancer, and NAT: ${cluster[nat]}" surroundings
step "init: ${cluster[family]}, endpoint ${cluster[endpoint]}, tunnel ${cluster[tunnel]}" init
for host in $(members | except h1); do step "join_host $host" join_host "$host"; done
step "an application" application
step "it writes to its volume" until_true 90 keeps_writing
step "    the promises" promises none
for line in "${lines[@]:1}"; do
    tunnel=${cluster[tunnel]}
    read_step "$line"
    [[ ${cluster[servers]} = *$observer* ]] || observer=${cluster[servers]%% *}
    step "${words[*]}" "${words[@]}"
    step "    the promises: $(members), ${cluster[family]}, ${cluster[endpoint]}, ${cluster[tunnel]}" promises "$tunnel"
    echo "$pairs" >>"$ledger"
done
python3 tests/stories/plan.py --report "$ledger"
step "one master names a bucket" name_bucket
step "the last backup" last_backup
step "all hosts are destroyed" each destroy $(members)
hosts h5
step "h5: trireme restore, with the bucket's options and the password" rebuilt
step "it has the records, the Secret and both volumes" has_everything
