# Sourced, not run. Whole Debian hosts on this machine: each has its own systemd, disk and address, on an isolated network.
# They are removed when the script exits. A complete script, to run as root:
#
#     . tests/hosts.d/library.sh                  # TRIREME_BIN names the binary; the default is target/release/trireme
#     with_packages docker.io                     # optional: more Debian packages for the hosts that follow
#     export loop_devices=1                       # optional: those hosts can mount the images of local volumes
#     hosts h1 h2                                 # boots them and installs Trireme's package
#     step "init" on h1 trireme init
#     step "join" join_node h2 $(on h1 trireme token create)
#
# Hosts are h1 to h6, at ${address[h1]} = 10.92.0.1 and so on; $endpoint is an unused address. As a container, h2 keeps the
# cgroupfs driver. Each has kubectl, and after init or join the image trireme.local/pause:1, which is BusyBox.
#
#     on HOST [NAME=VALUE…] COMMAND…    runs a command as root; standard input and output are passed through
#     put HOST FILE PATH                copies a file to a host. All hosts also see the folder $shared as /shared, read-only
#     serve COMMAND…                    starts a program of this machine in the background; hosts reach it at $gateway
#     step TITLE COMMAND…               prints the command's time; if it fails, saves the journals in target/hosts and exits
#     until_true SECONDS COMMAND…       repeats a command until it succeeds
#     refused TEXT COMMAND…             succeeds if the command fails and prints TEXT
#     lose_power HOST, crash HOST       kill a host, with and without unplugging its cable first. It loses all that it has not synced
#     synced HOST                       writes the host's cache to its disk
#     boot HOST                         starts it again, with no route, rule or link of the last boot
#     in_files_of HOST COMMAND…         runs a command of this machine in the files of a host that is off
#
# A panic in the output of a step, or in the journal or the DNS pods of any host, fails the script when it exits.
# Hosts are containers (containers.sh). With TRIREME_KERNEL=uml or stock they are guests (guests.sh), and `is_guest` succeeds.
# TRIREME_SLOWNESS multiplies the times of until_true: 10 for guests.
# TRIREME_DEBIAN=trixie selects Debian 13 on a Debian 12. LINGER=SECONDS keeps the hosts that long after a failed step.
# Debian's files (500 MB) are cached in ~/.cache/trireme, the package in target/hosts until the binary changes.
set -uo pipefail
[ "$(id -u)" = 0 ] || { echo "whole hosts need root: systemd-nspawn, namespaces" >&2; exit 1; }
repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# shellcheck source=deploy/packages
. "$repository/deploy/packages"
# shellcheck source=deploy/programs
. "$repository/deploy/programs"

bin=$(realpath -m "${TRIREME_BIN:-${CARGO_TARGET_DIR:-$repository/target}/release/trireme}")
output="$repository/target/hosts"
package="$output/trireme.deb"
# A binary that is built on Debian 13 needs its C library.
suite="${TRIREME_DEBIAN:-$(grep -qsx VERSION_CODENAME=trixie /etc/os-release && echo trixie || echo bookworm)}"
kernel="${TRIREME_KERNEL:-}"
cache="${TRIREME_CACHE:-$HOME/.cache/trireme}"
debian="$cache/debian-$suite"
layers=""
case $kernel in
    "") . "$repository/tests/hosts.d/containers.sh" ;;
    uml | stock) . "$repository/tests/hosts.d/guests.sh" ;;
    *) echo "TRIREME_KERNEL is $kernel, but must be uml, stock or empty" >&2; exit 1 ;;
esac
work=$(mktemp -d /var/tmp/trireme-hosts.XXXXXX)
shared="$work/shared"
switch=${work##*/} # unique, because a killed run leaves its network namespaces behind
endpoint=10.92.0.100
gateway=10.92.0.254
declare -A address=([h1]=10.92.0.1 [h2]=10.92.0.2 [h3]=10.92.0.3 [h4]=10.92.0.4 [h5]=10.92.0.5 [h6]=10.92.0.6)
mkdir -p "$shared" "$output" "$cache"
trap finish EXIT

# Steps

step() { # [target=SECONDS] step TITLE COMMAND…
    local title="$1" start=$EPOCHREALTIME
    shift
    : >"$work/notes"
    if ! "$@" >"$work/step.log" 2>&1; then
        printf 'FAILED  %s\n' "$title"
        tail -40 "$work/step.log"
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

read_journal() { # read_journal HOST FORMAT, of a host that is off
    in_files_of "$1" journalctl --directory "$(journal_folder "$1")" --merge --output "$2"
}

save_journals() {
    local host
    for host in $(booted); do
        { read_journal "$host" short-precise; ! is_guest || cat "$work/$host/console"; } >"$output/$host.journal" 2>&1
        echo "        journal of $host: $output/$host.journal"
    done
}

panics_in() { # panics_in NAME: records the panics in standard input
    name=$1 awk '/ panicked at / { print "        " ENVIRON["name"] ": " $0 }' >>"$work/panics"
}

record_panics() { # record_panics HOST, which is off
    { read_journal "$1" cat; in_files_of "$1" sh -c 'cat var/log/pods/kube-system_kube-dns-*/*/*.log'; } 2>/dev/null | panics_in "$1"
}

finish() {
    local status=$? hosts
    mapfile -t hosts < <(booted)
    each retire "${hosts[@]}" || status=1
    if [ -s "$work/panics" ]; then
        echo "FAILED  no program has panicked"
        sort -u "$work/panics" | head -40
        status=1
    fi
    [ $status = 0 ] || save_journals
    remove
    exit $status
}

until_true() { # until_true SECONDS COMMAND…
    local end=$((SECONDS + $1 * slowness))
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
    local kubectl
    install_packages "$work/packages.log" debootstrap binutils bc curl procps iproute2 util-linux e2fsprogs openssh-client &&
        (flock 9 && debian_files) 9>"$debian.lock" && kubectl=$(supported_kubectl) && ln -sf "$kubectl" "$work/kubectl" && prepare_machines
}

debian_files() { # builds the root file system of a minimal Debian server
    # HAProxy is for the package of 1.0.0, and for an operator's own load balancer.
    local packages=("${HOST_PACKAGES[@]}" "${BACKUP_PACKAGES[@]}" openssh-client openssh-server wireguard-go haproxy) scratch="$debian.new" mirror
    [ "$(cat "$debian/packages" 2>/dev/null)" = "${packages[*]}" ] && return 0
    rm -rf "$debian" "$debian"+* "$scratch"
    mirror=$(debian_mirror) || return 1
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
        : >"$root/etc/machine-id" && install --mode 644 /dev/null "$root/etc/resolv.conf"
}

with_packages() { # with_packages [PACKAGE…]: hosts that are created from now on also have these, from a cached overlay
    local layer
    set -- "${machine_packages[@]}" "$@"
    layer="$debian$(printf '+%s' "$@")" layers="$debian"
    [ $# -gt 0 ] || return 0
    step "Debian's files, with $*" make_layer "$layer" "$@"
    layers="$layer:$debian"
}

make_layer() { # make_layer FOLDER PACKAGE…
    prepare && (
        flock 9 && [ ! -d "$1" ] || exit 0
        rm -rf "$1.new" && privately fill_layer "$1.new" "${@:2}" && mv "$1.new/upper" "$1" && rm -rf "$1.new"
    ) 9>"$1.lock"
}

fill_layer() { # fill_layer FOLDER PACKAGE…
    mkdir -p "$1"/{upper,work,root} && mount -t overlay overlay -o "lowerdir=$debian,upperdir=$1/upper,workdir=$1/work" "$1/root" &&
        mount -t proc -o ro proc "$1/root/proc" && install_below "$1/root" "${@:2}"
}

# privately FUNCTION ARGUMENT…: calls it in a session and a mount namespace of its own, so that its mounts end with it.
privately() {
    setsid unshare --mount --propagation private bash -c '. /dev/fd/8 && exec 8<&- && "$@"' "$1" "$@" \
        8<<<"$(echo "$functions"; declare -p work shared switch debian slowness kernel uml loop_devices kernel_options guest_memory 2>/dev/null; echo :)"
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

make_archive() { # puts the archive for other distributions into $shared
    TRIREME_BIN="$bin" DPKG_DEB_COMPRESSOR_TYPE=none TRIREME_PACKAGE_DIR="$work/package" "$repository/deploy/package" &&
        mv "$work"/package/*.tar.gz "$shared"
}

# Disks

format() { mkfs.ext4 -q -m 0 -J size=64 "$1" 32G; } # format FILE, which is sparse

# The disk needs no barriers, because this machine's cache of its file outlasts the host's power.
mount_host_disk() { # mount_host_disk FOLDER
    until_true 30 is_detached "$1/disk" && mount --mkdir -o loop,nobarrier,discard "$1/disk" "$1/mounted"
}

# The kernel ends the mounts of a namespace in the background.
is_detached() { [ -z "$(losetup --associated "$1")" ]; } # is_detached FILE

in_files_of() { # in_files_of HOST COMMAND…
    is_off "$1" && privately in_folder_of_disk "$work/$1" $root_on_disk "${@:2}"
}

in_folder_of_disk() { mount_host_disk "$1" && cd "$1/mounted/$2" && "${@:3}"; }

synced() { on "$1" sync --file-system /var </dev/null; } # synced HOST

copy_disk() { # copy_disk ORIGINAL HOST: a snapshot of a running host's disk
    mkdir "$work/$2" && on "$1" fsfreeze --freeze /var && cp "$work/$1"/{disk,layers} "$work/$2" && on "$1" fsfreeze --unfreeze /var
}

name_host() { # name_host HOST, with in_files_of. systemd would use the ID of D-Bus, which is the same on all hosts.
    echo "$1" >etc/hostname && echo "127.0.1.1 $1" >>etc/hosts && rm -f var/lib/dbus/machine-id
}

# Hosts

is_guest() { [ -n "$kernel" ]; }

hosts() { # [deb=/shared/FILE.deb | installer=FUNCTION] hosts HOST…
    [ -n "$layers" ] || with_packages
    step "Debian's files and the package" eval 'prepare && make_package'
    step "boot $*" eval "network && each boot $*"
    step "install $*" each "${installer:-install_trireme}" "$@"
}

network() { # creates the switch that connects the hosts
    [ ! -e "/run/netns/$switch" ] || return 0
    ip netns add "$switch" && ip -n "$switch" link set lo up && ip -n "$switch" link add br0 type bridge &&
        ip -n "$switch" link set br0 up && ip -n "$switch" address add $gateway/24 dev br0
}

plug_in() { # plug_in NAME: connects the card eth0 in the network namespace $switch-NAME to the switch
    local own="$switch-$1"
    [ -e "/run/netns/$own" ] || {
        ip netns add "$own" && ip -n "$own" link set lo up && ip -n "$own" link add eth0 type veth peer name "$1" netns "$switch" &&
            ip -n "$own" address add "${address[$1]}/24" dev eth0 && ip -n "$own" link set eth0 up
    } && ip -n "$switch" link set "$1" master br0 up
}

renew_namespace() { # renew_namespace HOST: only its card moves to the new one
    local own="$switch-$1"
    ip -n "$own" link set eth0 down && ip -n "$own" link set eth0 netns "$switch" name "$1-card" && ip netns delete "$own" &&
        ip netns add "$own" && ip -n "$switch" link set "$1-card" netns "$own" name eth0 && ip -n "$own" link set lo up
}

# Runs for as long as the host has power. A machine that ends with 133 asks for a reboot, as systemd-nspawn does.
power() { # power HOST
    local status=133
    trap : TERM HUP # The script needs this process to find the host and switch it off.
    while [ $status = 133 ] && renew_namespace "$1" && ip -n "$switch-$1" link set eth0 up; do
        privately run_machine "$1" "${address[$1]}"
        status=$?
        after_machine "$1"
    done
    rm "$work/$1/on"
}

boot() { # boot HOST, and wait until systemd has started all units
    local folder="$work/$1"
    is_off "$1" && mkdir -p "$folder" && plug_in "$1" || return 1
    [ -e "$folder/disk" ] || { echo "$layers" >"$folder/layers" && make_disk "$1" && in_files_of "$1" name_host "$1"; } || return 1
    touch "$folder/on"
    power "$1" </dev/null >>"$folder/console" 2>&1 &
    echo $! >"$folder/pid"
    disown
    until_true 60 has_systemd "$1" && on "$1" systemctl is-system-running --wait </dev/null && return 0
    tail -20 "$folder/console"
    on "$1" systemctl --failed </dev/null
    return 1
}

reboot_host() { # reboot_host HOST, and wait until systemd has started all units again
    on "$1" touch /run/last-boot && on "$1" systemctl reboot --no-block && until_true 150 has_rebooted "$1" &&
        on "$1" systemctl is-system-running --wait
}

has_rebooted() { on "$1" test ! -e /run/last-boot -a -S /run/systemd/private; } # has_rebooted HOST

has_systemd() { is_off "$1" || on "$1" test -S /run/systemd/private </dev/null; } # has_systemd HOST, or will never have it

booted() { # the names of the hosts that have been booted
    local host
    for host in h{1..6}; do [ ! -e "$work/$host/pid" ] || echo "$host"; done
}

is_off() { [ ! -e "$work/$1/on" ]; } # is_off HOST

on() { # on HOST [NAME=VALUE…] COMMAND…
    enter "$1" env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "${@:2}"
}

put() { # put HOST FILE PATH: the file's mode is kept
    local mode
    mode=$(stat --dereference --format %a "$2") && on "$1" install -D --mode "$mode" /dev/stdin "$3" <"$2" && on "$1" sync "$3" </dev/null
}

serve() { # serve COMMAND…: its output is in $work/served.log
    ip netns exec "$switch" "$@" </dev/null >>"$work/served.log" 2>&1 &
    disown
}

crash() { # crash HOST: the peers of a container see their connections reset
    cut_power "$1" && until_true 20 is_off "$1"
}

lose_power() { # lose_power HOST: its peers see nothing, because the link is down before the processes die
    ip -n "$switch" link set "$1" down && crash "$1"
}

switch_off() { is_off "$1" || crash "$1"; } # switch_off HOST

retire() { # retire HOST: it is switched off for good, with its logs on its disk
    on "$1" timeout $((5 * slowness)) sh -c 'journalctl --sync; sync /var/log/pods/kube-system_kube-dns-*/*/*.log' </dev/null >/dev/null 2>&1
    until_true 20 switch_off "$1" || return 1
    record_panics "$1"
    return 0
}

destroy() { # destroy HOST: it loses power and its disk, and the next boot is that of a new machine
    ip -n "$switch" link set "$1" down && retire "$1" && ip -n "$switch" link delete "$1" && ip netns delete "$switch-$1" &&
        rm -rf "${work:?}/$1"
}

install_trireme() { install_package "$1" "${deb:-/shared/trireme.deb}"; } # install_trireme HOST

join_node() { on "$@"; } # join_node HOST COMMAND…: runs a command that makes the host a node

remove() { # removes the networks, the servers and the files
    local host
    for host in "${!address[@]}"; do ip netns delete "$switch-$host"; done 2>/dev/null
    { ip netns pids "$switch" | xargs -r kill -KILL; ip netns delete "$switch"; } 2>/dev/null
    rm -rf "$work"
}

# For `privately`. The functions of chapters are left out, because Bash 5.2 prints some here-documents with a syntax error.
functions=$(declare -f)
