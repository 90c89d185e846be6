# PostgreSQL with numbered commits in a replicated claim that is 80 % full: drains, power cuts, and what must not cause a failover.
# All three hosts are masters. h1 runs the client and cannot hold images, so the volume and its standby are on h2 and h3.
#
#     TRIREME_DRAINS    the number of drains (20)
#     TRIREME_CUTS      the number of power cuts (50)
#     TRIREME_PARTS     some of the parts that are named at the end

. tests/hosts.d/claims.sh

other() { if [ "$1" = h2 ]; then echo h3; else echo h2; fi; }
has_standby() { gives "True the standby is on node $(other "$(node_of db)")" protection "$1"; }
is_protected() { until_true 90 has_standby "$1"; }
are_protected() { each is_protected db data log; }

postgres() {
    k cordon h1 && claim db 300Mi "storageClassName: replicated" && database db &&
        until_true 90 sql db "create table commits (n int primary key, attempt int)" &&
        inside db sh -ec 'cd /mnt; head -c $((240 - $(du -sm . | cut -f1)))M /dev/urandom >ballast; md5sum ballast >sum; sync -f sum' &&
        k create service clusterip db --tcp 5432
}

client() { # commits the next number through the Service, and logs each attempt that was acknowledged, with its time
    on h1 PGUSER=postgres PGCONNECT_TIMEOUT=2 PGHOST="$(k get service db --output 'jsonpath={.spec.clusterIP}')" bash -c '
        for attempt in {1..100000}; do
            timeout 3 $0/psql --quiet --command "insert into commits select coalesce(max(n), 0) + 1, $attempt from commits" &&
                echo "$attempt $EPOCHREALTIME"
            sleep 0.2
        done' $programs >"$work/commits" 2>/dev/null &
    echo 0 0 >"$work/losses" && goes_on
}

commits() { wc -l <"$work/commits"; }
has_more() { [ "$(commits)" -gt "$1" ]; }
goes_on() { until_true 150 has_more $(($(commits) + 3)); }
gap_since() { awk -v since="$1" '$2 > since && $2 - last > gap { gap = $2 - last } { last = $2 } END { printf "%.1f", gap }' "$work/commits"; }

has_commits() { # the numbers have no gap, and only commits in the periods of $work/losses are missing
    awk 'NR == FNR { to[$1] = $2; next } { for (from in to) if ($2 >= from + 0 && $2 <= to[from]) next; print $1 }' "$work"/{losses,commits} |
        sort >"$work/acknowledged" && sql db "select attempt from commits" | sort >"$work/stored" && [ -s "$work/acknowledged" ] &&
        prints_no . comm -23 "$work"/{acknowledged,stored} && gives t sql db "select count(*) = max(n) from commits"
}

pair() { # a pod that syncs each number to its claim log, and then to its claim data. Both get their standbys while it runs
    claim data 100Mi && claim log 100Mi && workload h2 data log && store data 0 && store data 0 log && count &&
        k annotate pvc data trireme.io/standby=true
}

count() {
    run_in data 'while sleep 0.02; do for claim in log data; do echo >>/$claim/file; sync /$claim/file; done; done >/dev/null 2>&1 &
        lines=$(wc -l </data/file); sleep 1; [ $(wc -l </data/file) -gt $lines ]'
}

pair_is_of_one_moment() {
    until_true 60 gives "$(node_of db)" node_of data && until_true 60 run_in data true &&
        prints '^[01]$' run_in data 'echo $(($(wc -l </log/file) - $(wc -l </data/file)))' && run_in data 'cp /log/file /data/file; sync /data/file' && count
}

shows_lag() {
    prints '^default/db .* h3, [0-9]+ s behind +pvc-' volume list && doctor_says "default/db by " &&
        prints '^kubelet_volume_standby_lag_seconds.*"db"\} [0-9]+\.' k get --raw /api/v1/nodes/h2/proxy/metrics
}

status_at_standby() { # status_at_standby [HOST]: h3's answer to a cycle of db that begins with this host's certificate
    local pv identity=()
    [ -z "${1:-}" ] || { on "$1" cat /var/lib/kubelet/pki/kubelet-client-current.pem >"$work/node.pem" && identity=(--cert "$work/node.pem"); }
    pv=$(volume_of db) && ip netns exec "$switch" curl --silent --noproxy '*' --insecure "${identity[@]}" --request POST --output /dev/null \
        --write-out '%{http_code}' "https://${address[h3]}:10250/standbys/$(standby_folder h2 "$pv")/of/$pv.image"
}

admits_only_its_node() { gives 401 status_at_standby && gives 403 status_at_standby h1 && gives 200 status_at_standby h2; }

drain() { k drain "$1" --ignore-daemonsets --pod-selector 'app in (db, data)' --timeout 90s; }
runs_on() { goes_on && gives "$1" node_of db && has_commits && pair_is_of_one_moment; }

drained() {
    local from begun=$EPOCHREALTIME
    from=$(node_of db) && drain "$from" && runs_on "$(other "$from")" && k uncordon "$from" && are_protected &&
        note "no commit for $(gap_since "$begun") s"
}

moment() { date --date "$(events db VolumeFailover | grep -oP "standby's data of \K\S+" | sort | tail -1)" +%s.%N; }

has_returned() { # has_returned HOST: its data are Released volumes, which are then deleted
    local name
    boot "$1" && is_ready "$1" && are_protected && prints "^default/db +$1 +Released" volume list || return 1
    for name in $(k get pv --output name | grep -e -former-); do
        k patch "$name" --patch '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}' || return 1
    done
}

unplugged() {
    local from cut moment
    from=$(node_of db) && sleep $((RANDOM % 5)) && lose_power "$from" && cut=$EPOCHREALTIME && goes_on && moment=$(moment) &&
        echo "$moment $cut" >>"$work/losses" && runs_on "$(other "$from")" && [ $((${cut%.*} - ${moment%.*})) -le 60 ] &&
        note "$((${cut%.*} - ${moment%.*})) s of writes lost (target 15 s); no commit for $(gap_since "$cut") s (target 60 s)" && has_returned "$from"
}

drained_and_unplugged() { # the volumes cannot move before the cut, because the other node is cordoned too
    local from
    from=$(node_of db) && k cordon h2 h3 && drain "$from" && lose_power "$from" && until_true 30 k uncordon h2 h3 &&
        runs_on "$(other "$from")" && has_returned "$from"
}

standby_record() { on "$(other "$1")" sh -c "cat /var/lib/kubelet/local-volumes/$2-*/standby.json"; } # standby_record HOST VOLUME

without_masters() {
    local pod at pv
    pod=$(uid_of db) && at=$(node_of db) && pv=$(volume_of db) && each stop_master h1 h2 h3 && sleep 40 && goes_on &&
        until_true 20 differs_from "$(standby_record "$at" "$pv")" standby_record "$at" "$pv" &&
        each start_master h1 h2 h3 && each is_ready h2 h3 && are_protected && gives "$pod" uid_of db && has_commits
}

stop_master() { on "$1" systemctl stop trireme; }
start_master() { on "$1" systemctl start --no-block trireme; }

without_kubelet() {
    local at folder
    at=$(node_of db) && folder=$(folder_of db) && on "$at" systemctl stop kubelet && until_true 90 prints "still answers" events db VolumeUnavailable &&
        on "$at" systemctl start kubelet && is_ready "$at" && goes_on && are_protected && gives "$folder" folder_of db &&
        until_true 60 has_commits
}

lagging() { # a nested subvolume ends the cycles
    local from begun=$EPOCHREALTIME
    from=$(node_of db) && k annotate --overwrite pvc db trireme.io/standby-max-lag=15s && inside db btrfs subvolume create /mnt/nested &&
        is_unprotected db "contains the Btrfs subvolume" && doctor_says "default/db is unprotected" && sleep 25 && goes_on && lose_power "$from" &&
        echo "$((${begun%.*} - 15)) $EPOCHREALTIME" >>"$work/losses" && out_of_service "$from" &&
        until_true 90 prints "the claim accepts 15 s" events db VolumeUnavailable && in_service "$from" &&
        prints "its standby's data of" volume failover db --yes && runs_on "$(other "$from")" && has_returned "$from"
}

replaced() {
    local at pv
    at=$(node_of db) && pv=$(volume_of db) &&
        k delete --raw "/api/v1/nodes/$(other "$at")/proxy/local-volumes/$(standby_folder "$at" "$pv")" &&
        until_true 90 prints spans standby_record "$at" "$pv" && is_protected db
}

standby_folder() { on "$(other "$1")" sh -c "basename \$(dirname /var/lib/kubelet/local-volumes/$2-*/standby.json)"; } # standby_folder HOST VOLUME

throughput() { inside db $programs/pgbench --no-vacuum --client 4 --time 30 | grep -oP '^tps = \K\d+'; }

benchmark() {
    local with without
    k delete statefulset data && inside db rm /mnt/ballast &&
        inside db $programs/pgbench --initialize && with=$(throughput) && given_up && without=$(throughput) &&
        note "pgbench: $with transactions a second with a standby, and $without without (target 0.8 times)"
}

given_up() {
    local pod
    pod=$(uid_of db) && k annotate --overwrite pvc db trireme.io/standby=false && until_true 30 prints_no . protection db &&
        until_true 30 absent "$(other "$(node_of db)")" "/var/lib/kubelet/local-volumes/$(volume_of db)-*/standby.json" && gives "$pod" uid_of db
}

wants() { [[ ${TRIREME_PARTS:-$1} = *$1* ]]; }

hosts h1 h2 h3
step "no PostgreSQL outside pods" each prepare_host h1 h2 h3
step "h1 cannot hold images" on h1 rm /sbin/mkfs.btrfs
step "h1: trireme init" join_node h1 trireme init
step "h2: trireme join" join_node h2 $(on h1 trireme token create --master)
step "PostgreSQL on the class replicated" postgres
step "the claim says why it is unprotected" is_unprotected db "h1: the node cannot hold images"
step "a pod with two ordinary claims" pair
step "h3: trireme join" join_node h3 $(on h1 trireme token create --master)
step "the claim gets its standby" is_protected db
step "one standby does not protect two claims" is_unprotected data "also uses the claim default/log"
step "but two do" eval 'k annotate pvc log trireme.io/standby=true && are_protected'
step "a client commits numbers" client
step "the lag is in volume list, doctor and the metrics" shows_lag
step "the standby refuses all but its volume's node" admits_only_its_node
step "a volume whose node is up does not fail over" refused "run trireme volume move" volume failover db --yes
for number in $(seq "${TRIREME_DRAINS:-20}"); do step "drain $number" drained; done
step "the claims accept the loss of a minute's writes" k annotate pvc db data log trireme.io/standby-max-lag=1m
step "their nodes fence themselves" eval 'start_fencing h2 && start_fencing h3 && are_protected'
for number in $(seq "${TRIREME_CUTS:-50}"); do step "power cut $number" unplugged; done
! wants hurry || step "a node is turned off right after its drain" drained_and_unplugged
step "the nodes no longer fence themselves" eval 'stop_fencing h2 && stop_fencing h3 && are_protected'
! wants masters || step "an outage of the masters stops neither the pod nor its standby" without_masters
! wants lag || step "beyond the accepted lag, a person decides" lagging
! wants kubelet || step "a machine that still answers keeps its volumes" without_kubelet
! wants loss || step "a lost standby is replaced" replaced
step "the other files are whole" inside db sh -c 'cd /mnt && md5sum --check sum'
! wants speed || step "the claim gives its standby up while its pod runs: pgbench before and after" benchmark
