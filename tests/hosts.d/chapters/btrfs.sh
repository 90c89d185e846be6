# The unit tests of standbys on Debian's own kernel: a short series of cycles, damaged streams, and a pause with cgroup v2.

export TRIREME_KERNEL=${TRIREME_KERNEL:-stock}
. tests/hosts.d/cluster.sh

unit_tests() { prints 'ok\. [1-9]' on h1 "/shared/$1" --include-ignored --test-threads 1 "$2"; } # unit_tests PROGRAM FILTER

step "the kubelet's test program" cp "$TRIREME_KUBELET_TESTS" "$shared/kubelet-tests"
step "the volumes' test program" cp "$TRIREME_VOLUME_TESTS" "$shared/volume-tests"
installer=true hosts h1
step "Btrfs and loop devices, on Linux $(on h1 uname --kernel-release)" on h1 modprobe --all btrfs loop
step "a pod is paused" unit_tests kubelet-tests freezer::
step "a volume and its standby" unit_tests volume-tests transfer::tests::standbys::
