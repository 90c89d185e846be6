# Volumes change their nodes: 20 moves of PostgreSQL under numbered commits, some interrupted; a pod's claims together; leave and remove.
# TRIREME_MOVES sets the number of moves, and TRIREME_BALLAST the MiB of other files in the volume.

. tests/hosts.d/claims.sh

ballast=${TRIREME_BALLAST:-100}

postgres() {
    k cordon h1 && claim db $((ballast + 300))Mi && database db && until_true 90 sql db "create table commits (n int primary key)" &&
        inside db sh -c "cd /mnt && head -c ${ballast}M /dev/urandom >ballast && md5sum ballast >sum && sync ballast sum" &&
        k create service clusterip db --tcp 5432
}

client() { # commits numbers through the Service, and logs each one that was acknowledged, with its time
    on h1 PGUSER=postgres PGCONNECT_TIMEOUT=2 PGHOST="$(k get service db --output 'jsonpath={.spec.clusterIP}')" bash -c '
        for n in {1..30000}; do
            timeout 3 $0/psql --quiet --command "insert into commits values ($n)" && echo "$n $EPOCHREALTIME"
            sleep 0.1
        done' $programs >"$work/commits" 2>/dev/null &
    goes_on
}

commits() { wc -l <"$work/commits"; }
has_more() { [ "$(commits)" -gt "$1" ]; }
goes_on() { until_true 150 has_more $(($(commits) + 3)); }
elsewhere() { if [ "$(node_of db)" = h2 ]; then echo h3; else echo h2; fi; }

lost_none() {
    cut -d' ' -f1 "$work/commits" | sort >"$work/acknowledged" && sql db "select n from commits" | sort >"$work/stored" &&
        [ -s "$work/acknowledged" ] && [ -z "$(comm -23 "$work/acknowledged" "$work/stored" | tee /dev/stderr)" ]
}

moved() {
    local to first
    to=$(elsewhere) first=$(commits)
    volume move db --node "$to" --yes && goes_on && [ "$(node_of db)" = "$to" ] && lost_none &&
        note "$(tail -n "+$first" "$work/commits" |
            awk 'NR > 1 && $2 - last > gap { gap = $2 - last } { last = $2 } END { printf "no commit for %.1f s (target 10 s)", gap }')"
}

in_stage() { prints "\"stage\":\"$1\"" k get pv "$pv" --output 'jsonpath={.metadata.annotations.trireme\.io/state}'; }
is_settled() { prints '^default/db +h[23] +Bound' volume list; }
kill_master() { on h1 systemctl kill --signal KILL trireme; }
kill_source() { on "$1" systemctl kill --kill-whom main --signal KILL kubelet; }
kill_target() { kill_source "$2"; }
unplug_source() { lose_power "$1" && boot "$1"; }
unplug_target() { unplug_source "$2"; }
cancel() { volume cancel db; }

interrupted() { # interrupted STAGE FAULT: the move may succeed or be given up
    local from to command pv
    from=$(node_of db) to=$(elsewhere) pv=$(volume_of db)
    volume move db --node "$to" --yes &
    command=$!
    until_true 60 in_stage "$1" && "$2" "$from" "$to" || return 1
    if wait $command; then note "it was completed"; else note "it was given up" && to=$from; fi
    is_ready h2 && is_ready h3 && until_true 60 is_settled && goes_on && until_true 60 lost_none && [ "$(node_of db)" = "$to" ]
}

one_copy() {
    { on h2 ls /var/lib/kubelet/local-volumes && on h3 ls /var/lib/kubelet/local-volumes; } | gives 1 wc -l &&
        [ "$(k get pv --output name | wc -l)" = 1 ] && inside db sh -c 'cd /mnt && md5sum --check sum' && note "$(commits) commits"
}

tight() { # h1 gets a disk that holds a claim, but not its headroom
    drop db && on h1 sh -ec 'truncate --size 400M /var/disk; mkfs.ext4 -q -m 0 /var/disk; mkdir -p $0; mount /var/disk $0' \
        /var/lib/kubelet/local-volumes && k uncordon h1 && claim tight 200Mi && workload h1 tight && store tight kept &&
        run_in tight 'dd if=/dev/zero of=/tight/table bs=1M count=170 conv=fsync' && k cordon h1
}

drained() { k delete pod tight-0 && volume move tight --yes && holds tight kept && drop tight; }

pair() {
    plain_class && claim data 100Mi && claim log 100Mi "storageClassName: plain" && workload h2 data log &&
        store data one && store data two log
}

together() { # together HOST
    prints "default/log moves" volume move data --yes && holds data one && holds data two log && [ "$(node_of data)" = "$1" ]
}

rejoined() {
    local join
    k delete node h3 && join=$(on h1 trireme token create) && join_node h3 $join && holds data one && holds data two log
}

removed() {
    lose_power h2 && k wait --for condition=Ready=Unknown node/h2 --timeout 120s &&
        prints "default/log: it has no backup" on h1 trireme remove h2 && prints Bound k get pvc log
}

hosts h1 h2 h3
step "no PostgreSQL outside pods" each prepare_host h1 h2 h3
step "h1: trireme init" join_node h1 trireme init
join=$(on h1 trireme token create)
for host in h2 h3; do step "$host: trireme join" join_node $host $join; done
step "PostgreSQL, and $ballast MiB of other files" postgres
step "a client commits numbers" client
step "trireme volume list" prints '^default/db +h[23] +Bound +[0-9]+[MG]i +[0-9]+Mi +none' volume list
step "a node that the pod cannot run on is refused" refused "pod db-0 cannot run there" volume move db --node h1 --yes
faults=([4]="copying kill_master" [6]="stopping kill_master" [8]="copying kill_target" [10]="stopping kill_source"
    [12]="stopping unplug_target" [14]="stopping unplug_source" [16]="copying cancel" [18]="copying unplug_source")
for number in $(seq "${TRIREME_MOVES:-20}"); do
    if [ -z "${faults[number]:-}" ]; then
        step "move $number" moved
    else
        step "move $number, while ${faults[number]/ /: }" interrupted ${faults[number]}
    fi
done
step "one whole copy is left" until_true 60 one_copy

step "a claim on a full node" tight
step "it cannot move while its pod runs" refused "needs headroom" volume move tight --yes
step "but after a drain" drained
step "a pod with an image and a directory" pair
step "both move" together h3
step "h3: trireme leave offers their move" refused "trireme volume move log --namespace default" on h3 trireme leave </dev/null
step "and keeps them" prints "local volumes stay" on h3 trireme leave --yes
step "h3 joins again, and the pod has its data" rejoined
step "both move back" together h2
step "trireme remove names the claims of a lost host" removed
