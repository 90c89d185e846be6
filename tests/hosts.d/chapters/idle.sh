# Three masters with ten pods idle for a minute. They write only Leases, and few of them. Prints what each unit uses.

. tests/hosts.d/cluster.sh

seconds=60
units=(trireme kubelet trireme-haproxy trireme-keepalived containerd)

usage() { # the CPU ticks and the bytes written of each unit's processes and of the programs that they ran, on all hosts
    local host
    for host in h1 h2 h3; do
        on $host bash -s "${units[@]}" <<'SCRIPT' || return 1
for unit; do
    main=$(systemctl show --value --property MainPID "$unit") && [ "$main" != 0 ] || exit 1
    for pid in $main $(pgrep --parent "$main" --exact '(hap|keep).*'); do
        echo "$unit $(awk '{ print $14 + $15 + $16 + $17 }' "/proc/$pid/stat") $(awk '/^write_bytes/ { print $2 }' "/proc/$pid/io")"
    done
done
SCRIPT
    done
}

revision() {
    k get --raw '/api/v1/namespaces?limit=1' | python3 -c 'import json, sys; print(json.load(sys.stdin)["metadata"]["resourceVersion"])'
}

# Each node renews its Lease every 5 s, and each leader every 10 s. Node statuses and compactions come every five minutes.
idle() {
    local first last writes
    first=$(revision) && usage >"$work/before" && sleep $seconds && usage >"$work/after" && last=$(revision) || return 1
    writes=$((last - first))
    while read -r line; do note "$line"; done < <(awk -v seconds=$seconds -v ticks="$(getconf CLK_TCK)" '
        { sign = FILENAME ~ /after$/ ? 1 : -1; cpu[$1] += sign * $2; bytes[$1] += sign * $3 }
        END { for (unit in cpu) printf "%-18s %5.2f %% of a core, %5.2f GB written per day\n", unit,
            100 * cpu[unit] / ticks / seconds, bytes[unit] * 86400 / seconds / 1e9 }' "$work/before" "$work/after" | sort)
    note "$writes store revisions in $seconds s"
    [ "$writes" -le $((seconds + 10)) ]
}

hosts h1 h2 h3
three_masters --endpoint $endpoint
step "ten pods" eval 'k scale deployment web --replicas 10 && rolled_out'
step "the cluster comes to rest" sleep 70 # a leader that was slow renews often for a minute
step "a minute of idling" idle
