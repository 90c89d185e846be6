# The README's deploy/up and deploy/down, and the tests that need root, on a guest with systemd and cgroup v2.

export TRIREME_KERNEL=${TRIREME_KERNEL:-uml}
. tests/hosts.d/cluster.sh

guest_memory=6144
mapfile -t programs <<<"$TRIREME_ROOT_TESTS"
built=$(dirname "${programs[0]}")/..

# The test programs know the paths of the repository and of the binary.
copy_files() {
    cp "$built/sandbox" "${programs[@]}" "$shared" && git ls-files | tar --create --files-from - --file "$shared/files.tar" &&
        on h1 sh -ec 'mkdir -p "$0" "$1"; tar --extract --file /shared/files.tar --directory "$0"; ln -s /usr/bin/trireme "$1"' \
            "$repository" "$(realpath "$built")"
}

in_clone() { on h1 TRIREME_BIN=/usr/bin/trireme TRIREME_SANDBOX=/shared/sandbox env --chdir "$repository" "$@"; }

k() { in_clone KUBECONFIG=.sandbox/default/admin.conf kubectl "$@"; }

works() { until_true 30 prints_only '^w[12] +Ready ' k get nodes --no-headers && until_true 30 by_name; }

has_limit() { # systemd owns the root of the hierarchy, and must leave the sandbox's controllers on
    k run limited --image demo.local/web:1 --override-type strategic \
        --overrides '{"spec": {"containers": [{"name": "limited", "resources": {"limits": {"cpu": "500m", "memory": "64Mi"}}}]}}' &&
        running limited && on h1 systemctl daemon-reload &&
        gives $'50000 100000\n67108864' k exec limited -- cat /sys/fs/cgroup/{cpu,memory}.max
}

nothing_is_left() {
    absent h1 '/sys/fs/cgroup/trireme*' '/run/netns/*' && runs_no h1 'trireme|containerd-shim|\.sandbox' &&
        prints_no 'trireme|sandbox' on h1 cat /proc/mounts
}

# The guest's kernel has neither huge pages nor the statement dup of nftables, which a handover uses.
root_tests() { # root_tests PROGRAM
    local selection=--ignored
    case $1 in kubelet-* | network-*) selection=--include-ignored ;; esac # All of these use the kernel.
    in_clone "/shared/$1" $selection --skip huge_pages --skip handover:: --skip backup:: --skip differential:: --test-threads 1 2>&1 | tee "$work/tests" &&
        note "$(grep '^test result: ' "$work/tests" | tee -a "$work/results")"
}

with_packages gcc libc6-dev etcd-client curl
hosts h1
step "the repository, and programs that were built outside" copy_files
step "deploy/up" in_clone deploy/up --closed
step "the nodes are Ready, and the demo answers by its name" works
step "a pod's limits outlast a reload of systemd" has_limit
step "deploy/down" in_clone deploy/down
step "nothing is left" nothing_is_left
for program in "${programs[@]##*/}"; do step "the tests that need root: ${program%-*}" root_tests "$program"; done
step "five programs have run tests" gives 5 grep -c 'ok\. [1-9]' "$work/results"
