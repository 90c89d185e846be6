# A volume keeps its data where two features meet: restores of claims and of the cluster, drills, damaged backups, failover, undo.
# Needs SeaweedFS's weed in the PATH.

. tests/hosts.d/claims.sh

now() { date -u +%FT%T.%NZ; }
former() { k get pv --output name | grep -o "$(volume_of "$1")-former-.*" | tail -1; }
in_bucket() { echo "/buckets/backups/site-1/volumes/$(on h1 ls /var/backups/trireme)/data/${1:0:2}/$1"; }
filer() { ip netns exec "$switch" curl --fail --silent --noproxy '*' "http://$gateway:8888$(in_bucket "$1")" "${@:2}"; }
bucket_and_hosts() { s3 && shell "s3.bucket.create -name backups" && each prepare_host h1 h2 h3; }

first_backup() {
    claim db 100Mi && workload h2 db && store db good && volume backup db && prints '^default/db +h2 +Bound .* 20[0-9-]+T' volume list &&
        prints "$(volume_of db) +verified" volume backups db
}

whole_backup() { # the options turn scheduled backups off, so only the annotation asks for this claim's
    prints_no 'the claim' on h1 trireme backup && k annotate pvc db trireme.io/backup-interval=1w &&
        prints '^saved +the claim default/db' on h1 trireme backup && doctor_says "Nothing is wrong" &&
        on h1 mv /usr/bin/restic /root && refused "lacks the volumes of these claims" on h1 trireme backup &&
        doctor_says "apt-get install restic" && on h1 mv /root/restic /usr/bin && k annotate pvc db trireme.io/backup-interval-
}

unclonable() {
    claim partial 100Mi 'dataSource: {kind: PersistentVolumeClaim, name: db}' && k annotate pvc partial volume.kubernetes.io/selected-node=h2 &&
        until_true 30 prints "a copy would lack" k describe pvc partial && k delete pvc partial
}

subvolume() {
    on h2 btrfs subvolume create "$(folder_of db)/nested" && refused 'lacks the files in the Btrfs subvolumes ["nested"]' volume backup db &&
        prints "LACKS SUBVOLUMES" volume backups db && unclonable && on h2 btrfs subvolume delete "$(folder_of db)/nested" && volume backup db
}

has_flag() { prints '^[^ ]*a[^ ]* ' on "$(node_of "$1")" lsattr "$(folder_of "$1")/log"; } # has_flag WORKLOAD

keeps_flags() {
    claim flagged 100Mi && workload h2 flagged && run_in flagged 'echo x >/flagged/log' && on h2 chattr +a "$(folder_of flagged)/log" &&
        store flagged first && volume backup flagged && store flagged second && volume restore flagged --yes && holds flagged first &&
        has_flag flagged && claim twin 100Mi 'dataSource: {kind: PersistentVolumeClaim, name: flagged}' && workload h1 twin &&
        has_flag twin && drop twin && drop flagged
}

placed() { prints . k get pod "$1-0" --output 'jsonpath={.spec.nodeName}'; } # placed WORKLOAD

headroom() { # the claim fits on a node once, but not twice
    local size
    size=$(k get node h2 --output 'jsonpath={.metadata.annotations.trireme\.io/local-volume-space}' | numfmt --from auto) &&
        claim large $((size * 2 / 3)) && k annotate pvc large trireme.io/backup-interval=1h && database large &&
        until_true 30 says pod large-0 "not have enough free storage" && k annotate --overwrite pvc large trireme.io/backup-interval=0 &&
        until_true 30 placed large && drop large
}

repair() { store db damaged && before_repair=$(now) && volume restore db --yes && holds db good && store db present; }

goes_back() { # without a copy: the claim gets the very folder again
    local folder
    folder=$(folder_of db) && until_true 20 former db && volume restore db --from-volume "$(former db)" --yes && holds db damaged &&
        until_true 20 former db && volume restore db --from-volume "$(former db)" --yes && holds db present &&
        [ "$(folder_of db)" = "$folder" ]
}

is_bound_to() { [ "$(folder_of db)" = "$1" ] && prints '^default/db +h2 +Bound' volume list; }

restore_cluster() { # the pod from before may still answer until the claim is switched
    local folder
    folder=$(folder_of db) && join_node h1 trireme restore --to-time "$before_repair" --force && until_true 60 is_bound_to "$folder" &&
        holds db present
}

set_back() { claim late 100Mi && workload h1 late && store late kept && restore_cluster; }

set_back_again() { # the history in between is no ancestor of the store, but has the volume's last backup
    volume backup db && restore_cluster
}

found() {
    local name
    until_true 60 prints '^default/late +h1 +Released' volume list && doctor_says "(default/late)" &&
        name=$(k get pv --output name | grep -o 'pvc-.*-found-.*') && claim late 100Mi && workload h1 late &&
        volume restore late --from-volume "$name" --yes && holds late kept && drop late
}

drill() { # a copy of the cluster has made a later backup, as release 0.2 does
    local id
    mkdir "$work/drill" && echo drill >"$work/drill/file" &&
        tar --create --directory "$work/drill" . | restic backup --stdin --stdin-filename default_db.tar --host drill &&
        volume restore db --yes && holds db present && id=$(volume backups db | awk '/another/ { print $2 }') &&
        prints "ANOTHER HISTORY" volume restore db --id "$id" --yes && holds db drill
}

overfull() { # a directory in use with more than its claim, and an image whose files share their blocks
    local name
    plain_class && claim big 10Mi "storageClassName: plain" && claim twins 100Mi && workload h1 big twins &&
        run_in big 'yes | head -c 160m >/big/1; yes | head -c 60m >/twins/1' &&
        on h1 sh -ec 'for n in 2 3 4; do cp --reflink $0/1 $0/$n; done' "$(folder_of twins)" && run_in big 'md5sum /big/? /twins/? >/big/sum' &&
        volume backup big && volume backup twins && prints "not of one moment" volume backups big || return 1
    for name in big twins; do volume restore $name --yes && until_true 60 run_in big 'md5sum -c /big/sum' || return 1; done
    prints_no '\.image/' folder_of big && drop big && k delete pvc twins
}

new_object() { # backs up new data, and sets $object to the bucket's largest new object
    local id
    restic list packs --no-lock --quiet | sort >"$work/packs" && run_in db 'head -c 3m /dev/urandom >/db/random' && volume backup db &&
        object=$(for id in $(restic list packs --no-lock --quiet | sort | comm -13 "$work/packs" -); do
            echo "$(filer "$id" | wc -c) $id"
        done | sort -n | awk 'END { print $2 }')
}

check() { on "$1" trireme restore --check --to-time latest "${options[@]}"; }
lose_object() { new_object && filer "$object" --request DELETE && refused "has lost data" check h1; }

harmless() { # a restore that fails leaves the pod alone
    local pod
    pod=$(uid_of db) && refused "The claim keeps its data" volume restore db --yes && [ "$(uid_of db)" = "$pod" ] &&
        until_true 120 doctor_says "are damaged, and cannot be restored: default/db"
}

healed() { volume backup db && doctor_says "backups were verified" && prints "default/db: its backup of" check h1; }

corrupt_object() {
    new_object && filer "$object" --output "$work/object" && echo x | dd of="$work/object" bs=1 seek=9999 conv=notrunc &&
        filer "$object" --upload-file "$work/object" && refused "is corrupt" check h1 && refused "cannot be restored" volume backup db && healed
}

wrong_password() {
    check h3 && on h3 tee /root/password <<<wrong && refused "another password" check h3 && on h3 tee /root/password <<<"correct horse"
}

created_again() {
    local id
    store db first && volume backup db && drop db && claim db 100Mi && workload h2 db && volume backup db &&
        refused "deleted and created again" volume restore db --yes && id=$(grep -oP 'Give --id \K\w+' "$work/refused") &&
        volume restore db --id "$id" --yes && holds db first
}

lost_folder() {
    local folder
    folder=$(folder_of db) && volume backup db && k scale statefulset db --replicas 0 && until_true 60 on h2 test ! -e "$folder" &&
        on h2 rm -r "${folder%/mount/data}" && k scale statefulset db --replicas 1 && prints ' Missing ' volume list &&
        volume restore db --node h2 --yes && holds db first
}

snapshot_outlives() { # a directory in use cannot be copied, so the snapshot is taken only during the claim's deletion
    volume enable-snapshots && claim src 10Mi "storageClassName: plain" && workload h1 src && store src noon && snapshot noon src &&
        until_true 30 says pvc src trireme.io/snapshot-source && k delete pvc src --wait=false && k delete statefulset src &&
        k wait --for 'jsonpath={.status.readyToUse}=true' volumesnapshot/noon --timeout 90s && k wait --for delete pvc/src
}

snapshot_undone() {
    local before content
    before=$(now) && content=$(k get volumesnapshotcontents --output name) && k delete volumesnapshot noon && k wait --for delete "$content" &&
        prints "with its data" on h1 trireme undo --namespace default --since "$before" --yes &&
        claim copy 10Mi 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: noon}' && workload h1 copy &&
        holds copy noon && drop copy
}

pair() {
    claim data 100Mi && claim log 100Mi && workload h2 data log && store data old && store data old log && volume backup data &&
        volume backup log && store data new && store data new log && k annotate pvc data trireme.io/failover-after=1s
}

not_alone() { lose_power h2 && until_true 150 says pvc data "also uses the claim default/log"; }

returns_in_time() { # a quota keeps the pod's replacement away while the copies are made
    k create quota none --hard pods=0 && k annotate pvc log trireme.io/failover-after=1s && until_true 90 refused NotFound k get pod data-0 &&
        boot h2 && until_true 90 prints '^default/data +h2 +Bound' volume list && k delete quota none && holds data new && holds data new log
}

disaster() { # the store's backup is older than the volumes' last ones
    on h1 trireme backup /root/saved.tar && on h1 cat /root/saved.tar >"$shared/saved.tar" && store db last && volume backup db &&
        volume backup data && volume backup log && each destroy h1 h2 && observer=h3 &&
        prints "default/db: .*; the backup of 20" join_node h3 trireme restore /shared/saved.tar "${options[@]}" &&
        until_true 150 on h3 trireme remove h2 && holds db last && holds data new && holds data new log
}

hosts h1 h2 h3
step "an S3 server" bucket_and_hosts
step "h1: trireme init" join_node h1 trireme init "${options[@]}"
join=$(on h1 trireme token create)
step "h2: trireme join" join_node h2 $join
step "trireme volume backup" first_backup
step "trireme backup covers the claim, or names it" whole_backup
step "a backup or a clone without a subvolume fails" subvolume
step "trireme volume restore" repair
step "going back copies nothing" goes_back
step "a cluster that is set back keeps the present data" set_back
step "also a second time" set_back_again
step "a later claim's folder is a Released volume" found
step "a drill's backup is restored only by its ID" drill
step "backups that are larger than their claims restore" overfull
step "restore --check finds a missing object" lose_object
step "its restore fails, and the pod keeps running" harmless
step "the next backup is whole" healed
step "a corrupt object is found and replaced" corrupt_object
step "h3: restore --check needs the password" wrong_password
step "a claim that is created again must choose its backup" created_again
step "a missing folder is restored on its node" lost_folder
step "a claim's deletion waits for its snapshot" snapshot_outlives
step "undo brings a snapshot's data back" snapshot_undone
step "a restore and a clone keep the flags of chattr" keeps_flags
step "a claim with backups is placed only with their headroom" headroom
step "a pod with two claims, of which one asks for failover" pair
step "h2 loses power, and neither fails over" not_alone
step "both fail over, until h2 returns before their pod" returns_in_time
step "after the loss of all hosts, each claim gets its last backup" disaster
