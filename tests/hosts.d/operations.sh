# Sourced, not run. The operations of the chapter story, each as the manual describes it. While one runs, $cluster describes
# the cluster after it, and $observer is a master that has an API server before it.
# shellcheck disable=SC2034,SC2154 # the variables are shared with the chapter

. tests/hosts.d/network.sh

declare -A cluster
records=()       # the ConfigMaps that the cluster must have
saved_records=() # those of the last backup
failover=40

masters() { xargs <<<"${cluster[servers]} ${cluster[witness]}"; }
nodes() { xargs <<<"${cluster[servers]} ${cluster[worker]}"; }
members() { xargs <<<"$(masters) ${cluster[worker]}"; }
except() { tr ' ' '\n' | sed "/^$1\$/d"; } # except HOST
trireme() { on "$observer" trireme "$@"; }
cluster_info() { k --namespace kube-public get configmap cluster-info --output "jsonpath={.data.$1}"; } # cluster_info KEY

endpoint_value() {
    case ${cluster[endpoint]} in
        none) echo none ;;
        virtual) url "$endpoint" 6443 ;;
        external) url "$balancer" 6443 ;;
    esac | sed 's|^http://||'
}

init() {
    local options=(--pod-tunnel "${cluster[tunnel]}")
    [ "${cluster[endpoint]}" = none ] || options+=(--endpoint "$(endpoint_value | tr a-f A-F)")
    case ${cluster[family]} in
        dual) options+=("${dual_stack[@]}") ;;
        ipv6) options+=(--pod-network fd00:244::/56 --service-network fd00:96::/112) ;;
    esac
    [ "${cluster[family]}" != ipv6 ] || refused "give an IPv4 address" trireme init --address "${address[h1]}" || return 1
    trireme init "${options[@]}"
}

join_host() { # join_host HOST
    local join
    if [ "$1" = "${cluster[worker]}" ]; then
        read -ra join < <(trireme token create) && { [ "${cluster[nat]}" = no ] || join+=(--behind-nat); }
    else
        read -ra join < <(trireme token create --master) && { [ "$1" != "${cluster[witness]}" ] || join+=(--witness); }
    fi && on "$1" "${join[@]}"
}

addresses_of() { local host; for host in ${cluster[$1]}; do printf "'%s', " "${address[$host]}"; done; } # addresses_of FIELD

join_by_secret() { # join_by_secret HOST
    local secrets hosts own=0
    hosts="masters: [$(addresses_of servers)], witnesses: [$(addresses_of witness)]"
    mapfile -t secrets < <(trireme token generate)
    [ "$1" != "${cluster[worker]}" ] || { own=1 && { [ "${cluster[nat]}" = no ] || set_key "$1" behind-nat true; }; } || return 1
    set_key "$observer" setup "{$hosts, secret: '${secrets[0]}'}" && trireme token activate &&
        set_key "$1" setup "{$hosts, secret: '${secrets[own]}'}" && on "$1" trireme setup --timeout 1m
}

leave_host() { on "$1" trireme leave --yes && k delete node "$1" --ignore-not-found; } # leave_host HOST

remove_host() { # remove_host HOST: it is lost, and comes back after its removal
    lose_power "$1" && until_true 90 trireme remove "$1" && boot "$1" && on "$1" trireme reset --force
}

upgrade() { trireme upgrade /shared/trireme.deb; }

change_tunnel() { trireme change --yes --pod-tunnel "${cluster[tunnel]}"; }
change_endpoint() { trireme change --yes --endpoint "$(endpoint_value)"; }
change_family() { trireme change --yes "${dual_stack[@]}"; }

change_setting() { set_key "$observer" pod-failover $((++failover))s && trireme config apply; }

change_parts() { # cluster DNS is turned off and on, and another part stays off
    set_key "$observer" disable '[dns, load-balancer]' && trireme config apply &&
        until_true 60 prints_no kube-dns k --namespace kube-system get services,deployments &&
        set_key "$observer" disable '[load-balancer]' && trireme config apply
}

reboot_in_turn() { # reboot_in_turn HOST: the turn of a worker ends some seconds after its restart, and the command refuses until then
    until_true 30 prints_no . cluster_info turn && on "$1" touch /run/last-boot && trireme reboot --yes "$1" &&
        until_true 150 has_rebooted "$1"
}

rotate() { trireme certs rotate-ca && trireme certs rotate-ca --finish; }

backup() {
    on "$observer" rm -f /root/saved && trireme backup /root/saved && on "$observer" cat /root/saved >"$shared/saved" &&
        saved_records=("${records[@]}")
}

# Runs a command on the observer, and on the worker the one that it prints for workers.
tells_worker() {
    local move
    trireme "$@" | tee "$work/told" || return 1
    if [ -n "${cluster[worker]}" ] && read -ra move < <(grep -E '^ +trireme move --' "$work/told"); then on "${cluster[worker]}" "${move[@]}"; fi
}

stop_master() { on "$1" sh -c 'cd /etc/systemd/system && systemctl disable --now trireme*.service'; } # stop_master HOST

reset_host() { # reset_host HOST: a connection that stays would go on without WireGuard
    on "$1" trireme reset --force && { [ "${cluster[tunnel]}" != wireguard ] || prints_no . on "$1" ss -Htn dst 10.244.0.0/16; }
}

worker_reconnects() {
    [ -n "${cluster[worker]}" ] || return 0
    { k get node h4 || on h4 systemctl restart kubelet; } && until_true 60 renews h4
}

alone() { # alone HOST ARGUMENT…: the other masters stop for this command of trireme, and then join anew
    local host others
    observer=$1
    mapfile -t others < <(masters | except "$1")
    each stop_master "${others[@]}" && tells_worker "${@:2}" && worker_reconnects && each reset_host "${others[@]}" || return 1
    for host in "${others[@]}"; do join_host "$host" || return 1; done
}

restore_moment() { alone "$1" restore --force --yes --to-time latest; } # restore_moment HOST
restore_witness() { restore_moment "$1"; }                      # restore_witness HOST
recover() { alone "$1" recover --yes; }                       # recover HOST

restore_backup() { # restore_backup HOST: the backup may have Nodes that have left since
    local node
    alone "$1" restore --force --yes /shared/saved && records=("${saved_records[@]}") || return 1
    for node in h1 h2 h3 h4; do [[ $(nodes) = *$node* ]] || k delete node $node --ignore-not-found || return 1; done
}

undo() {
    local since
    since=$(date --utc --date '1 second' +%FT%TZ) && sleep 1 && k delete service/web configmap/"${records[-1]}" &&
        trireme undo --yes --namespace default --since "$since" services configmaps
}

move_volume() { # the writer prints each line that it has synced
    k logs --follow writer-0 >"$work/written" &
    trireme volume move --yes --node "${cluster[volume]}" data-writer-0 && wait $! && written=$(tail -1 "$work/written")
}

# The keeper is a second writer. Its volume has a standby and accepts a lag, and many operations change its node.
keeper_node() { k get pod keeper-0 --output 'jsonpath={.spec.nodeName}'; }
keeper_left() { until_true 120 differs_from "$1" keeper_node && running keeper-0; } # keeper_left HOST

standby_reaches() { # standby_reaches TIME: the keeper's claim is protected, with its writes until then
    json "[one['unprotected'] or $EPOCHREALTIME - one['standbyLagSeconds'] > $1 for one in it if one['standbyNode'] and one['status'] == 'Bound'] == [True]" \
        trireme volume list --output json
}

place_keeper() { # place_keeper HOST
    gives "$1" keeper_node || trireme volume move --yes --node "$1" data-keeper-0 || return 1
    until_true 90 gives "$1" keeper_node && running keeper-0 && until_true 90 standby_reaches "$EPOCHREALTIME"
}

drain_node() { # drain_node HOST
    place_keeper "$1" || return 1
    k logs --follow keeper-0 >"$work/kept" &
    k drain "$1" --pod-selector app=keeper && wait $! && kept=$(tail -1 "$work/kept") && keeper_left "$1" && k uncordon "$1"
}

fail_over() { # fail_over HOST
    observer=$(masters | except "$1" | sed -n 1p)
    place_keeper "$1" && lose_power "$1" && out_of_service "$1" && keeper_left "$1" && in_service "$1" && boot "$1"
}

follow_removal() { # a person decides if the keeper's volume is on a host that has been removed
    local home
    home=$(trireme volume list | awk '$1 == "default/data-keeper-0" && $3 != "Released" { print $2 }') &&
        { [[ $(nodes) = *$home* ]] || until_true 90 trireme volume failover --yes data-keeper-0; }
}

power_cut() { written=$(k logs --tail 1 writer-0) && each lose_power "$@" && each boot "$@"; } # power_cut HOST…

names_host() { exits_with 1 trireme doctor >"$work/answer" && grep -E "^$1: .*[nN]ot ?[rR]eady" "$work/answer"; } # names_host HOST

# A master that applies a setting while another is off interrupts the quorum.
off_meanwhile() { # off_meanwhile HOST OPERATION
    observer=$(masters | except "$1" | sed -n 1p)
    lose_power "$1" && until_true 90 names_host "$1" && "$2" && boot "$1"
}

advises_move() { # the observer's log, doctor and status
    until_true 30 prints "trireme move" on "$observer" journalctl --boot --unit trireme && refused "trireme move" trireme doctor &&
        grep "^Not tested: .*cluster DNS" "$work/refused" && prints "trireme move" trireme status
}

new_address() { # new_address HOST: its last number changes between N and 1N
    local number=${address[$1]##*[.:]}
    lose_power "$1" && address[$1]=${address[$1]%"$number"}$(((number + 10) % 20)) && boot "$1" || return 1
    [ "$1" = "${cluster[worker]}" ] || { observer=$1 && advises_move && tells_worker move; }
}

all_states() {
    local host
    for host in $(members); do state_of "$host" || return 1; done
}

is_settled() { greps_none "$1" transition /etc/trireme/host.json; } # is_settled HOST: it has saved the end of the last change

refusals() {
    local before host
    for host in $(members); do until_true 90 is_settled "$host" || return 1; done
    before=$(all_states) && refused "belongs to a cluster" trireme init --cluster-domain other && refused "h9" trireme remove h9 &&
        refused "can only gain" trireme change --pod-network 10.245.0.0/16 --service-network 10.96.0.0/12 &&
        refused "nothing to finish" trireme certs rotate-ca --finish && refused "no interface" trireme move --address 192.0.2.9 &&
        refused /etc/hostname trireme restore --yes /etc/hostname && refused /etc/hostname trireme upgrade /etc/hostname &&
        refused h9 trireme volume move --yes --node h9 data-writer-0 && gives "$before" all_states
}
