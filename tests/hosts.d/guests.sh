# Sourced, not run. Hosts as guests with a kernel of their own, cgroup v2, udev, AppArmor, systemd-networkd and systemd-resolved.
# containers.sh has the same functions. TRIREME_KERNEL=stock is Debian's kernel in emulated QEMU, and uml is user-mode Linux.
#
# A guest has two network cards. The second is for `on`: it is in a network namespace of its own, with an SSH server, so the
# programs under test neither see nor disturb it. Unlike in a container, `on` reads all of its standard input.
# shellcheck disable=SC2034,SC2154 # the variables are shared with library.sh

machine_packages=(udev apparmor systemd-resolved e2fsprogs)
[ "$kernel" != stock ] || machine_packages+=(linux-image-amd64)
root_on_disk=.
slowness=${TRIREME_SLOWNESS:-10}
uml="$cache/uml-$(cksum <"$repository/tests/hosts.d/uml.options" | cut -d' ' -f1)"

prepare_machines() {
    [ -e "$work/key" ] || ssh-keygen -q -N '' -t ed25519 -f "$work/key" || return 1
    case $kernel in
        stock) install_packages "$work/packages.log" qemu-system-x86 ;;
        uml) (flock 9 && { [ -d "$uml" ] || build_uml; }) 9>"$uml.lock" ;;
    esac
}

# Debian's own build lacks nftables and WireGuard. The source is that of the backports, because since Linux 6.16 system calls
# need no ptrace, which is slow.
build_uml() (
    install_packages "$work/packages.log" flex bison xz-utils && unpack_linux_source "$work/linux" && cd "$work/linux" &&
        tar --extract --strip-components 1 --file usr/src/linux-source-*.tar.xz &&
        grep -v '^#' "$repository/tests/hosts.d/uml.options" | xargs printf 'CONFIG_%s=y\n' >wanted &&
        make --silent ARCH=um KCONFIG_ALLCONFIG=wanted allnoconfig || exit 1
    ! grep -vxFf .config wanted || { echo "this version of Linux does not take the options above: change uml.options"; exit 1; }
    make --silent ARCH=um --jobs "$(nproc)" linux modules && make --silent ARCH=um INSTALL_MOD_PATH="$uml.new" modules_install &&
        cp linux "$uml.new" && mv "$uml.new" "$uml" && rm -rf "$work/linux"
)

journal_folder() { echo var/log/journal; }

make_disk() { # make_disk HOST
    privately fill_disk "$work/$1"
}

fill_disk() { # fill_disk FOLDER
    local mount="shared /shared 9p ro,trans=virtio,msize=512000"
    mount --mkdir -t overlay overlay -o "lowerdir=$(<"$1/layers")" "$1/root" && format "$1/disk" && mount_host_disk "$1" &&
        cp -a "$1/root/." "$1/mounted" && cd "$1/mounted" || return 1
    if [ "$kernel" = uml ]; then
        mount="none /shared hostfs ro"
        cp -a "$uml/lib/modules" usr/lib || return 1
    fi
    echo "$mount" >etc/fstab && cp "$work/kubectl" usr/bin && install -D "$work/key.pub" etc/control/key &&
        { declare -f start_control; echo start_control; } >etc/control/script && control_unit >etc/systemd/system/control.service &&
        ln -sf ../run/systemd/resolve/stub-resolv.conf etc/resolv.conf && systemctl --root . enable control systemd-networkd
}

control_unit() {
    cat <<'END'
[Unit]
DefaultDependencies=no
After=systemd-udev-trigger.service
Before=systemd-networkd.service NetworkManager.service
[Service]
Type=forking
ExecStart=/bin/bash -e /etc/control/script
TimeoutStartSec=infinity
TasksMax=infinity
OOMPolicy=continue
[Install]
WantedBy=sysinit.target
END
}

# Runs in the guest at each boot. A chapter can override the file for eth0 with one in /etc/systemd/network.
start_control() {
    local cards=eth
    [ ! -e /sys/class/net/vec0 ] || { cards=vec && ip link set vec0 name eth0; }
    until [ -e /sys/class/net/${cards}1 ]; do sleep 0.2; done
    mkdir -p /run/systemd/network /run/sshd
    printf '[Match]\nName=eth0\n[Network]\nAddress=%s/24\n' "$(grep -oP 'test\.address=\K\S+' /proc/cmdline)" \
        >/run/systemd/network/90-eth0.network
    touch /run/control
    unshare --net=/run/control true
    ip link set ${cards}1 netns /run/control
    nsenter --net=/run/control sh -ec "ip address add 100.64.0.2/30 dev ${cards}1; ip link set ${cards}1 up
        /usr/sbin/sshd -f /dev/null -o AuthorizedKeysFile=/etc/control/key -o PidFile=none -o MaxSessions=100"
}

run_machine() { # run_machine HOST ADDRESS: becomes the guest, whose first card is bridged to the host's cable
    local options=(rw "test.address=$2" net.ifnames=0 loglevel=4) memory=${guest_memory:-3072}M
    until_true 30 is_detached "$work/$1/disk" && ip -n "$switch-$1" -batch - <<<'link add br0 type bridge mcast_snooping 0
        link set br0 addrgenmode none
        tuntap add tap0 mode tap
        tuntap add tap1 mode tap
        address add 100.64.0.1/30 dev tap1
        link set eth0 master br0
        link set tap0 master br0 up
        link set tap1 up
        link set br0 up' || exit 1
    "run_$kernel" "$1" "02:92:00:00:00:0${1#h}" "$memory" "${options[@]}"
}

run_stock() { # run_stock HOST MAC MEMORY KERNEL-OPTION…
    local boot
    boot=$(cut -d: -f1 "$work/$1/layers")/boot
    exec nsenter --net="/run/netns/$switch-$1" qemu-system-x86_64 -accel tcg -cpu Nehalem -smp 2 -m "$3" -nodefaults -display none \
        -serial stdio -kernel "$boot"/vmlinuz-* -initrd "$boot"/initrd.img-* \
        -append "root=/dev/vda console=ttyS0 mitigations=off ${*:4} ${kernel_options:-}" \
        -drive "file=$work/$1/disk,format=raw,if=virtio,cache=unsafe,discard=unmap" -device virtio-rng \
        -virtfs "local,path=$shared,mount_tag=shared,security_model=none,readonly=on" \
        -nic "tap,ifname=tap0,script=no,downscript=no,model=virtio,mac=$2" -nic tap,ifname=tap1,script=no,downscript=no,model=virtio
}

# A guest stays on one core, because each of its system calls wakes another process. Writes to mounted devices are allowed
# as in Debian's kernel, because mount(8) keeps a new loop device open.
run_uml() { # run_uml HOST MAC MEMORY KERNEL-OPTION…
    local more
    read -ra more <<<"${kernel_options:-}"
    # At a reboot, the kernel executes its own name. In the same process it would find its tap devices busy.
    install /dev/stdin "$work/$1/reboot" <<<$'#!/bin/sh\nexit 133' || exit 1
    exec nsenter --net="/run/netns/$switch-$1" taskset --cpu-list $((${1#h} % $(nproc))) \
        bash -c 'exec -a "$0" "$@"' "$work/$1/reboot" "$uml/linux" "mem=$3" seccomp=on \
        "uml_dir=$work/$1" "hostfs=$shared" con=null con0=null,fd:1 "ubd0=$work/$1/disk" root=/dev/ubda rootflags=nobarrier \
        "vec0:transport=tap,ifname=tap0,mac=$2" vec1:transport=tap,ifname=tap1 bdev_allow_write_mounted=1 "${@:4}" "${more[@]}"
}

over_ssh() { # over_ssh HOST ARGUMENT…
    nsenter --net="/run/netns/$switch-$1" ssh -F none -i "$work/key" -o BatchMode=yes -o LogLevel=error -o StrictHostKeyChecking=no \
        -o UserKnownHostsFile=/dev/null -o ControlMaster=auto -o ControlPersist=yes -o "ControlPath=$work/$1/ssh" \
        -o ConnectTimeout=30 -o ServerAliveInterval=5 -o ServerAliveCountMax=60 root@100.64.0.2 "${@:2}"
}

after_machine() { over_ssh "$1" -O exit; } # after_machine HOST

enter() { # enter HOST COMMAND…
    local command=("${@:2}")
    ! is_off "$1" && over_ssh "$1" "cd / && exec nsenter --target 1 --net ${command[*]@Q}"
}

cut_power() { # cut_power HOST
    local machine
    machine=$(pgrep -P "$(<"$work/$1/pid")") && pkill -KILL --session "$machine"
}

install_package() { # install_package HOST FILE
    on "$1" apt-get install --yes "$2" </dev/null && synced "$1"
}
