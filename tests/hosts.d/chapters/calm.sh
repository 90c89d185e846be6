# Three masters that run pods stay calm when a kubelet is killed, and when pods take all CPU and memory.

. tests/hosts.d/cluster.sh

# small HOST: it has 2 GiB of memory, as its kubelet sees it. Where this machine has cgroup v1, that is also enforced.
small() {
    local group
    on "$1" sh -c "printf '%s kB\n' 'MemTotal: 2097152' 'MemFree: 1572864' >/run/meminfo && mount --bind /run/meminfo /proc/meminfo" ||
        return 1
    group=$(grep -s /memory/ "$work/$1/groups") || return 0
    echo 2G >"$group/memory.limit_in_bytes"
}

reserved() { # reserved HOST: both units are in a slice that outweighs the pods, and pods cannot have all memory
    local weight capacity allocatable
    [ "$(on "$1" systemctl show --value --property Slice trireme kubelet | xargs)" = "trireme.slice trireme.slice" ] &&
        weight=$(on "$1" systemctl show --value --property CPUWeight trireme.slice) && [ "$weight" -gt 100 ] &&
        on "$1" grep -A3 kubeReserved /var/lib/kubelet/config.yaml &&
        read -r capacity allocatable < <(k get node "$1" --output 'jsonpath={.status.capacity.memory} {.status.allocatable.memory}{"\n"}') &&
        [ $(($(numfmt --from=auto "$capacity") - $(numfmt --from=auto "$allocatable"))) -gt $((256 << 20)) ]
}

# The process, the store's term, and the changes that the relay and keepalived have logged on each master, and the holders of the
# election Leases.
control_planes() {
    local host
    for host in h1 h2 h3; do
        on $host systemctl show --property MainPID trireme &&
            on $host busybox wget -qO- http://127.0.0.1:2381/metrics | grep '^etcd_server_term ' &&
            on $host journalctl --unit trireme-haproxy --unit trireme-keepalived --grep 'marked down|Entering \w+ STATE' || return 1
    done
    k --namespace kube-system get leases kube-scheduler kube-controller-manager \
        --output 'jsonpath={range .items[*]}{.spec.holderIdentity} {.spec.leaseTransitions}{"\n"}{end}'
}

undisturbed() { # undisturbed COMMAND…: meanwhile no control plane restarts or is marked down, there is no election, and the virtual IP stays
    control_planes >"$work/before" && "$@" && control_planes | diff "$work/before" -
}

containers() {
    k get pods --selector app=web --output 'jsonpath={..containerID}'
}

kubelet_killed() { # kubelet_killed HOST: systemd starts another, which keeps the containers
    local before pid
    before=$(containers) && pid=$(on "$1" systemctl show --value --property MainPID kubelet) && on "$1" kill -KILL "$pid" &&
        writes "$1" && renews "$1" && renews "$1" && [ "$(containers)" = "$before" ]
}

# Pods without limits on every master. They keep four threads busy, and try to allocate all of the host's memory.
greedy='---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: greedy}, spec: {selector: {matchLabels: {app: greedy}}, template: {
    metadata: {labels: {app: greedy}}, spec: {terminationGracePeriodSeconds: 0, containers: [
        {name: cpu, image: "trireme.local/pause:1", resources: {requests: {cpu: 500m}}, command: [sh, -c,
            "for _ in 1 2 3 4; do timeout 140 sha256sum /dev/zero & done; sleep 600"]},
        {name: memory, image: "trireme.local/pause:1", resources: {requests: {cpu: 500m}}, command: [sh, -c,
            "timeout 140 dd if=/dev/zero of=/dev/null bs=2000M; sleep 600"]}]}}}}'

starved() {
    local host begun
    k create -f - <<<"$greedy" && until_true 60 eval '[ "$(k get pods --selector app=greedy --no-headers | grep -c Running)" = 3 ]' ||
        return 1
    begun=$SECONDS
    for host in h1 h2 h3; do until_true 90 out_of_memory $host || return 1; done
    until_true 25 eval '[ $((SECONDS - begun)) -gt 20 ]' && k delete daemonset greedy
}

busy() { # busy HOST: for 15 s, its slice has more work than all cores can do, and no probe of the app times out
    on "$1" systemd-run --wait --slice trireme.slice sh -c 'for _ in $$(seq $$((4 * $$(nproc)))); do timeout 15 sha256sum /dev/zero & done; wait' &&
        prints_no 'pod/web.*deadline exceeded' k get events
}

out_of_memory() { # out_of_memory HOST: the kernel has killed a pod's process there, or the kubelet has evicted the pod
    on "$1" journalctl --unit containerd --unit kubelet --grep 'TaskOOM event|evicting a pod pod=greedy'
}

hosts h1 h2 h3
step "each has 2 GiB of memory" each small h1 h2 h3
three_masters --endpoint $endpoint
step "CPU and memory are reserved for the control plane" each reserved h1 h2 h3
step "h2's kubelet is killed: the store and the pods go on" undisturbed polled app_polled h1 kubelet_killed h2
step "a busy control plane leaves its pods enough CPU" app_polled h1 busy h1
step "pods take all CPU and memory: nothing moves, the API answers" undisturbed polled starved
step "the nodes are Ready, and the app runs" until_true 30 eval 'master_nodes h1 h2 h3 && spread'
