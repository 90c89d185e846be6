# One host is a whole cluster. It grows to three masters without a failed request, and gets a worker. Wrong joins are refused.

. tests/hosts.d/cluster.sh

first_pod() {
    join_node h1 trireme init --endpoint $endpoint && k run first --image=trireme.local/pause:1 &&
        k wait --for=condition=Ready pod/first --timeout=90s && k delete pod first --wait=false
}

idle_memory() { # the memory of all Trireme processes on h1, cluster DNS included
    local kilobytes
    kilobytes=$(on h1 sh -c 'for pid in $(pgrep -x trireme); do cat /proc/$pid/smaps_rollup; done' |
        awk '/^Pss:/ { sum += $2 } END { print sum }')
    [ "$kilobytes" -gt 0 ] && note "$((kilobytes * 1024 / 1000000)) MB without containerd (target 150 MB for the package's build)"
}

claim='---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}'

with_volume() { # with_volume NAME SCRIPT: a pod runs the script to its end, with the claim's volume at /data
    k create -f - <<EOT && k wait --for=jsonpath='{.status.phase}'=Succeeded "pod/$1" --timeout=60s
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: Never
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
  - {name: main, image: "trireme.local/pause:1", command: [sh, -c, "$2"], volumeMounts: [{name: data, mountPath: /data}]}
EOT
}

writing() { # writing COMMAND…: meanwhile the endpoint accepts every write
    admin_identity >"$work/admin.pem" &&
        answered writes 10 "https://$endpoint:6443/api/v1/namespaces/default/configmaps?fieldManager=[1-100000]" \
            --cert "$work/admin.pem" --json '{"metadata": {"generateName": "written-"}}' -- "$@"
}

as_master() { # as_master HOST
    join_node "$1" $master
}

slow_rules() { # slow_rules HOST: its kube-proxy needs 3 s more for the first rules that have the app's node port
    on "$1" install /dev/stdin /usr/local/sbin/nft <<'SCRIPT'
#!/bin/sh
case " $* " in *" - "*) ;; *) exec /usr/sbin/nft "$@" ;; esac
rules=$(cat)
case $rules in *30080*) rm -f "$0" && sleep 3 ;; esac
printf '%s\n' "$rules" | /usr/sbin/nft "$@"
SCRIPT
}

declined() { # the confirmation prompt is declined at a terminal
    on h4 sysctl net.ipv4.ip_forward=0 || return 1
    { until_true 60 grep -F "Go on?" "$work/refused" >&2 && echo n; } |
        refused "nothing was changed" on h4 script -qec "$join" /dev/null &&
        grep -F "net.ipv4.ip_forward will be set to 1" "$work/refused" && [ "$(on h4 sysctl -n net.ipv4.ip_forward)" = 0 ]
}

# shifted SECONDS HOST COMMAND…: runs it with a shifted clock: hosts share the machine's. libfaketime crashes with mimalloc.
shifted() {
    cc -shared -fPIC -include sys/syscall.h -include time.h -include unistd.h -o "$work/clock.so" -x c - <<<"
        int clock_gettime(clockid_t clock, struct timespec *time) {
            int failed = syscall(SYS_clock_gettime, clock, time);
            if (!failed && clock == CLOCK_REALTIME) time->tv_sec += $1;
            return failed;
        }" && put "$2" "$work/clock.so" /var/tmp/clock.so && on "$2" LD_PRELOAD=/var/tmp/clock.so "${@:3}"
}

slices() { # slices HOST: a pod's limits are those of a slice, which its containers run in
    local slice
    slice=$(on "$1" systemctl list-units --plain --no-legend 'kubepods-*pod*.slice' | head -1 | cut -d' ' -f1) && [ -n "$slice" ] &&
        on "$1" systemctl show --property MemoryMax,CPUWeight,ControlGroup "$slice" &&
        on "$1" systemd-cgls --unit "$slice" | grep 'cri-containerd-.*\.scope'
}

observer=h1
hosts h1 h2 h3 h4
target=30 step "h1: from trireme init to a running pod" first_pod
step "h1 is a Node with the control plane's label" master_nodes h1
step "cluster DNS runs" k --namespace kube-system rollout status deployment kube-dns --timeout=60s
step "memory of the idle host" idle_memory
step "the demo app" demo
step "a pod reaches it by the name of its Service" until_true 20 by_name
step "a pod writes to a volume" eval 'k create -f - <<<"$claim" && with_volume writer "echo kept >/data/file"'

master=$(on h1 trireme token create --master)
step "a wrong key is refused" refused "does not open" on h2 ${master%key *}key "$(printf '0%.0s' {1..64})"
step "another cluster's keys are not replaced" refused "of another cluster" on h2 sh -c \
    "mkdir -p /etc/kubernetes/pki && echo other >/etc/kubernetes/pki/sa.key && $master"
step "they are as they were" on h2 sh -c 'grep -x other /etc/kubernetes/pki/sa.key && rm -r /etc/kubernetes/pki'
step "a master's name is refused" refused "has a master h1" on h2 $master --name h1
step "and no key stays behind" on h2 test ! -e /etc/kubernetes/pki
step "h2, h3: trireme join --master at once, no request or write fails" app_polled h1 writing each as_master h2 h3
step "all three are Nodes" until_true 20 master_nodes h1 h2 h3
step "the app spreads over them, no request fails" app_polled h2 spread
step "h3: its pods are systemd's slices" slices h3
step "another pod reads the volume" with_volume reader "grep kept /data/file"

join=$(on h1 trireme token create)
step "changes of the kernel are listed, and can be declined" declined
step "a wrong hash is refused" refused "another certificate authority" on h4 ${join%%sha256:*}sha256:00
step "a wrong token is refused" refused "does not take the token" on h4 ${join/--token ??????./--token aaaaaa.}
step "a clock that is ahead is refused" refused "ahead of that of the cluster" shifted 600 h4 $join
step "and one before the certificates begin" refused "behind that of the cluster" shifted -3000000 h4 $join
step "a master's name is refused to a worker" refused "has a master h1 already" on h4 $join --name h1
step "another host's address is refused" refused "is not this host's" on h4 $join --address ${address[h1]}
step "h4 is slow to apply its rules" slow_rules h4
target=18 step "h4: trireme join" join_node h4 $join
step "its node port answers at once" eval 'ip netns exec "$switch" curl -fsS --max-time 20 "http://${address[h4]}:30080/" && absent h4 /usr/local/sbin/nft'
step "joining twice changes nothing" prints "Nothing was changed" on h4 $join
step "it has no taint" until_true 60 prints_no . k get node h4 --output 'jsonpath={.spec.taints}'
step "the app gets a pod on the worker" eval 'k scale deployment web --replicas=4 && rolled_out'
for host in h2 h4; do step "it answers $host by its name" until_true 20 answers $host; done
step "trireme doctor finds nothing" until_true 20 well
step "output that nobody reads is no error" on h1 bash -o pipefail -c 'trireme status | true'
step "h1 crashes" crash h1
step "the others go on" until_true 20 writes h2
step "trireme undo brings back a deleted Service" eval 'before=$(date -u +%FT%T.%3NZ) && on h2 kubectl delete service web &&
    on h2 trireme undo --namespace default --since $before --yes && on h2 kubectl get service web'
