# A kubelet with flags and linked directories, missing volumes, a deleted Node, a new pause image, and shutdowns.

. tests/hosts.d/cluster.sh

observer=h1
volumes=/var/lib/kubelet/local-volumes

claim() { # claim NAME
    apply <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}"
}

writer() { # writer CLAIM: a pod of the same name on h2, which appends a line to /data/log and exits when /tmp/exit appears
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeSelector: {kubernetes.io/hostname: h2},
        terminationGracePeriodSeconds: 1, volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}],
        containers: [{name: c, image: 'trireme.local/pause:1', volumeMounts: [{name: data, mountPath: /data}],
            command: [sh, -c, 'echo x >>/data/log; until [ -e /tmp/exit ]; do sleep 0.2; done']}]}}"
}

stubborn() { # stubborn HOST: a pod of that name and on that host, which serves HTTP and ignores SIGTERM
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: $1, terminationGracePeriodSeconds: 2,
        containers: [{name: c, image: 'trireme.local/pause:1',
            command: [sh, -c, 'trap \"\" TERM; hostname >/www/index.html; httpd -p 8080 -h /www; sleep 99999']}]}}" && runs 30 "$1"
}

runs() { # runs SECONDS POD…
    k wait --for=condition=Ready --timeout="$1s" pod "${@:2}" || { k describe pod "${@:2}"; false; }
}

lines() { # lines POD NUMBER: the pod's volume has seen that many starts
    until_true 5 eval "k exec $1 -- wc -l /data/log | grep '^$2 '"
}

events() { # events KIND NAME
    k get events --field-selector "involvedObject.kind=$1,involvedObject.name=$2" --output 'jsonpath={range .items[*]}{.message}{"\n"}{end}'
}

says() { # says KIND NAME TEXT
    until_true 20 eval "events $1 $2 | grep -F '$3'" || { events "$1" "$2"; false; }
}

volume_of() { # volume_of CLAIM
    k get pvc "$1" --output 'jsonpath={.spec.volumeName}'
}

mount_disk() {
    on h2 mount --bind /var/disk $volumes
}

field() { # field KIND/NAME JSONPATH
    k get "$1" --output "jsonpath={$2}"
}

reaches_h2() { # the pod on h1 reaches the pod on h2
    k exec h1 -- timeout 2 wget -qO- "http://$(field pod/h2 .status.podIP):8080/" | grep -x h2
}

not_graceful() { # not_graceful HOST
    on "$1" sh -c 'sed -i /^shutdownGracePeriod/d /var/lib/kubelet/config.yaml && systemctl restart kubelet' &&
        until_true 20 k exec "$1" -- true
}

shuts_down() { # shuts_down HOST
    on "$1" systemctl poweroff --no-block && until_true 30 is_off "$1"
}

deletion_waits() { k delete pvc old && says PersistentVolume $old "is not mounted" && prints_no . on h2 ls -A $volumes/; }

stays_deleted() { # stays_deleted COUNT: the kubelet of h2 has said so that many times
    on h2 journalctl --unit kubelet | gives "$1" grep -c "restart the kubelet to register" && refused NotFound k get node h2
}

registers() { on h2 systemctl restart kubelet && until_true 20 k wait --for=condition=Ready node/h2 --timeout=1s; }

delete_cordoned() { k cordon h2 && k delete node h2 && until_true 10 stays_deleted 1; }

other_cidr() {
    apply <<<"{apiVersion: v1, kind: Node, metadata: {name: other}, spec: {podCIDR: $cidr}}" && registers && k delete node other &&
        until_true 30 reaches_h2 && prints_no "^${cidr%.*}\." field pod/h2 .status.podIP
}

delete_paused() {
    on h2 systemctl kill --signal STOP kubelet && k delete node h2 && sleep 15 && on h2 systemctl kill --signal CONT kubelet &&
        until_true 10 stays_deleted 2 && registers && until_true 30 reaches_h2
}

waits_for_disk() {
    says Pod new "\"$(volume_of new)\" : the disk of the local volumes is not mounted" && prints_no . on h2 ls -A $volumes/ &&
        mount_disk && runs 30 new && lines new 3
}

hosts h1 h2
step "h1: containerd searches /opt/cni/bin, as on Ubuntu" on h1 sh -c \
    'sed -i /bin_dir/d /etc/containerd/config.toml && systemctl restart containerd'
step "h1: trireme init" join_node h1 trireme init
step "h2: linked directories, and a disk for volumes" eval 'on h2 sh -c "mkdir -p /var/data/kubelet/local-volumes /var/data/pods /var/disk &&
    ln -s /var/data/kubelet /var/lib/kubelet && ln -s /var/data/pods /var/lib/kubelet/pods" && mount_disk'
on h2 install -D /dev/stdin /etc/trireme/config.yaml <<<'kubelet-arg: [--max-pods=200, "--system-reserved=cpu=100m,memory=100Mi"]'
step "h2: trireme join, with the kubelet's flags" eval 'join_node h2 $(on h1 trireme token create) &&
    [ "$(field node/h2 .status.allocatable.pods)" = 200 ]'
step "a wrong value is refused" refused "not a quantity" on h2 sh -c 'cd /etc/trireme && cp config.yaml good &&
    sed -i s/100Mi/lots/ config.yaml && trireme config check; status=$?; mv good config.yaml; exit $status'
step "pods on both hosts" eval 'stubborn h1 && stubborn h2 && until_true 10 reaches_h2'

step "two pods with volumes" eval 'claim db && claim old && writer db && writer old && runs 30 db old && lines db 1'
db=$(volume_of db) old=$(volume_of old)
step "a token is mounted once, also after a refresh" eval 'k label pod db a=b && sleep 1 &&
    [ "$(on h2 grep -c "$(field pod/db .metadata.uid).*projected" /proc/self/mountinfo)" = 1 ]'
step "the pods can be deleted" k delete pod db old --timeout=20s
step "without the disk, old and new volumes wait" eval 'on h2 umount $volumes && writer db && claim new && writer new &&
    says Pod db "is not mounted" && says Pod new "is not mounted"'
step "and a deleted one is not forgotten" deletion_waits
target=5 step "with the disk, the pods start" eval 'mount_disk && runs 15 db new'
step "the data are there, and the deleted volume goes" eval 'lines db 2 && k wait --for=delete pv/$old --timeout=60s &&
    on h2 test ! -e /var/disk/$old'

step "a container does not restart without its directory" eval 'on h2 mv $volumes/$db /var/disk/away &&
    k exec db -- touch /tmp/exit; says Pod db "local volume $db is missing"'
step "nor does a new pod, with a volume that names no claim" eval 'k delete pod db && k annotate pv $db trireme.io/provisioned-for- &&
    k patch pvc db --subresource status --type merge --patch "{\"status\": {\"conditions\": null}}" && writer db &&
    says Pod db "\"$db\" : local volume $db is missing" && refused NotFound k get --raw /api/v1/nodes/h2/proxy/local-volumes/$db'
step "the event's command starts it empty" eval 'on h2 sh -c "$(events Pod db | grep -o "mkdir .*" | tail -1)" && runs 15 db &&
    lines db 1 && k get --raw /api/v1/nodes/h2/proxy/local-volumes/$db && k delete pod db new'

step "a deleted Node returns with its taint" eval 'k taint node h2 gpu:PreferNoSchedule && k delete node h2 &&
    until_true 20 k wait --for=condition=Ready node/h2 --timeout=1s && field node/h2 .spec.taints | grep gpu && k get csinode h2'
step "its pod is reachable" until_true 30 reaches_h2
cidr=$(field node/h2 .spec.podCIDR)
step "a cordoned Node stays deleted" delete_cordoned
step "until the kubelet restarts, here with another pod CIDR" other_cidr
step "a Node that is deleted while its kubelet is paused stays deleted" delete_paused

step "containerd wants another pause image, and has lost its own" eval 'on h2 ctr --namespace k8s.io images rm trireme.local/dns:1 &&
    on h2 sed -i "/grpc.v1.cri\"\]/a sandbox_image = \"registry.k8s.io/pause:3.99\"" /etc/containerd/config.toml &&
    on h2 systemctl restart containerd && writer new && runs 40 new &&
    on h2 ctr --namespace k8s.io images list --quiet | grep -x trireme.local/dns:1'

step "graceful shutdown is off" each not_graceful h1 h2
target=10 step "h2 shuts down, with the cgroupfs driver" shuts_down h2
target=10 step "h1 shuts down, with the systemd driver" shuts_down h1
step "after a boot, the pods run again" eval 'each boot h1 h2 && until_true 60 reaches_h2'
step "but not the one whose disk is not mounted" waits_for_disk
