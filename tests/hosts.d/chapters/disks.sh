# The store, backups, volumes and images are on other disks, as docs/disks.md says. What is missing is never made anew.

. tests/hosts.d/cluster.sh

observer=h1
store=/srv/data/trireme/store
volumes=/var/lib/kubelet/local-volumes
backups=/var/backups/trireme

# A disk is a folder in /var/disks, and its device is a link to that folder.
add_disk() { # add_disk HOST NAME MOUNT-POINT [OPTIONS]
    on "$1" sh -ec "mkdir -p /var/disks/$2 /var/devices $3; ln -s /var/disks/$2 /var/devices/$2
        echo '/var/devices/$2 $3 none bind,nofail${4:+,$4} 0 0' >>/etc/fstab; systemctl daemon-reload"
}

unplug() { # unplug NAME…: h1 boots without these disks
    local name
    for name in "$@"; do on h1 mv "/var/disks/$name" "/var/disks/$name.away" || return 1; done
    # A boot with a failed mount is "degraded".
    synced h1 && crash h1 && { boot h1 || on h1 systemctl --failed; }
}

plug() { # plug NAME
    on h1 mv -T "/var/disks/$1.away" "/var/disks/$1"
}

other_disks() {
    add_disk h1 data /srv/data && add_disk h1 backups $backups && on h1 mount $backups &&
        add_disk h1 images /var/lib/containerd x-systemd.required-by=containerd.service,x-systemd.before=containerd.service &&
        on h1 sh -c 'systemctl stop containerd && mount /var/lib/containerd && systemctl start containerd'
}

kubelet_disks() {
    on h1 sh -c 'mount /srv/data && mkdir /srv/data/kubelet && ln -s /srv/data/kubelet /var/lib/kubelet' &&
        add_disk h1 volumes /srv/data/kubelet/local-volumes && on h1 mount /srv/data/kubelet/local-volumes && synced h1
}

database() { # a pod that writes to its volume only at its first start
    k create -f - <<'EOT' && k rollout status deployment db --timeout=90s
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: data, persistentVolumeClaim: {claimName: db}}]
      containers:
      - {name: main, image: "trireme.local/pause:1", command: [sleep, "9999"], volumeMounts: [{name: data, mountPath: /data}]}
EOT
}

whole() { # the cluster has its objects, and the volume its data
    until_true 60 k get secret proof && until_true 60 k exec deployment/db -- grep kept /data/file
}

logged() { # logged HOST TEXT: the control plane's unit has said this since $since
    until_true 30 eval "on $1 journalctl --unit trireme --since @$since | grep -F \"$2\""
}

empty() { # empty HOST FOLDER…
    prints_no . on "$1" find "${@:2}" -mindepth 1
}

stopped_without() { # stopped_without PATH TEXT: h1's control plane does not start while the path is missing, and says so
    since=$EPOCHSECONDS
    on h1 sh -c "systemctl stop trireme && mv $1 /var/away && systemctl start trireme" && logged h1 "$2" &&
        refused "$2" on h1 trireme upgrade --here && on h1 test ! -e "$1" && on h1 mv /var/away "$1" && until_true 30 k get secret proof
}

archiving() { # the store writes its archive to the disk of the backups
    on h1 touch /run/now && writes h1 && until_true 30 eval 'on h1 find /var/disks/backups -path "*archive*" -type f -newer /run/now | grep .'
}

store_moved() { # h2's store goes to another disk while the cluster runs
    on h2 sh -c 'systemctl stop trireme && mv /var/lib/trireme/store /var/lib/trireme/store.old' &&
        add_disk h2 store /var/lib/trireme/store &&
        on h2 sh -c 'cd /var/lib/trireme && mount store && cp -a store.old/. store && trireme upgrade --here && rm -r store.old' &&
        prints_no "gets a copy from the others|timed out. Killing" on h2 journalctl --unit trireme
}

lose_store() { # lose_store HOST
    on "$1" sh -c 'systemctl stop trireme && for store in /srv/data/trireme/store /var/lib/trireme/store; do
        [ ! -e $store/member ] || mv $store/member /var/lost || exit 1; done'
}

start() { # start HOST
    on "$1" systemctl start trireme
}

no_new_cluster() {
    local host
    since=$EPOCHSECONDS
    each lose_store h1 h2 h3 && each start h1 h2 h3 || return 1
    for host in h1 h2 h3; do
        logged $host "error: this master's store" && on $host test ! -e $store/member -a ! -e /var/lib/trireme/store/member || return 1
    done
}

of_last_release() { # h4 loses its store before this release has ever run there
    since=$EPOCHSECONDS
    on h4 trireme init --no-kubelet && on h4 dpkg --force-unsafe-io --install /shared/trireme.deb && lose_store h4 && start h4 &&
        logged h4 "is missing or empty" && on h4 test ! -e /var/lib/trireme/store/member &&
        on h4 mv /var/lost /var/lib/trireme/store/member && until_true 30 on h4 kubectl get service kube-dns --namespace kube-system
}

first_data() { k create secret generic proof && database && k exec deployment/db -- sh -c 'echo kept >/data/file && sync /data/file'; }

hosts h1 h2 h3
step "h1 gets disks for the store, backups and images" other_disks
step "init refuses a disk that is not mounted" refused "run mount /srv/data" on h1 trireme init --data-dir /srv/data/trireme
step "and disks for the kubelet's folder and volumes" kubelet_disks
step "h1: trireme init --data-dir" join_node h1 trireme init --data-dir /srv/data/trireme
step "a Secret, and a pod with a volume" first_data
step "each disk has its data" until_true 30 on h1 sh -c \
    'cd /var/disks && ls -d data/trireme/store/member data/kubelet/pods volumes/*/file backups/*/* images/*content*'

since=$EPOCHSECONDS
step "h1 boots without the disk of the store" unplug data
step "it does not start, and says why" logged h1 "needs the disk at /srv/data, which is not mounted"
step "so does trireme doctor" refused "run mount /srv/data" on h1 trireme doctor
step "nothing is written below the mount point" empty h1 /srv/data
step "the disk appears, and the cluster is back" eval 'plug data && until_true 30 on h1 mountpoint /srv/data &&
    on h1 systemctl start /srv/data/kubelet/local-volumes && whole'

step "an empty store folder starts no cluster" stopped_without $store/member "trireme restore --to-time latest"
step "a lost service account key is not made anew" stopped_without /etc/kubernetes/pki/sa.key "lacks the cluster's sa.key"
step "nor does it start without the encryption key" stopped_without /etc/kubernetes/pki/encryption-config.yaml encryption-config.yaml,

step "h1 boots without the disks of backups and volumes" eval 'k delete events --all && unplug backups volumes'
step "the cluster runs" until_true 60 writes h1
step "trireme doctor names both" eval 'refused "run mount $backups" on h1 trireme doctor && grep -F "$volumes needs" "$work/refused"'
step "the pod waits for its volume" until_true 60 eval 'k get events | grep "pod/db-.*is not mounted"'
step "nothing is written below the mount points" eval 'refused "not mounted" on h1 trireme backup && empty h1 $backups $volumes/'
step "the disks appear, and the pod has its data" eval 'plug backups && plug volumes && on h1 mount -a && whole'
step "the archive goes on" archiving

master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
step "h2's store moves to another disk" store_moved
step "h1 knows the other masters" until_true 20 on h1 grep -F ${address[h3]} /etc/trireme/host.json
step "h1 loses its store, and gets it from the others" eval 'lose_store h1 && on h1 rm -r /var/lost && start h1 && whole && until_true 60 well'
step "all three lose their stores, and form no cluster" no_new_cluster
step "two get theirs back, and the third its copy" eval 'on h1 mv /var/lost $store/member &&
    on h2 sh -c "cp -a /var/lost /var/lib/trireme/store/new && cd /var/lib/trireme/store && mv new member" &&
    whole && until_true 60 on h3 kubectl get secret proof'

step "h3 is removed, and stops instead of restarting" eval 'on h3 systemctl stop trireme && until_true 60 on h1 trireme remove h3 &&
    since=$EPOCHSECONDS && start h3 && logged h3 "trireme reset" &&
    until_true 30 eval "on h3 systemctl show --property ActiveState --value trireme | grep -xE \"inactive|failed\""'
step "init does not run over a store that has lost its setup" eval 'on h3 sh -c "systemctl stop kubelet; rm /etc/trireme/host.json /var/lib/kubelet/config.yaml" &&
    refused "holds the store of a cluster" on h3 trireme init --data-dir /srv/other'
step "nor over its keys" eval 'on h3 rm -r /var/lib/trireme/store && refused "sa.key is a key of another cluster" on h3 trireme init'
step "a reset of h1 leaves the disks mounted, and the volume" on h1 sh -c \
    "trireme reset --force && mountpoint /srv/data && mountpoint $volumes/ && test -L /var/lib/kubelet && grep kept $volumes/*/file"

[ -n "${TRIREME_PREVIOUS:-}" ] || exit 0
cp "$TRIREME_PREVIOUS" "$shared/previous.deb"
deb=/shared/previous.deb hosts h4
step "a master of the last release does not start without its store" of_last_release
