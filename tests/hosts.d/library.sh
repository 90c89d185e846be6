# Sourced, not run. Whole Debian hosts on this machine: each is a container of systemd-nspawn with its own systemd, files and
# address, on an isolated network. They are removed when the script exits. A complete script, to run as root:
#
#     . tests/hosts.d/library.sh                  # TRIREME_BIN names the binary; the default is target/release/trireme
#     with_packages docker.io                     # optional: more Debian packages for the hosts that follow
#     export loop_devices=1                       # optional: those hosts can mount the images of local volumes
#     hosts h1 h2                                 # boots them and installs Trireme's package
#     step "init" on h1 trireme init
#     step "join" join_node h2 $(on h1 trireme token create)
#
# Hosts are h1 to h5, at ${address[h1]} = 10.92.0.1 and so on; $endpoint is an unused address. h2 keeps the cgroupfs
# driver, the others get systemd. Each has kubectl, and after init or join the image trireme.local/pause:1, which is BusyBox.
#
#     on HOST [NAME=VALUE…] COMMAND…    runs a command as root; standard input and output are passed through
#     put HOST FILE PATH                copies a file to a host. All hosts also see the folder $shared as /shared, read-only
#     serve COMMAND…                    starts a program of this machine in the background; hosts reach it at $gateway
#     step TITLE COMMAND…               prints the command's time; if it fails, saves the journals in target/hosts and exits
#     until_true SECONDS COMMAND…       repeats a command until it succeeds
#     refused TEXT COMMAND…             succeeds if the command fails and prints TEXT
#     lose_power HOST, crash HOST       kill a host, with and without unplugging its cable first; boot HOST starts it again
#
# A panic in the output of a step, or in the journal or the DNS pods of any host, fails the script when it exits.
# TRIREME_DEBIAN=trixie selects Debian 13 instead of 12. LINGER=SECONDS keeps the hosts that long after a failed step.
# Debian's files (500 MB) are cached in ~/.cache/trireme, the package in target/hosts until the binary changes.
set -uo pipefail
[ "$(id -u)" = 0 ] || { echo "whole hosts need root: systemd-nspawn, namespaces" >&2; exit 1; }
repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# shellcheck source=deploy/packages
. "$repository/deploy/packages"

bin=$(realpath -m "${TRIREME_BIN:-${CARGO_TARGET_DIR:-$repository/target}/release/trireme}")
output="$repository/target/hosts"
package="$output/trireme.deb"
suite="${TRIREME_DEBIAN:-bookworm}"
debian="${TRIREME_CACHE:-$HOME/.cache/trireme}/debian-$suite"
layers="$debian"
work=$(mktemp -d /var/tmp/trireme-hosts.XXXXXX)
shared="$work/shared"
switch=${work##*/} # unique, because a killed run leaves its network namespaces behind
endpoint=10.92.0.100
gateway=10.92.0.254
declare -A address=([h1]=10.92.0.1 [h2]=10.92.0.2 [h3]=10.92.0.3 [h4]=10.92.0.4 [h5]=10.92.0.5)
mkdir -p "$shared" "$output" "${debian%/*}"
trap finish EXIT

# Steps

step() { # [target=SECONDS] step TITLE COMMAND…
    local title="$1" start=$EPOCHREALTIME
    shift
    : >"$work/notes"
    if ! "$@" >"$work/step.log" 2>&1; then
        printf 'FAILED  %s\n' "$title"
        tail -40 "$work/step.log"
        save_journals
        [ -z "${LINGER:-}" ] || sleep "$LINGER"
        exit 1
    fi
    panics_in "$title" <"$work/step.log"
    printf 'ok      %-64s %6.1f s%s\n' "$title" "$(echo "$EPOCHREALTIME - $start" | bc)" "${target:+ (target $target s)}"
    cat "$work/notes"
}

note() { # note TEXT: a measurement, which is printed below its step
    echo "        $*" | tee -a "$work/notes"
}

save_journals() {
    local host
    for host in $(booted); do
        journalctl --directory "$work/$host/var/log/journal" --output short-precise >"$output/$host.journal" 2>&1
        echo "        journal of $host: $output/$host.journal"
    done
}

panics_in() { # panics_in NAME: records the panics in standard input
    name=$1 awk '/ panicked at / { print "        " ENVIRON["name"] ": " $0 }' >>"$work/panics"
}

record_panics() { # record_panics HOST
    local logs="$work/$1/var/log"
    {
        on "$1" timeout 5 journalctl --sync </dev/null
        journalctl --directory "$logs/journal" --output cat
        cat "$logs"/pods/kube-system_kube-dns-*/*/*.log
    } 2>/dev/null | panics_in "$1"
}

finish() {
    local status=$? host
    for host in $(booted); do record_panics "$host"; done
    if [ -s "$work/panics" ]; then
        echo "FAILED  no program has panicked"
        sort -u "$work/panics" | head -40
        save_journals
        status=1
    fi
    remove
    exit $status
}

until_true() { # until_true SECONDS COMMAND…
    local end=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || { echo "not within the time: $*"; "$@"; return 1; }
        sleep 0.2
    done
}

refused() { # refused TEXT COMMAND…: the command must fail and print TEXT
    local text="$1"
    shift
    ! "$@" >"$work/refused" 2>&1 && grep -F "$text" "$work/refused" || { cat "$work/refused"; return 1; }
}

each() { # each FUNCTION HOST…: calls it for all hosts at once
    local host pid pids=() failed=0
    for host in "${@:2}"; do
        "$1" "$host" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid" || failed=1; done
    return $failed
}

# Files

prepare() { # installs the tools for running hosts, and fetches Debian's files
    install_packages "$work/packages.log" systemd-container debootstrap binutils bc curl procps iproute2 util-linux &&
        (flock 9 && debian_files) 9>"$debian.lock"
}

debian_files() { # builds the root file system of a minimal Debian server
    local packages=("${HOST_PACKAGES[@]}" openssh-client openssh-server) scratch="$debian.new" mirror
    [ "$(cat "$debian/packages" 2>/dev/null)" = "${packages[*]}" ] && return 0
    rm -rf "$debian" "$debian"+* "$scratch"
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sort -u | head -1)
    # debootstrap may leave /proc mounted in the root, which could then be neither copied nor removed.
    unshare --mount --propagation private debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,kmod,procps,ca-certificates \
        "$suite" "$scratch" "$mirror" && install_below "$scratch" "${packages[@]}" &&
        rm -f "$scratch/etc/hostname" && echo "${packages[*]}" >"$scratch/packages" && mv "$scratch" "$debian"
}

install_below() { # install_below ROOT PACKAGE…, without starting their services
    local root="$1"
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d" && chmod 755 "$root/usr/sbin/policy-rc.d" &&
        cat /etc/resolv.conf >"$root/etc/resolv.conf" && chroot "$root" apt-get update &&
        DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get install -y --no-install-recommends "${@:2}" &&
        chroot "$root" apt-get clean && rm -rf "$root"/usr/sbin/policy-rc.d "$root"/var/lib/apt/lists/* &&
        : >"$root/etc/machine-id" && : >"$root/etc/resolv.conf"
}

with_packages() { # with_packages [PACKAGE…]: hosts that are created from now on also have these, from a cached overlay
    local layer
    layer="$debian$(printf '+%s' "$@")" layers="$debian"
    [ $# -gt 0 ] || return 0
    step "Debian's files, with $*" make_layer "$layer" "$@"
    layers="$layer:$debian"
}

make_layer() { # make_layer FOLDER PACKAGE…
    prepare && (
        flock 9 && [ ! -d "$1" ] || exit 0
        rm -rf "$1.new" && mkdir -p "$1.new"/{upper,work,root} && export -f install_below &&
            unshare --mount --propagation private bash -c \
                'mount -t overlay overlay -o "lowerdir=$0,upperdir=$1/upper,workdir=$1/work" "$1/root" &&
                    install_below "$1/root" "${@:2}"' "$debian" "$1.new" "${@:2}" &&
            mv "$1.new/upper" "$1" && rm -rf "$1.new"
    ) 9>"$1.lock"
}

make_package() { # packages the binary under test, uncompressed, unless the last package is current
    local inputs
    inputs=$(stat --dereference --format '%n %s %y' "$bin" "$repository/deploy/package") || return 1
    if [ ! -e "$package" ] || [ "$(cat "$output/inputs")" != "$inputs" ]; then
        TRIREME_BIN="$bin" DPKG_DEB_COMPRESSOR_TYPE=none TRIREME_PACKAGE_DIR="$work/deb" TRIREME_NO_ARCHIVE=1 \
            "$repository/deploy/package" && mv "$work"/deb/*.deb "$package" && echo "$inputs" >"$output/inputs" || return 1
    fi
    [ -e "$shared/trireme.deb" ] || cp "$package" "$shared/trireme.deb"
}

# Hosts

hosts() { # [deb=/shared/FILE.deb] hosts HOST…
    step "Debian's files and the package" eval 'prepare && make_package'
    step "boot $*" eval "network && each boot $*"
    step "install $*" each install_trireme "$@"
}

network() { # creates the switch that connects the hosts
    [ ! -e "/run/netns/$switch" ] || return 0
    ip netns add "$switch" && ip -n "$switch" link set lo up && ip -n "$switch" link add br0 type bridge &&
        ip -n "$switch" link set br0 up && ip -n "$switch" address add $gateway/24 dev br0
}

plug_in() { # plug_in HOST
    local own="$switch-$1"
    [ -e "/run/netns/$own" ] || {
        ip netns add "$own" && ip -n "$own" link set lo up && ip -n "$own" link add eth0 type veth peer name "$1" netns "$switch" &&
            ip -n "$own" address add "${address[$1]}/24" dev eth0 && ip -n "$own" link set eth0 up
    } && ip -n "$switch" link set "$1" master br0 up
}

# Runs in its own mount namespace, which ends with the host. If this machine has its controllers in cgroup v1, they are
# mounted as v1 in the host too, before its systemd starts: the kernel binds each controller to one hierarchy only.
machine='
    set -e
    host=$1 folder=$2 shared=$3 kubectl=$4
    mount -t overlay overlay -o "lowerdir=$(cat "$folder/layers"),upperdir=$folder/upper,workdir=$folder/work" "$folder/root"
    mkdir -p /run/systemd/nspawn && mount -t tmpfs tmpfs /run/systemd/nspawn
    if [ ! -e "$folder/var" ]; then
        echo "$host" >"$folder/root/etc/hostname"
        echo "127.0.1.1 $host" >>"$folder/root/etc/hosts"
        cp -a "$folder/root/var" "$folder/var"
        rm -f "$folder/var/lib/dbus/machine-id" # systemd would use it, and it is the same on all hosts
    fi
    modules="$folder/root/lib/modules/$(uname -r)"
    mkdir -p "$modules" && : >"$modules/modules.order"
    printf "kernel/%s.ko\n" overlay br_netfilter nf_conntrack >"$modules/modules.builtin"
    chroot "$folder/root" depmod "$(uname -r)"
    start="mknod /dev/kmsg c 1 3;"
    [ -z "${loop_devices:-}" ] || start="$start mknod /dev/loop-control c 10 237; for n in {0..127}; do mknod /dev/loop\$n b 7 \$n; done;"
    if [ -d /sys/fs/cgroup/memory ]; then
        mapfile -t groups </proc/self/cgroup
        for group in "${groups[@]}"; do
            name=${group#*:}; name=${name%%:*}; name=${name#name=}
            above="/sys/fs/cgroup/${name:-unified}${group#*:*:}"
            mkdir -p "$above/$switch-$host"
            [ "$name" != cpuset ] || for file in cpus mems; do cat "$above/cpuset.$file" >"$above/$switch-$host/cpuset.$file"; done
            echo $$ >"$above/$switch-$host/cgroup.procs"
            echo "$above/$switch-$host" >>"$folder/groups"
        done
        start="$start umount /sys/fs/cgroup; mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup; cd /sys/fs/cgroup
            mkdir unified systemd; mount -t cgroup2 cgroup2 unified; mount -t cgroup -o none,name=systemd cgroup systemd
            for name in cpu cpuacct cpuset memory pids devices freezer blkio; do mkdir \$name; mount -t cgroup -o \$name cgroup \$name; done; cd /;"
    fi
    export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_API_VFS_WRITABLE=network SYSTEMD_SECCOMP=0
    ended=133 # the host asks for a reboot
    while [ $ended = 133 ]; do
        ended=0
        systemd-nspawn --quiet --machine="$host" --directory="$folder/root" --bind="$folder/var:/var" --register=no --keep-unit \
            --bind-ro="$shared:/shared" --bind-ro="$kubectl:/usr/bin/kubectl" \
            --network-namespace-path="/run/netns/$switch-$host" --capability=all \
            --drop-capability=CAP_SYS_TIME,CAP_SYS_MODULE,CAP_SYS_RAWIO --resolv-conf=off --timezone=off --link-journal=no \
            --console=read-only --kill-signal=SIGRTMIN+3 /bin/bash -c "$start exec /lib/systemd/systemd" || ended=$?
    done'

boot() { # boot HOST, and wait until systemd has started all units
    local folder="$work/$1"
    mkdir -p "$folder"/{upper,work,root} && plug_in "$1" || return 1
    [ -e "$folder/layers" ] || echo "$layers" >"$folder/layers"
    switch=$switch setsid unshare --mount --propagation private bash -c "$machine" machine "$1" "$folder" "$shared" \
        "$(command -v kubectl)" </dev/null >"$folder/console" 2>&1 &
    echo $! >"$folder/pid"
    disown
    until_true 60 on "$1" test -S /run/systemd/private && on "$1" systemctl is-system-running --wait && return 0
    tail -20 "$folder/console"
    return 1
}

booted() { # the names of the hosts that have been booted
    local host
    for host in h1 h2 h3 h4 h5; do [ ! -e "$work/$host/pid" ] || echo $host; done
}

init_of() { # init_of HOST: the pid of its process 1
    local nspawn
    nspawn=$(pgrep -P "$(<"$work/$1/pid")" -x systemd-nspawn) && pgrep -P "$nspawn" | head -1
}

is_off() { # is_off HOST
    ! pgrep -P "$(<"$work/$1/pid")"
}

on() { # on HOST [NAME=VALUE…] COMMAND…
    local pid
    pid=$(init_of "$1") || return 1
    shift
    nsenter -t "$pid" -m -u -i -n -p -C -r -w -- env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}

put() { # put HOST FILE PATH: the file's mode is kept
    local mode
    mode=$(stat --dereference --format %a "$2") && on "$1" install -D --mode "$mode" /dev/stdin "$3" <"$2"
}

serve() { # serve COMMAND…: its output is in $work/served.log
    ip netns exec "$switch" "$@" </dev/null >>"$work/served.log" 2>&1 &
    disown
}

crash() { # crash HOST: its peers see their connections reset
    kill -KILL "$(init_of "$1")" && until_true 20 is_off "$1"
}

lose_power() { # lose_power HOST: its peers see nothing, because the link is down before the processes die
    ip -n "$switch" link set "$1" down && crash "$1"
}

destroy() { # destroy HOST: it loses power and its disk, and the next boot is that of a new machine
    local group
    is_off "$1" || lose_power "$1" || return 1
    record_panics "$1"
    [ ! -e "$work/$1/groups" ] || while read -r group; do find "$group" -depth -type d -exec rmdir {} +; done <"$work/$1/groups" 2>/dev/null
    ip -n "$switch" link delete "$1" && ip netns delete "$switch-$1" && rm -rf "${work:?}/$1"
}

install_trireme() { # install_trireme HOST. On some machines even root cannot lower an OOM score.
    on "$1" dpkg --force-unsafe-io --install "${deb:-/shared/trireme.deb}" &&
        on "$1" sed -i '/grpc.v1.cri"\]/a restrict_oom_score_adj = true' /etc/containerd/config.toml &&
        { [ "$1" != h2 ] || on h2 tee -a /etc/containerd/config.toml <<<"$cgroupfs_driver"; } &&
        on "$1" systemctl restart containerd
}
runc='plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc'
cgroupfs_driver="
[$runc]
runtime_type = \"io.containerd.runc.v2\"
[$runc.options]
SystemdCgroup = false"

# join_node HOST COMMAND…: runs a command that makes the host a node. Hosts share this machine's disk: if it is nearly full, the
# kubelet gets a lower eviction threshold.
join_node() {
    on "$@" || return 1
    [ $(($(stat -f -c '100 * %a / %b' "$work"))) -lt 20 ] || return 0
    on "$1" sh -c 'echo "evictionHard: {memory.available: 100Mi, nodefs.available: 1Gi}" >>/var/lib/kubelet/config.yaml &&
        systemctl restart kubelet' &&
        on "$1" kubectl --kubeconfig /etc/kubernetes/kubelet.conf wait --for=condition=DiskPressure=False "node/$1" --timeout=20s
}

remove() { # removes everything that the script has started
    local host pid group
    for host in $(booted); do
        is_off "$host" >/dev/null || { pid=$(init_of "$host"); kill -KILL "$(<"$work/$host/pid")" "$pid"; echo "$pid"; }
    done >"$work/killed" 2>/dev/null
    for pid in $(<"$work/killed"); do until_true 20 test ! -e "/proc/$pid"; done
    for host in $(booted); do
        while read -r group; do find "$group" -depth -type d -exec rmdir {} +; done <"$work/$host/groups"
    done 2>/dev/null
    for host in "${!address[@]}"; do ip netns delete "$switch-$host"; done 2>/dev/null
    { ip netns pids "$switch" | xargs -r kill -KILL; ip netns delete "$switch"; } 2>/dev/null
    rm -rf "$work"
}
