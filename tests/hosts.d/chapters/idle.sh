# Three masters with ten pods idle. They write only Leases, and keep few connections. Prints what the whole hosts use.
#
#     TRIREME_MINUTES    the time of idling (1). Ten include two compactions, and the Nodes' statuses
#     TRIREME_CLUSTERS   the clusters to measure in turn (trireme). previous needs TRIREME_PREVIOUS, and kubeadm TRIREME_UPSTREAM

. tests/hosts.d/cluster.sh

seconds=$((${TRIREME_MINUTES:-1} * 60))

# The name, CPU ticks, wake-ups and memory of each process but the demo app's. The ticks include the programs that it ran.
processes() { # processes HOST
    on "$1" bash <<'SCRIPT'
for pid in $(pgrep '^(trireme|etcd|kube|haproxy|keepalived|containerd|systemd|dbus)'); do
    cd "/proc/$pid" && name=$(<comm) || continue
    [ "$name" != trireme ] || name+=/$(grep -om1 '[a-z]*\.service' cgroup || echo pod)
    echo "$name $(awk '{ print $14 + $15 + $16 + $17 }' stat) $(cat task/*/status | awk '/^voluntary/ { sum += $2 } END { print sum }')" \
        "$(awk '/^Pss:/ { print $2 }' smaps_rollup)"
done
SCRIPT
}

sum() { # sum FUNCTION: of the numbers that it prints for the hosts
    local host number total=0
    for host in h1 h2 h3; do number=$("$1" $host) && total=$((total + number)) || return 1; done
    echo $total
}

sectors() { # sectors HOST: those written to its disk
    awk '{ print $7 }' "/sys/block/$(basename "$(losetup --noheadings --output NAME --associated "$work/$1/disk")")/stat"
}

connections() { on "$1" ss --no-header --tcp state established src "${address[$1]}:6443" | wc -l; } # connections HOST

revision() {
    k get --raw '/api/v1/namespaces?limit=1' | python3 -c 'import json, sys; print(json.load(sys.stdin)["metadata"]["resourceVersion"])'
}

usage() {
    awk -v seconds=$seconds -v ticks="$(getconf CLK_TCK)" '
        function add(name) { cpu[name] += sign * $2; wakes[name] += sign * $3; if (sign > 0) memory[name] += $4 }
        { sign = FILENAME ~ /after$/ ? 1 : -1; add($1); add("all") }
        END { for (name in cpu) printf "%-24s %6.2f %% of a core, %5d wake-ups a second, %5d MB\n", name,
            100 * cpu[name] / ticks / seconds, wakes[name] / seconds, memory[name] * 1024 / 1e6 }' "$work/before" "$work/after" | sort
}

idle() { # sets $writes and $open
    local first last before after
    each synced h1 h2 h3 && first=$(revision) && each processes h1 h2 h3 | cat >"$work/before" && before=$(sum sectors) && sleep $seconds &&
        after=$(sum sectors) && each processes h1 h2 h3 | cat >"$work/after" && open=$(sum connections) && last=$(revision) || return 1
    writes=$((last - first))
    while read -r line; do note "$line"; done < <(usage)
    note "$(bc <<<"scale = 2; ($after - $before) * 512 * 86400 / $seconds / 10^9") GB a day at the devices"
    note "$writes store revisions in $seconds s, and $open connections to the API servers"
}

start_trireme() { hosts h1 h2 h3 && three_masters --endpoint $endpoint; }

start_previous() {
    step "the previous package" cp "$TRIREME_PREVIOUS" "$shared/previous.deb"
    deb=/shared/previous.deb start_trireme
}

start_kubeadm() {
    . tests/hosts.d/kubeadm.sh
    observer=h1
    hosts h1 h2 h3
    step "Kubernetes' programs" upstream_files
    step "three masters of kubeadm" kubeadm_masters
    step "the demo app" demo
}

for cluster in ${TRIREME_CLUSTERS:-trireme}; do
    "start_$cluster"
    step "ten pods" eval 'k scale deployment web --replicas 10 && rolled_out'
    step "the cluster comes to rest" sleep 70 # a leader that was slow renews often for a minute
    step "$cluster idles" idle
    # Each node renews its Lease every 5 s, and each leader every 10 s. Node statuses and compactions come every five minutes.
    [ "$cluster" != trireme ] || step "it has few writes and connections" test "$writes" -le $((seconds + 10)) -a "$open" -le 60
    step "the hosts are removed" each destroy h1 h2 h3
done
