# Unfit kernels and disks are refused and named; defaults are raised; commands outlast a power cut; a forced reset finishes.

. tests/hosts.d/cluster.sh

observer=h1

# Each script makes a lack that only one command sees, in a mount namespace of its own.
declare -A lacks=(
    [controller]='mount -t tmpfs none /sys/fs/cgroup; echo cpu io pids >/sys/fs/cgroup/cgroup.controllers'
    [modules]='mount -t tmpfs none /lib/modules'
    [module]='mount -t tmpfs none /lib/modules; mount --bind /dev/null /proc/filesystems'
    [table]='mount --bind /bin/false /usr/sbin/nft'
    [parser]='mount -t tmpfs none /sys
        mkdir -p /sys/module/apparmor/parameters /sys/kernel/security/apparmor; echo Y >/sys/module/apparmor/parameters/enabled
        if [ -e /sbin/apparmor_parser ]; then mount --bind /dev/null /sbin/apparmor_parser; fi'
    [writing]='mount --rbind /var /var; mount -o remount,bind,ro /var'
    [space]='mount -t tmpfs -o size=1m none /var/log'
    [var]='mount -t tmpfs -o size=1m none /var'
)

without() { # without LACK HOST COMMAND…
    on "$2" unshare --mount sh -ec "${lacks[$1]}"'; exec "$@"' without "${@:3}"
}

state() { # state HOST: a digest of what a setup would change
    on "$1" bash -eo pipefail -c '{ find /etc /opt -printf "%p %T@\n"; ls /var/lib; nft list ruleset; ls /sys/class/net
        sysctl net.ipv4.ip_forward; } | sort | sha256sum'
}

says() { # says CAUSE REMEDY COMMAND…: the command fails, and prints both
    refused "$1" "${@:3}" && grep -F "$2" "$work/refused"
}

is_named() { # is_named LACK CAUSE REMEDY: init and join refuse h2 and leave it as it was, and doctor says the same of h1
    local before
    before=$(state h2) && says "$2" "$3" without "$1" h2 trireme init && says "$2" "$3" without "$1" h2 "${join[@]}" &&
        gives "$before" state h2 && says "$2" "$3" without "$1" h1 trireme doctor
}

settings=(fs/inotify/max_user_instances=128 fs/inotify/max_user_watches=2000000 kernel/panic=0 kernel/panic_on_oops=0 vm/overcommit_memory=0)

set_sysctls() { # a container must not change the machine's sysctls, so it sees files in their place
    if is_guest; then
        on h1 sysctl "${settings[@]}"
    else
        on h1 sh -ec 'for one; do file=$(mktemp -p /run); echo "${one#*=}" >"$file"; mount --bind "$file" "/proc/sys/${one%=*}"; done' \
            sh "${settings[@]}"
    fi
}

sysctls() { on h1 sh -c 'cd /proc/sys && grep -h . "$@"' sh "${settings[@]%=*}" | xargs; }

limits_files() { # containers cannot get more than systemd has
    local most
    most=$(on h1 awk '/open files/ { print $5 }' /proc/1/limits) &&
        gives 1048576 on h1 systemctl show --value --property LimitNOFILE containerd &&
        gives $((most < 1048576 ? most : 1048576)) k exec shell -- sh -c 'ulimit -Hn'
}

starts() { # starts POD HOST IMAGE
    k run "$1" --image "$3" --overrides "{\"spec\": {\"nodeName\": \"$2\", \"terminationGracePeriodSeconds\": 1}}" && running "$1"
}

then_cut() { # then_cut HOST COMMAND…: the power is cut as soon as the command has succeeded
    on "$@" && lose_power "$1" && boot "$1"
}

comes_back() { # comes_back DAMAGE TEST: three times in a row, each sooner than the next resync after 10 s
    on h1 bash -ec "for _ in 1 2 3; do $1; timeout 4 sh -c 'until $2; do sleep 0.05; done'; done"
}

outlives_proxy() { # another program has kube-proxy's port, and then gives it up
    on h1 sh -ec 'systemctl stop trireme; systemd-run --unit squatter --service-type forking busybox httpd -p 10256 -h /mnt
        systemctl start trireme' &&
        until_true 60 refused "kube-proxy does not start: cannot listen" on h1 trireme doctor && until_true 60 writes h1 &&
        on h1 sh -c 'nft flush ruleset && systemctl stop squatter' && until_true 20 on h1 nft list table ip kube-proxy &&
        until_true 20 absent h1 /run/trireme-proxy-failure && gives 0 on h1 systemctl show --value --property NRestarts trireme
}

outlives_kubelet() {
    local pid
    pid=$(on h1 systemctl show --value --property MainPID trireme) && on h1 systemctl kill --signal KILL kubelet && writes h1 &&
        renews h1 && gives "$pid" on h1 systemctl show --value --property MainPID trireme
}

two_layers() { # h2 gets the archive of an image whose program is in a compressed layer below another
    local folder="$work/app" ids
    mkdir -p "$folder"/{0/bin,1} && cp /bin/busybox "$folder/0/bin/sleep" && echo text >"$folder/1/page" &&
        tar -C "$folder/0" -cf "$folder/0.tar" . && tar -C "$folder/1" -cf "$folder/1.tar" . &&
        ids=$(sha256sum "$folder"/?.tar | sed -E 's/(\w+) .*/"sha256:\1"/' | paste -sd,) && gzip "$folder/0.tar" || return 1
    echo "{\"architecture\": \"$(dpkg --print-architecture)\", \"os\": \"linux\", \"config\": {\"Cmd\": [\"/bin/sleep\", \"999\"]},
        \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [$ids]}}" >"$folder/config.json"
    echo '[{"Config": "config.json", "RepoTags": ["app:1"], "Layers": ["0.tar.gz", "1.tar"]}]' >"$folder/manifest.json"
    tar -C "$folder" -cf "$work/app.tar" manifest.json config.json 0.tar.gz 1.tar && put h2 "$work/app.tar" /root/app.tar
}

unpacked() { # unpacked NAME ACTION…: runs find's action for the files of this name in h2's layers
    on h2 find /var/lib/containerd/io.containerd.snapshotter.v1.overlayfs -type f -name "$@"
}

import_repairs() { # the files are as a power cut leaves them without the journal, and a pod has failed with them
    unpacked sleep -exec truncate --size 0 {} + && unpacked page -exec truncate --size 0 {} + &&
        k run ruined --image app:1 --overrides '{"spec": {"nodeName": "h2"}}' &&
        until_true 60 prints "exec format error" k logs ruined &&
        on h2 trireme image import /var/lib/trireme-images/app.tar && gives text unpacked page -exec cat {} + && running ruined
}

limit_file=/etc/systemd/system/containerd.service.d/00-trireme.conf
drop_ins=("$limit_file" /etc/systemd/network/00-trireme.network)

upgrade_repairs() { # h2 lacks the newer settings, and its operator wants more open files
    on h2 rm "${drop_ins[@]}" && unpacked passwd -exec truncate --size 0 {} + && on h2 sync &&
        then_cut h2 trireme upgrade --here && on h2 ls "${drop_ins[@]}" && prints_only '^[1-9]' unpacked passwd -printf '%s\n' &&
        on h2 tee "${limit_file%/*}/override.conf" <<<$'[Service]\nLimitNOFILE=2000000' && on h2 systemctl daemon-reload &&
        gives 2000000 on h2 systemctl show --value --property LimitNOFILE containerd
}

is_clean() { # is_clean HOST
    absent "$1" "${drop_ins[@]}" '/etc/trireme/*.json' '/etc/kubernetes/*.conf' /var/lib/kubelet/pki /var/lib/trireme/store \
        /etc/systemd/system/{,multi-user.target.wants/}{kubelet,trireme}.service '/etc/systemd/logind.conf.d/*kubelet.conf' &&
        inactive "$1" kubelet trireme
}

reset_past_failures() { # nft fails, and a disk is mounted in a folder of Trireme
    local disk=/var/lib/kubelet/pki/disk
    until_true 60 on h2 nft list table ip kube-proxy && on h2 sh -ec "mkdir $disk; mount -t tmpfs disk $disk; touch $disk/theirs" &&
        without table h2 trireme reset --force | tee "$work/output" && grep -e "^- .*kube-proxy --cleanup failed" "$work/output" &&
        grep -e "^- .*$disk is a mount point" "$work/output" && absent h2 /etc/trireme/host.json /var/lib/kubelet/pods &&
        on h2 ls $disk/theirs && on h2 umount $disk
}

reset_read_only() {
    says "is not reset" "the store, the keys and the other files stay" without writing h1 trireme reset --force &&
        inactive h1 trireme kubelet && on h1 ls /var/lib/trireme/store/member /etc/kubernetes/pki/ca.key
}

hosts h1 h2
step "h1: trireme init, and a power cut" then_cut h1 trireme init --endpoint $endpoint --pod-tunnel none
step "doctor finds nothing, and notes the single master" until_true 120 prints "has one master" well
read -ra join < <(on h1 trireme token create)

step "no memory controller" is_named controller "controller memory is missing" cgroup_enable=memory
step "no module" is_named module "lacks the module overlay" "install its modules"
step "a kernel that has everything needs no files of modules" until_true 30 without modules h1 trireme doctor
step "no nftables" is_named table "lacks nftables for IPv4" "standard kernel"
step "no apparmor_parser" is_named parser "apparmor_parser is missing" "apt-get install apparmor"
step "a read-only /var" is_named writing "is read-only" "mount it read-write"
step "a full /var/log" is_named space "the disk of /var/log is full" "enlarge the disk"
step "a full /var" says "are free in /var/lib" "Enlarge the disk" without var h2 trireme init

step "h1 has the kernel's defaults, and more watches" set_sysctls
step "the store and the API outlive the kubelet" outlives_kubelet
step "its start has raised the defaults, and lowered nothing" until_true 20 gives "8192 2000000 10 1 1" sysctls
step "a pod" starts shell h1 trireme.local/pause:1
step "its open files are limited" limits_files
step "the store and the API outlive kube-proxy" outlives_proxy

step "h2: trireme join, and a power cut" then_cut h2 "${join[@]}"
step "an image archive" two_layers
step "h2: trireme image import, and a power cut" then_cut h2 trireme image import /root/app.tar
step "the image is whole" gives text unpacked page -exec cat {} +
step "a second import repairs a ruined image" import_repairs
step "an upgrade repairs its images, and adds the drop-ins" upgrade_repairs

step "deleted routes come back" comes_back "ip route flush proto 213" "ip route show proto 213 | grep via"
step "a flushed ruleset comes back" comes_back "nft flush ruleset" "nft list tables | grep kube-proxy"
step "a deleted virtual IP comes back" comes_back "ip address flush to $endpoint" "ip address show to $endpoint | grep inet"

step "h2: a forced reset passes over failures, and lists them" reset_past_failures
step "h2: a second reset, and a power cut" then_cut h2 trireme reset
step "h2 is clean" is_clean h2
step "h1: a forced reset with a read-only /var keeps the store" reset_read_only
step "h1: a second reset sets it aside" prints "set aside in" then_cut h1 trireme reset
step "h1 is clean" is_clean h1
