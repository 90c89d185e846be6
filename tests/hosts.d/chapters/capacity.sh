# A claim holds files of its size: PostgreSQL, SQLite and random overwrites at 90 % of their claims, with frequent backups.
# Needs SeaweedFS's weed in the PATH.

. tests/hosts.d/claims.sh

declare -A mebibytes=([postgres]=300 [sqlite]=150 [pages]=150 [full]=100)
applications=(postgres sqlite pages)

install_programs() {
    local library
    install_packages "$work/packages.log" sqlite3 && library=$(ldd /usr/bin/sqlite3 | awk '/libsqlite3/ { print $3 }') &&
        put h1 /usr/bin/sqlite3 /usr/bin/sqlite3 && put h1 "$library" "$library" && put h1 tests/volumes/workload /usr/bin/workload &&
        prepare_host h1
}

start_pod() { # start_pod NAME: with the host's programs, and a claim of that name
    until_true 30 k get serviceaccount default && apply <<END && k wait --for condition=Ready "pod/$1" --timeout 90s
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: ${mebibytes[$1]}Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0,
  containers: [{name: main, image: 'trireme.local/pause:1', command: [sleep, '1000'],
    volumeMounts: [{name: host, mountPath: /host}, {name: data, mountPath: /host/mnt}]}],
  volumes: [{name: host, hostPath: {path: /}}, {name: data, persistentVolumeClaim: {claimName: $1}}]}}
END
}

in_pod() { k exec "$1" -- chroot /host /usr/bin/env PATH=/usr/sbin:/usr/bin "${@:2}"; } # in_pod POD COMMAND…
image_of() { echo "$(folder_of "$1")/../../image"; }
has_other_backup() { local last && last=$(last_backup "$1") && [ -n "$last" ] && [ "$last" != "$2" ]; } # has_other_backup CLAIM KNOWN
start_backups() { k annotate pvc "$1" trireme.io/backup-interval=5s && until_true 90 has_other_backup "$1" none; }
fill() { in_pod "$1" workload "$1" /mnt fill $((mebibytes[$1] * 9 / 10)); }

overwrite() { # overwrite CLAIM: fails unless a backup ends meanwhile
    local known
    known=$(last_backup "$1") && in_pod "$1" workload "$1" /mnt work 75 && has_other_backup "$1" "$known"
}

metric() { # metric CLAIM NAME: in MiB
    k get --raw /api/v1/nodes/h1/proxy/metrics | awk "/^kubelet_volume_stats_$2_bytes.*\"$1\"/ { print int(\$2 / 1048576) }"
}

reports_its_files() {
    local claim=${mebibytes[$1]} used
    used=$(metric "$1" used) && note "$1: $used MiB of files in an image of $(($(on h1 stat -c %s "$(image_of "$1")") >> 20)) MiB" &&
        [ "$(metric "$1" capacity)" = $((claim + 32)) ] && [ "$used" -ge $((claim * 8 / 10)) ] && [ "$used" -le $((claim + 32)) ]
}

overwrite_without_kubelet() {
    local data
    data=$(folder_of pages) && on h1 systemctl stop kubelet && on h1 workload pages "$data" work 10 && on h1 systemctl start kubelet
}

is_reserved() { [ $(($(on h1 stat -c '%b * %B >= %s' "$(image_of "$1")"))) = 1 ]; }
trim() { on h1 fstrim "$(folder_of "$1")" && until_true 30 is_reserved "$1"; }

fill_up() {
    local size
    refused "No space left" in_pod full sh -c 'cat /dev/zero >/mnt/zeros' && size=$(($(in_pod full stat -c %s /mnt/zeros) >> 20)) &&
        note "$size MiB fit" && [ $size -ge 100 ] && [ $size -le 136 ]
}

hosts h1
step "an S3 server" start_bucket
step "the applications' programs" install_programs
step "trireme init" join_node h1 trireme init "${options[@]}"
step "four pods with claims" each start_pod "${applications[@]}" full
step "an image keeps its reservation after fstrim" trim full
step "a pod that fills its claim is stopped near its size" fill_up
step "it can shorten its file" until_true 30 in_pod full truncate --size -1 /mnt/zeros
step "its full volume gets a backup" start_backups full
step "and no more" k annotate --overwrite pvc full trireme.io/backup-interval=0
step "three applications fill 90 % of their claims" each fill "${applications[@]}"
step "their backups begin" each start_backups "${applications[@]}"
step "they overwrite their data during backups" each overwrite "${applications[@]}"
step "the metrics leave the headroom out" each reports_its_files "${applications[@]}"
step "overwrites need no kubelet" overwrite_without_kubelet
