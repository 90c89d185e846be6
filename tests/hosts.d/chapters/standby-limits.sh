# Standbys under bad conditions: no node or no room for them, a slow link, cut streams, odd files and wrong settings.
# Also with backups, restores, expansion and deletion. h1 is the master. The claim data is on h1 with its standby on h2;
# the others begin on h2 with their standbys on h3. Needs SeaweedFS's weed.

. tests/hosts.d/claims.sh

volumes=/var/lib/kubelet/local-volumes

replicated() { claim "$1" 100Mi "storageClassName: replicated"; }
is_protected() { until_true 90 gives "True the standby is on node $2" protection "$1"; } # is_protected CLAIM HOST
set_on() { k annotate --overwrite pvc "$1" "trireme.io/$2"; } # set_on CLAIM KEY=VALUE
runs_unprotected() { is_unprotected "$1" "$2" && store "$1" "$RANDOM" && note "$(protection "$1")"; } # runs_unprotected CLAIM REASON
standby_of() { on "$2" sh -c "ls -d $volumes/$(volume_of "$1")-s*.image"; } # standby_of CLAIM HOST
home_of() { volume list | awk -v claim="default/$1" '$1 == claim && $3 == "Bound" { print $2 }'; }
in_volume() { on "$(home_of "$1")" bash -ec "cd $(folder_of "$1"); $2"; } # in_volume CLAIM SCRIPT, with its host's programs

# Names, types, owners, modes, times, links, extended attributes and contents.
listing='tar --create --sparse --sort name --xattrs . | tar --list -vv --full-time --numeric-owner --xattrs --xattrs-include "*"
    find . -type f -exec cksum {} + | sort'

# The glob has two matches while a snapshot arrives, so cd fails then.
standby_files() { on "$2" bash -ec "cd $(standby_of "$1" "$2")/mount/moment-*; $listing"; } # standby_files CLAIM HOST
matches() { sleep 1 && "$@" | diff --text "$work/files" -; }

catches_up() { # catches_up CLAIM HOST [SECONDS]: its standby there gets all its files
    in_volume "$1" "$listing" >"$work/files" && until_true "${3:-60}" matches standby_files "$1" "$2" || { protection "$1"; return 1; }
}

# Places

leave_free() { # leave_free HOST PERCENT. Pods are evicted below 15 %, and images leave 20 %
    on "$1" bash -ec 'read -r size free < <(df --block-size 1 --output=size,avail /var/lib | tail -1)
        fallocate --length $((free - size * $0 / 100)) /var/lib/filler' "$2"
}

alone() { replicated data && workload h1 data && runs_unprotected data "the cluster has no other node"; }
with_room() { on h2 rm /var/lib/filler && catches_up data h2; }
published_space() { k get node "$1" --output 'jsonpath={.metadata.annotations.trireme\.io/local-volume-space}'; } # published_space HOST

deployment() { # two pods that share the claim web, and prefer h2
    replicated web && apply <<END && rolled_out && gives "h2 h2" placed
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: 2, selector: {matchLabels: {app: web}}, template: {
  metadata: {labels: {app: web}}, spec: {terminationGracePeriodSeconds: 1, volumes: [{name: web, persistentVolumeClaim: {claimName: web}}],
    affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [
      {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [h2]}]}}]}},
    containers: [{name: main, image: 'trireme.local/pause:1', command: [sleep, '9999'], volumeMounts: [{name: web, mountPath: /web}]}]}}}}
END
}

other_zone() { # h2 then gets a zone of its own, or the standby of data would leave it at its first failure after five minutes
    is_ready h3 && k label node h1 h2 topology.kubernetes.io/zone=east && k label node h3 topology.kubernetes.io/zone=west &&
        deployment && replicated busy && workload h2 busy && is_protected web h3 && is_protected busy h3 &&
        k label --overwrite node h2 topology.kubernetes.io/zone=north
}

# Settings

wrong_settings() {
    local folder value
    folder=$(standby_of data h2) || return 1
    for value in -1s 60 "" 99999999999999999999w "$(printf 'é%.0s' {1..30000})"; do
        set_on data "standby-max-lag=$value" && is_unprotected data "standby-max-lag: invalid duration \"${value:0:20}" || return 1
    done
    set_on data standby=no && runs_unprotected data "must be true or false" && set_on data "standby= TRUE " &&
        set_on data standby-max-lag=999999w && is_protected data h2 && gives "$folder" standby_of data h2
}

tiny_lag() { is_protected busy h1 && set_on busy standby-max-lag=1ms && runs_unprotected busy "accept at least 10s" && set_on busy standby-max-lag=1m; }

# Streams

throttle() { tc -netns "$switch" qdisc add dev h3 root tbf rate 4mbit burst 32k latency 50ms; }
unthrottle() { tc -netns "$switch" qdisc delete dev h3 root; }
receiver() { on h3 pgrep --oldest --full '^btrfs .*receive'; }

slow_link() {
    set_on busy standby-max-lag=10s && throttle && run_in busy 'timeout 10 dd if=/dev/urandom of=/busy/large bs=1M count=60 conv=fsync' &&
        runs_unprotected busy "slower than the pods' writes" && doctor_says "default/busy is unprotected"
}

cut_by() { # cut_by COMMAND…: another stream begins, and the standby keeps its moment
    local record before process
    record=$(standby_of busy h3)/standby.json && before=$(on h3 cat "$record") && process=$(receiver) && "$@" &&
        until_true 60 differs_from "$process" receiver && gives "$before" on h3 cat "$record" && store busy cut
}

fast_link() {
    unthrottle && catches_up busy h3 && set_on busy standby-max-lag=1m && is_protected busy h3 &&
        gives 0 k get pod busy-0 --output 'jsonpath={..restartCount}' && run_in busy 'rm /busy/large'
}

dropped_connection() { # as by a firewall that has lost its state. Only large packets, so that it happens in a stream
    local ports
    ports=$(on h2 ss --no-header --numeric --tcp dst "${address[h3]}:10250" | awk '{ sub(/.*:/, "", $4); print $4 }' | paste -sd,) &&
        on h3 nft "add table inet lost; add chain inet lost input { type filter hook input priority -10; };" \
            "add rule inet lost input tcp sport { $ports } tcp dport 10250 meta length gt 1000 counter drop" &&
        run_in busy 'dd if=/dev/urandom of=/busy/small bs=1k count=100 conv=fsync' && catches_up busy h3 90 &&
        prints 'packets [1-9]' on h3 nft list table inet lost && on h3 nft delete table inet lost
}

# Files

odd_files() {
    in_volume web 'mkdir -p a/b/c gone; echo 1 >a/one; echo 2 >a/b/two; ln a/one gone/link; ln -s /nowhere dangling; mkfifo pipe; mknod null c 1 3
        truncate --size 600M sparse; fallocate --length 5M reserved; head -c 1000001 /dev/urandom >random; cp --reflink=always random clone
        touch -- -n "$(printf "new\nline\377")" "$(printf %0255d 0)" o257-7-0; touch --date 1901-12-14 old; install --mode 0 /dev/null closed
        install --owner 4000000000 --mode 6755 /bin/true setuid; cp /bin/true capable; setcap cap_net_raw+ep capable
        perl -e "require q(syscall.ph); exit syscall(SYS_setxattr(), @ARGV, 3, 0)" a/one user.colour red' &&
        catches_up web h3 && prints user.colour cat "$work/files"
}

renames() {
    in_volume web 'mv a/b b; mv a b/c/a; mv b/two a; ln a b/c/two; mv gone/link link; rmdir gone; mv pipe gone; mkdir pipe; rm b/c/a/one
        echo x | dd of=sparse bs=1M seek=300 conv=notrunc; fallocate --punch-hole --length 64K clone; cp --reflink=always clone second
        touch --reference random stamp; echo x | dd of=random conv=notrunc; touch --reference stamp random
        chown 7 capable; setcap cap_net_raw+ep capable' && catches_up web h3
}

lost_capability() { in_volume web 'echo >>capable; chown 8 capable' && catches_up web h3; }

long_path() {
    in_volume busy 'for name in deep $(seq --format %0200g 22); do mkdir $name; cd $name; done' && runs_unprotected busy "too long" &&
        in_volume busy 'rm -r deep' && catches_up busy "$1"
}

emptied_sparse_file() { # as when the disk of a virtual machine is created anew
    in_volume busy 'truncate --size 1G disk; echo x | dd of=disk bs=1M seek=1 conv=notrunc' && catches_up busy "$1" &&
        in_volume busy 'truncate --size 0 disk; truncate --size 1G disk' && catches_up busy "$1"
}

# Neighbours

unchanged_note() { k get pv "$(volume_of data)" --output 'jsonpath={.metadata.annotations.trireme\.io/unchanged}'; }
is_looked_at() { until_true 60 prints digest unchanged_note && until_true 30 differs_from "$(unchanged_note)" unchanged_note; }
backups() { volume backups data | wc -l; }

idle_backups() {
    local last count
    set_on data backup-interval=2s && is_looked_at && last=$(last_backup data) && count=$(backups) && run_in data 'cat /data/file' &&
        is_looked_at && is_looked_at && gives "$last" last_backup data && gives "$count" backups
}

changed_backup() { # the file keeps its size and its time
    local last
    last=$(last_backup data) && run_in data 'cp -p /data/file /time; echo after >/data/file; touch -r /time /data/file' &&
        until_true 30 differs_from "$last" last_backup data && is_looked_at && set_on data backup-interval=0
}

expanded_without_room() {
    leave_free h2 18 && k patch pvc data --patch '{"spec": {"resources": {"requests": {"storage": "700Mi"}}}}' &&
        until_true 60 gives 700Mi k get pvc data --output 'jsonpath={.status.capacity.storage}' &&
        run_in data 'dd if=/dev/zero of=/data/large bs=1M count=200' && runs_unprotected data "node h2"
}

restored() { # h2 has the most space. The comparison fails for as long as it has two standbys
    volume restore data --yes && holds data after && store data restored && catches_up data h2 && is_protected data h2
}

web_runs_on() { until_true 120 gives "$1 $1" placed && matches in_volume web "$listing"; }

failed_over() { # the claim busy has its lag already, and fails over too
    set_on web standby-max-lag=1m && k rollout restart deployment web && rolled_out && catches_up web h3 && lose_power h2 &&
        out_of_service h2 && web_runs_on h3 && in_service h2
}

has_no_standby() { until_true 60 absent "$1" "$volumes/$2-*/standby.json"; } # has_no_standby HOST VOLUME

deleted_meanwhile() {
    local pv
    pv=$(volume_of data) && drop data && is_protected web h1 && is_protected busy h1 && boot h2 && is_ready h2 && has_no_standby h2 "$pv" &&
        prints_no "^default/data +h2" volume list
}

drained() {
    k exec deployment/web -- touch /web/last && in_volume web "$listing" >"$work/files" &&
        k drain h3 --pod-selector app=web --timeout 90s && web_runs_on h1 && k uncordon h3 && is_protected web h3
}

deleted() {
    local pv
    pv=$(volume_of web) && k delete deployment,pvc web && has_no_standby h3 "$pv" && until_true 30 greps_none h3 "$pv" /proc/mounts &&
        prints_no "^default/web +h3" volume list
}

hosts h1 h2 h3
step "an S3 server, and no PostgreSQL" eval 'start_bucket && each prepare_host h1 h2 h3'
step "h2 is nearly full, and h3 half" eval 'leave_free h2 18 && leave_free h3 50'
step "h1: trireme init" join_node h1 trireme init "${options[@]}"
join=$(on h1 trireme token create)
step "on a single node, the claim works and is unprotected" alone
step "h2: trireme join" join_node h2 $join
step "no other node has room" runs_unprotected data "h2: the node lacks [0-9]+ MiB"
step "with room, the standby comes by itself" with_room
step "the scheduler learns of the room" eval 'until_true 30 differs_from 0 published_space h2 && note "$(published_space h2)"'
step "wrong annotations are named, and delete no standby" eval 'wrong_settings && store data first'
step "h3: trireme join" join_node h3 $join
step "another zone counts for more than free space" other_zone
step "a link that is slower than the writes" slow_link
step "the stream's connection is reset" cut_by on h2 ss --kill --tcp dst "${address[h3]}:10250"
step "the standby's kubelet is killed in a stream" cut_by on h3 systemctl kill --kill-whom main --signal KILL kubelet
step "on a fast link, the standby catches up" fast_link
step "the connection is dropped silently" dropped_connection
step "odd files" odd_files
step "renames, holes and clones" renames
step "a file loses its capability" lost_capability
step "an unchanged volume gets no new backup" idle_backups
step "a changed one does" changed_backup
step "a claim grows beyond the room of its standby" expanded_without_room
step "with room, the standby grows too" with_room
step "trireme volume restore replaces the standby" restored
step "a Deployment is restarted, and fails over with its odd files" failed_over
step "a claim is deleted while its standby's node is off" deleted_meanwhile
step "the Deployment is drained" drained
step "a deleted claim leaves no standby" deleted
step "a path of 4,400 bytes stops the cycles until it is removed" long_path h1
step "an accepted lag of 1 ms is never met" tiny_lag
step "a sparse file is emptied" emptied_sparse_file h1
