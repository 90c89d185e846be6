# Guests with a kernel of their own and cgroup v2: the demo, limits, a reboot, a power cut, the kernel's WireGuard, and a reset.

export TRIREME_KERNEL=${TRIREME_KERNEL:-uml}
. tests/hosts.d/network.sh

# kubectl runs on this machine, because its start takes an emulated guest ten seconds.
k() {
    [ -s "$work/admin.conf" ] || on h1 cat /etc/kubernetes/admin.conf </dev/null >"$work/admin.conf" || return 1
    ip netns exec "$switch" env -i "HOME=$work" "$work/kubectl" --kubeconfig "$work/admin.conf" "$@"
}

is_as_users_have_it() {
    note "$(on h1 sh -c '. /etc/os-release; echo "$PRETTY_NAME, Linux $(uname -r), $(containerd --version | cut -d" " -f1,3)"')"
    gives cgroup2fs on h1 stat --file-system --format %T /sys/fs/cgroup && gives Y on h1 cat /sys/module/apparmor/parameters/enabled
}

# The pod client has a volume, a limit, and a hook that leaves a file on the volume.
client() {
    apply <<'END' && until_true 90 in_client true
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 70
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      containers:
      - name: main
        image: trireme.local/pause:1
        command: [sh, -c, 'trap exit TERM; sleep 99999 & wait']
        resources: {limits: {memory: 64Mi}}
        volumeMounts: [{name: data, mountPath: /data}]
        lifecycle: {preStop: {exec: {command: [sh, -c, '[ -e /data/hook ] || { sleep 35; touch /data/hook; }']}}}
END
}

in_client() { k exec client-0 -- sh -ec "$1"; }

gets_page() { prints '^served by h' in_client 'timeout 10 wget -qO- http://web.default.svc.cluster.local/'; }

serves() {
    local port
    until_true 90 gets_page || return 1
    for port in 30080 8081; do until_true 10 prints '^served by h' host_gets "" "$(url "${address[h1]}" $port)" || return 1; done
}

admit() { # admit APP: only its pods may reach the app web
    apply <<<"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web},
        spec: {podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: $1}}}]}]}}"
}

enforces_policy() {
    admit other && until_true 10 is_dropped client-0 "$(url "$(pod_addresses h1)" 8080)" && admit client && until_true 10 gets_page &&
        k delete networkpolicy web
}

has_limits() {
    gives $((64 << 20)) in_client 'cat /sys/fs/cgroup/memory.max' && gives 0 in_pod h1 cat /sys/fs/cgroup/memory.swap.max &&
        gives 1048576 in_client 'ulimit -n' && prints '\(enforce\)' in_client 'cat /proc/self/attr/current' &&
        prints ' /data btrfs ' in_client 'cat /proc/mounts' && until_true 30 k top pod client-0
}

has_sysctls() {
    gives $'10\n1\n1' on h1 sysctl --values kernel.panic kernel.panic_on_oops vm.overcommit_memory &&
        [ "$(on h1 sysctl --values fs.inotify.max_user_instances)" -ge 1024 ]
}

outlasts_reboot() { reboot_host h1 && serves && in_client 'test -e /data/hook' && has_sysctls; }

outlasts_power_cut() {
    in_client 'echo kept >/data/file; sync /data/file' && k create configmap kept && on h1 sh -c 'echo lost >/var/unsynced' &&
        lose_power h1 && boot h1 && on h1 test ! -s /var/unsynced && serves && gives kept in_client 'cat /data/file' && k get configmap kept
}

refuses_kernel() {
    refused cgroup_disable=memory on h2 "${join[@]}" && absent h2 /etc/kubernetes /etc/trireme/host.json && crash h2 && boot h2
}

uses_tunnel() {
    until_true 90 reaches h1 h2 1 && reaches h2 h1 1 && prints trireme-wg on h2 ip link show type wireguard &&
        [ "$(on h2 cat /sys/class/net/trireme-wg/statistics/rx_bytes)" -gt 4000000 ]
}

is_reset() { # is_reset HOST
    leaves_nothing "$1" && runs_no "$1" 'trireme|containerd-shim' && prints_no 'kubelet|/dev/loop' on "$1" sh -ec 'cat /proc/mounts; losetup'
}

with_packages unattended-upgrades
hosts h1
step "cgroup v2 and AppArmor" is_as_users_have_it
step "h1: trireme init" join_node h1 trireme init
step "an app" web_everywhere
step "a client with a volume" client
step "DNS, Service, node port and host port" serves
step "a NetworkPolicy" enforces_policy
step "memory, swap, open files, AppArmor and metrics of containers" has_limits
step "the node's sysctls" has_sysctls
# An emulated guest misses the deadline of doctor.
[ "$kernel" = stock ] || step "trireme doctor finds nothing" until_true 30 well
step "a reboot waits for a hook of 35 s, and all comes back" outlasts_reboot
step "a power cut loses no synced write, and all comes back" outlasts_power_cut

# One emulated guest keeps two cores busy.
if [ "$kernel" != stock ]; then
    kernel_options=cgroup_disable=memory hosts h2
    read -ra join < <(on h1 trireme token create)
    step "h2: a kernel without the memory controller is refused" refuses_kernel
    step "h2: trireme join" join_node h2 "${join[@]}"
    step "pods reach pods through the kernel's WireGuard" uses_tunnel
    step "h2: trireme reset leaves nothing" is_reset h2
fi
step "h1: trireme reset leaves nothing" is_reset h1
