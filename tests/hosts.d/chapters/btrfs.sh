# The kubelet's unit tests of standbys on Debian's own kernel: a short series of cycles, damaged streams, and a pause with cgroup v2.

export TRIREME_KERNEL=${TRIREME_KERNEL:-stock}
. tests/hosts.d/cluster.sh

unit_tests() { prints 'ok\. [1-9]' on h1 /shared/tests --include-ignored --test-threads 1 "$1"; } # unit_tests FILTER

step "the test program" cp "$TRIREME_KUBELET_TESTS" "$shared/tests"
installer=true hosts h1
step "Btrfs and loop devices, on Linux $(on h1 uname --kernel-release)" on h1 modprobe --all btrfs loop
step "a pod is paused" unit_tests freezer::
step "a volume and its standby" unit_tests transfer::tests::standbys::
