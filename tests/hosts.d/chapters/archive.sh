# Hosts without the Debian package run a pod: one has the archive, and one only the binary of cargo install (TRIREME_INSTALLED).
# Both have a BusyBox that is linked dynamically. The second has the folders of RHEL's family, and the programs of uutils.

. tests/hosts.d/cluster.sh

without_package() { absent "$1" /usr/bin/trireme && { is_guest || fit_containerd "$1"; }; } # without_package HOST

install_archive() { # the unpacked files are deleted, so that nothing can depend on them
    on h1 sh -ec 'cd /root; tar --extract --file /shared/trireme-*.tar.gz; (cd trireme-*; ./install); rm -r trireme-*' &&
        gives /usr/local/bin/trireme on h1 sh -c 'command -v trireme'
}

runs_pod() { # cluster DNS runs from an image that init has made of the binary
    until_true 30 k get serviceaccount default && k run shell --image trireme.local/pause:1 && running shell &&
        until_true 30 prints '^Address: 10\.96\.0\.1$' k exec shell -- nslookup kubernetes.default.svc.cluster.local
}

other_layout() { # containerd searches its default folder, keepalived is as if built from its source, and there is no HAProxy
    on h2 sh -ec 'mv /usr/lib/cni /usr/libexec; mv /usr/bin/busybox /usr/sbin; mv /usr/sbin/keepalived /usr/local/sbin; rm /usr/sbin/haproxy
        sed -i /bin_dir/d /etc/containerd/config.toml; systemctl restart containerd
        rm /etc/os-release; printf "%s\n" ID=rocky "ID_LIKE=\"rhel centos fedora\"" >/etc/os-release'
}

names_its_package() {
    on h2 mv /usr/sbin/conntrack /root && refused "dnf install conntrack-tools" on h2 trireme init && on h2 mv /root/conntrack /usr/sbin
}

with_selinux() { # with_selinux MODE COMMAND…: only the command sees that mode, on h2
    on h2 unshare --mount sh -ec 'mount --rbind /sys/fs/cgroup /mnt; mount -t tmpfs none /sys/fs; mount --mkdir --rbind /mnt /sys/fs/cgroup
        mkdir /sys/fs/selinux; echo "$0" >/sys/fs/selinux/enforce; exec "$@"' "$@"
}

names_selinux() {
    refused "needs keepalived, which SELinux" with_selinux 1 trireme init --endpoint $endpoint && absent h2 /etc/trireme/host.json &&
        prints "warning: SELinux is enforcing" with_selinux 1 trireme init --dry-run &&
        prints_no SELinux eval 'with_selinux 0 trireme init --dry-run --endpoint $endpoint 2>&1'
}

stores_secrets() { # the manual's commands, also over files that exist
    local commands
    commands=$(manual backup 2 sh && manual backup 3 sh) &&
        on h2 sh -ec "PATH=/usr/lib/cargo/bin/coreutils:\$PATH; $commands; chmod 644 /etc/trireme/s3.env; $commands" &&
        gives $'600 54\n600 33' on h2 stat --format '%a %s' /etc/trireme/{s3.env,backup.password}
}

with_packages busybox rust-coreutils
installer=without_package hosts h1 h2

observer=h1
step "deploy/package makes the archive" make_archive
step "h1: it is installed below /usr/local" install_archive
step "h1: trireme init" join_node h1 trireme init
step "h1: a pod runs, and resolves a name" runs_pod
step "h1: the archive replaces the running binary" install_archive
step "h1: trireme upgrade --here" on h1 trireme upgrade --here

observer=h2
step "h2: the binary is copied" put h2 "$TRIREME_INSTALLED" /usr/local/bin/trireme
step "h2: the folders of another distribution" other_layout
step "h2: a missing package has its name there" names_its_package
step "h2: an enforcing SELinux is named" names_selinux
step "h2: trireme init" join_node h2 trireme init --endpoint $endpoint
step "h2: a pod runs, and resolves a name" runs_pod
step "h2: trireme doctor finds nothing" until_true 30 well
step "h2: the bucket's secrets are stored with uutils" stores_secrets
