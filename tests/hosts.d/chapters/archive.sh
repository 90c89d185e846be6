# Hosts without the Debian package run a pod: one has the archive, and one only the binary of cargo install (TRIREME_INSTALLED).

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
step "h2: trireme init" join_node h2 trireme init
step "h2: a pod runs, and resolves a name" runs_pod
