# Sourced, not run. Starts Kubernetes' kubelet on a sandbox's host: sh -c SCRIPT sh HOST-FOLDER CGROUP PROGRAM FLAG…
# That program changes kernel settings and writes to fixed paths, so it sees the host's files in their place.
set -eu
folder=$1 cgroup=$2
shift 2

if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir -p "/sys/fs/cgroup$cgroup"
    for parent in /sys/fs/cgroup "/sys/fs/cgroup${cgroup%/*}"; do
        sed 's/[a-z]\+/+&/g' "$parent/cgroup.controllers" >"$parent/cgroup.subtree_control"
    done
else
    for hierarchy in /sys/fs/cgroup/*/; do mkdir -p "$hierarchy$cgroup"; done
fi

# The volumes that the kubelet mounts must reach containerd, so their folder is a shared mount of its own.
if ! mountpoint -q "$folder/kubelet"; then
    mount --bind --make-private "$folder/kubelet" "$folder/kubelet"
    mount --make-shared "$folder/kubelet"
fi

# shellcheck disable=SC2016 # the inner shell expands it
exec unshare --mount --propagation unchanged sh -euc '
    cover() { mount --make-slave "$(findmnt --first-only --noheadings --output TARGET --target "$2")"; mount --bind "$1" "$2"; }
    mkdir -p /var/lib/kubelet /var/log/containers "$0/fixed/kubelet" "$0/containers"
    cover "$0/fixed/kubelet" /var/lib/kubelet
    cover "$0/containers" /var/log/containers
    for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys \
        kernel/keys/root_maxbytes; do
        cat "/proc/sys/$setting" >"$0/fixed/${setting##*/}"
        cover "$0/fixed/${setting##*/}" "/proc/sys/$setting"
    done
    cover "$0/boot-id" /proc/sys/kernel/random/boot_id
    exec "$@"' "$folder" "$@"
