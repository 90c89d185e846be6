# A cluster with dedicated masters and two workers is installed; wrong join commands are refused.

declined() { # at a terminal
    on h2 sysctl net.ipv4.ip_forward=0 || return 1
    { until_true 60 grep -F "Go on?" "$work/refused" >&2 && echo n; } |
        refused "nothing was changed" on h2 script -qec "$join" /dev/null &&
        grep -F "net.ipv4.ip_forward will be set to 1" "$work/refused" && [ "$(on h2 sysctl -n net.ipv4.ip_forward)" = 0 ]
}

# shifted SECONDS HOST COMMAND…: runs it with a shifted clock: hosts share the machine's. libfaketime crashes with mimalloc.
shifted() {
    cc -shared -fPIC -include sys/syscall.h -include time.h -include unistd.h -o "$work/$2/var/tmp/clock.so" -x c - <<<"
        int clock_gettime(clockid_t clock, struct timespec *time) {
            int failed = syscall(SYS_clock_gettime, clock, time);
            if (!failed && clock == CLOCK_REALTIME) time->tv_sec += $1;
            return failed;
        }" && on "$2" LD_PRELOAD=/var/tmp/clock.so "${@:3}"
}

slices() { # slices HOST: a pod's limits are those of a slice, which its containers run in
    local slice
    slice=$(on "$1" systemctl list-units --plain --no-legend 'kubepods-*pod*.slice' | head -1 | cut -d' ' -f1) && [ -n "$slice" ] &&
        on "$1" systemctl show --property MemoryMax,CPUWeight,ControlGroup "$slice" &&
        on "$1" systemd-cgls --unit "$slice" | grep 'cri-containerd-.*\.scope'
}

hosts h1 h2 h3 h4 h5
target=30 step "h1: trireme init --endpoint $endpoint" on h1 trireme init --endpoint $endpoint
join=$(on h1 trireme token create)
step "changes of the kernel are listed, and can be declined" declined
step "a wrong hash is refused" refused "another certificate authority" on h2 ${join%%sha256:*}sha256:00
step "a wrong token is refused" refused "does not take the token" on h2 ${join/--token ??????./--token aaaaaa.}
step "a clock that is ahead is refused" refused "ahead of that of the cluster" shifted 600 h2 $join
step "and one before the certificates begin" refused "behind that of the cluster" shifted -3000000 h2 $join
step "a master's name is refused to a worker" refused "has a master h1 already" on h2 $join --name h1
step "another host's address is refused" refused "is not this host's" on h2 $join --address ${address[h1]}
for host in h2 h3; do target=15 step "$host: trireme join" join_node $host $join; done
step "joining twice is refused" refused "belongs to a cluster already" on h2 $join
step "an app on both workers" app
for host in h2 h3; do step "it answers $host by its name" until_true 20 answers $host; done
step "h2: its pods are systemd's slices" slices h2
master=$(on h1 trireme token create --master)
step "a wrong key is refused" refused "does not open" on h4 ${master%key *}key "$(printf '0%.0s' {1..64})"
step "another cluster's keys are not replaced" refused "of another cluster" on h4 sh -c \
    "mkdir -p /etc/kubernetes/pki && echo other >/etc/kubernetes/pki/sa.key && $master"
step "they are as they were" on h4 sh -c 'grep -x other /etc/kubernetes/pki/sa.key && rm -r /etc/kubernetes/pki'
step "a master's name is refused" refused "has a master h1 already" on h4 $master --name h1
step "and no key stays behind" on h4 test ! -e /etc/kubernetes/pki
step "h4, h5: trireme join --master, at once" eval 'on h4 $master & on h5 $master && wait $!'
step "trireme doctor finds nothing" until_true 20 well
step "output that nobody reads is no error" on h1 bash -o pipefail -c 'trireme status | true'
step "h1 loses its power" crash h1
step "the others go on" until_true 20 writes h4
step "trireme undo brings back a deleted Service" eval 'before=$(date -u +%FT%T.%3NZ) && on h4 kubectl delete service web &&
    on h4 trireme undo --namespace default --since $before --yes && on h4 kubectl get service web'
