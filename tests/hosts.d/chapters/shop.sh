# A shop's PostgreSQL on a local volume, under pgbench: its size, snapshots, clones, backups, failover, and the loss of all hosts.
# Each copy is judged by starting PostgreSQL on it and adding up its balances. Needs SeaweedFS's weed in the PATH.

. tests/hosts.d/claims.sh

transactions() { sql "$1" 'select count(*) from pgbench_history'; }

load() { # pgbench runs in the pod of db until that ends or `rest`
    k exec db-0 -- sh -c "PGUSER=postgres chroot /host $programs/pgbench --host /mnt --no-vacuum --client 4 --rate 100 --time 600 \
        >/dev/null 2>&1 &" && local before && before=$(transactions db) && until_true 30 eval '[ "$(transactions db)" -gt $((before + 100)) ]'
}

rest() { k exec db-0 -- killall pgbench && until_true 10 eval '[ "$(sql db "select count(*) from pg_stat_activity where application_name = '\''pgbench'\''")" = 0 ]'; }

balanced() { # balanced CLAIM LEAST [MOST]: all sums agree, and the number of transactions is within these bounds
    local count
    until_true 90 transactions "$1" && count=$(transactions "$1") && note "$1 has $count transactions" &&
        [ "$(sql "$1" 'select count(distinct sum) from (select sum(abalance) from pgbench_accounts union all
            select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches union all
            select sum(delta) from pgbench_history) sums')" = 1 ] && [ "$count" -ge "$2" ] && [ "$count" -le "${3:-$count}" ]
}

# A backup that finds no change only notes that.
backup_notes() { last_backup && k get pv "$(volume_of db)" --output 'jsonpath={.metadata.annotations.trireme\.io/unchanged}'; }
next_backup() { local known && known=$(backup_notes) && until_true 90 eval 'backup_notes | grep -vxF "$known"'; }

backed_up() { # waits for a backup that has the $least transactions of now. The first one may have begun already
    least=$(transactions db) && next_backup && next_backup
}

filler() { # a pod that writes until its claim is full
    claim full 200Mi && apply <<'END' && k wait --for condition=Ready pod/full-0 --timeout 60s
{apiVersion: v1, kind: Pod, metadata: {name: full-0}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: full, image: 'trireme.local/pause:1', command: [sleep, '1000'], volumeMounts: [{name: data, mountPath: /data}]}],
  volumes: [{name: data, persistentVolumeClaim: {claimName: full}}]}}
END
}

fills() { # fills LEAST MOST: the pod of the claim full can keep that many MiB
    local size
    refused "No space left" k exec full-0 -- sh -c 'cat /dev/zero >>/data/zeros' &&
        size=$(($(k exec full-0 -- stat -c %s /data/zeros) >> 20)) && note "$size MiB fit" && [ $size -ge "$1" ] && [ $size -le "$2" ]
}

backing_up() { for manager in h1 h2 h3; do on $manager pgrep -f "$1" && return; done; return 1; } # backing_up PATTERN: finds $manager

interrupted() { # the process of the master that makes the backups is killed while restic reads a volume from it
    local manager pattern='^restic .* backup --json'
    until_true 60 backing_up "$pattern" &&
        on "$manager" timeout 30 sh -c 'until pid=$(pgrep -f "$0"); do sleep 0.01; done; kill -KILL $(ps -o ppid= $pid)' "$pattern"
}

all_whole() { # each backup is a whole archive of the database
    local id ids
    ids=$(restic list snapshots --no-lock --quiet) && [ -n "$ids" ] || return 1
    for id in $ids; do restic dump --no-lock "$id" /default_db.tar | tar --list | grep -x ./db/postmaster.pid || return 1; done
}

put_password() { on "$1" tee /root/password <<<"$2" && on "$1" sync /root/password; } # put_password HOST TEXT

new_password() { # new_password TEXT
    put_password h1 "$1" && until_true 40 doctor_says "is not the cluster's" && on h1 trireme backup --change-password &&
        put_password h2 "$1" && put_password h3 "$1" && next_backup
}

delete_full() {
    local gone host
    gone=$(volume_of full) && k delete pod/full-0 pvc/full volumesnapshot/full || return 1
    for host in h1 h2 h3; do until_true 30 absent $host /var/lib/kubelet/local-volumes/{"*$gone*",'*snapshot*'} || return 1; done
    until_true 30 prints_no . k get volumesnapshotcontents --output name
}

returns_unused() {
    boot $lost && until_true 90 k wait --for condition=Ready node/$lost && until_true 60 runs_no $lost /mnt/db &&
        k get pv | gives 2 grep -c "former.*Released" && differs_from $lost node_of db
}

hosts h1 h2 h3
step "an S3 server" eval 'start_bucket && each prepare_host h1 h2 h3'
step "h1: trireme init" join_node h1 trireme init --endpoint $endpoint "${options[@]}"
master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master "${options[@]}"'
step "PostgreSQL on a claim" eval 'claim db 300Mi && database db && until_true 90 sql db "select 1" && inside db $programs/pgbench --initialize'
step "pgbench runs" load
step "its volume cannot be given another folder" refused immutable k patch pv "$(volume_of db)" --patch '{"spec": {"local": {"path": "/srv"}}}'

step "a pod fills its claim of 200Mi" eval 'filler && fills 200 240'
step "the kubelet reports the usage" eval 'k get --raw "/api/v1/nodes/$(node_of full)/proxy/metrics" |
    grep -E "^kubelet_volume_stats_capacity_bytes.*\"full\".* $((232 << 20))"'
step "trireme volume enable-snapshots" on h1 trireme volume enable-snapshots
step "doctor names the full volume" doctor_says "default/full is full"
step "the claim grows while it is used" eval 'claim full 400Mi && k wait --for jsonpath={.status.capacity.storage}=400Mi pvc/full && fills 400 440'
step "a full volume gets a snapshot" eval 'snapshot full full && k wait --for jsonpath={.status.readyToUse}=true volumesnapshot/full --timeout 90s'
step "but not beyond its disk" eval 'claim full 900Ti && until_true 20 says pvc full "request less"'
step "a claim that no disk can hold waits" eval 'claim huge 900Ti && database huge && until_true 20 says pod huge-0 "not have enough free storage" &&
    drop huge'
step "a deleted snapshot and volume leave their nodes" delete_full

least=$(transactions db)
step "a snapshot under load" eval 'snapshot noon db && k wait --for jsonpath={.status.readyToUse}=true volumesnapshot/noon --timeout 60s'
most=$(transactions db)
other=$(printf '%s\n' h1 h2 h3 | grep -v "$(node_of db)" | head -1)
source='dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: noon}'
step "a smaller claim cannot have it" eval 'claim small 100Mi "$source" && database small && until_true 30 says pvc small "at least that size" && drop small'
step "a claim from it, on $other" eval 'claim noon 300Mi "$source" && database noon "nodeName: null, nodeSelector: {kubernetes.io/hostname: $other}" &&
    balanced noon $least $most && drop noon'
step "a clone under load" eval 'claim clone 300Mi "dataSource: {kind: PersistentVolumeClaim, name: db}" && database clone && balanced clone $most &&
    drop clone'

step "doctor names the claim without backups" until_true 20 doctor_says "no scheduled backups: default/db"
step "backups under load" eval 'k annotate pvc db trireme.io/backup-interval=5s && backed_up && first=$least &&
    noon=$(date -u +%FT%T.%NZ) && most=$(transactions db) && next_backup && on h2 trireme volume backups db'
step "restic alone reads them" eval 'restic dump --no-lock latest /default_db.tar | tar --extract --to-stdout ./db/PG_VERSION | grep -x 15'
step "a master is killed during a backup, and no part of it counts" eval 'interrupted && until_true 60 last_backup && next_backup &&
    all_whole && until_true 60 well'
step "the password is changed, and changed back" eval 'new_password other && refused "wrong password" restic list snapshots --no-lock &&
    new_password "correct horse"'
step "a time before the first backup is refused" refused "first backup is of" on h1 trireme volume restore db --to-time 1h --yes
step "pgbench rests" eval 'rest && latest=$(transactions db)'
step "trireme volume restore --to-time, on $other" eval 'on h1 trireme volume restore db --to-time $noon --node $other --yes &&
    until_true 60 eval "[ \$(node_of db) = $other ]" && balanced db $first $most'
former=$(k get pv --output name | grep -o 'pvc-.*-former-.*')
step "the former data are the way back" eval 'k get pv $former | grep Released && on h1 trireme volume restore db --from-volume $former --yes &&
    until_true 60 eval "[ \$(transactions db) = $latest ]" && balanced db $latest $latest'
step "a namespace's volume comes back with undo" eval 'before=$(date -u +%FT%T.%NZ) && gone=$(volume_of db) && drop db &&
    k wait --for delete pv/$gone && on h1 trireme undo --namespace default --since $before --yes && balanced db $latest $latest'

lost=$(node_of db)
observer=$(printf '%s\n' h1 h2 h3 | grep -v "$lost" | head -1)
step "the claim asks for failover" eval 'k annotate --overwrite pvc db trireme.io/failover-after=1s trireme.io/backup-interval=5s && load && backed_up'
step "$lost loses power, and the database runs elsewhere" eval 'lose_power $lost &&
    until_true 180 eval "node_of db | grep -v $lost" && balanced db $least && says pvc db VolumeFailover'
step "$lost returns, and its copy stays unused" returns_unused

step "the last sales, and their backup" eval 'load && rest && backed_up && k annotate --overwrite pvc db trireme.io/backup-interval=1h &&
    until_true 60 well && sleep 2 && on $observer trireme backup'
step "all three hosts are destroyed" each destroy h1 h2 h3
observer=h4
hosts h4
step "h4: trireme restore --to-time latest" eval 'prepare_host h4 && join_node h4 trireme restore --to-time latest "${options[@]}" | tee $work/restored &&
    grep -A1 "restored from their last backups" $work/restored | grep default/db'
step "the shop has all its sales" balanced db "$least" "$least"
