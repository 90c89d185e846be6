# The cluster goes to another version of this build and back while the API is polled; wrong packages are refused.

. tests/hosts.d/cluster.sh

other_packages() {
    lower_package && rm -r "$work/files/usr" && relabelled other 's/^Package: .*/Package: other/' &&
        relabelled old 's/^Version: .*/Version: 0.2.0+1/' && relabelled far 's/^Kubernetes-API: .*/Kubernetes-API: v1.99.0/'
}

halted() { # h2's kubelet fails to restart: the upgrade stops there, and h3 keeps its process
    local folder=/run/systemd/system/kubelet.service.d before
    before=$(on h3 systemctl show --property MainPID kubelet) &&
        on h2 sh -c "mkdir -p $folder && printf '[Service]\nExecStart=\nExecStart=/bin/false\n' >$folder/dead.conf && systemctl daemon-reload" &&
        refused "The hosts after this step are as they were" on h1 trireme upgrade --ssh "$ssh" /shared/trireme.deb &&
        grep -F "error: h2: " "$work/refused" && [ "$(on h3 systemctl show --property MainPID kubelet)" = "$before" ] &&
        on h2 sh -c "rm -r $folder && systemctl daemon-reload && systemctl restart kubelet" && renews h2 && until_true 60 well
}

old_host() { # h3's program says that it is of 0.2.0
    local advice="h3 runs release 0.2.0, and nothing was changed: first upgrade all hosts to 1.0.0"
    on h3 install /dev/stdin /usr/local/bin/trireme <<<$'#!/bin/sh\necho trireme v1.37.0+trireme.0.2.0.abc' &&
        refused "$advice" on h1 trireme upgrade --ssh "$ssh" /shared/lower.deb && refused "$advice" on h3 dpkg --install /shared/lower.deb &&
        refused "$advice" on h3 /usr/bin/trireme upgrade --here && on h3 rm /usr/local/bin/trireme &&
        prints_no '~lower' on h1 dpkg-query --show trireme && prints_no '~lower' on h3 dpkg-query --show trireme
}

in_batches() { # in_batches NAME: the first worker restarts alone, and no host keeps the package
    upgraded "$1" | tee "$work/upgraded" && grep -E '^ok +h2 runs' "$work/upgraded" && grep -E '^ok +each of h3, h6 runs' "$work/upgraded" &&
        absent h3 /var/cache/trireme-upgrade.deb
}

five_hosts
hosts h6
step "h6: trireme join" join_node h6 $join
step "h1 reaches root on the others" keys
step "other packages" other_packages
step "another program's package is refused" refused "give a package of trireme" on h1 trireme upgrade /shared/other.deb
step "a version too far away is refused" refused "too far from" on h1 trireme upgrade /shared/far.deb
step "a downgrade below 1.0.0 is refused" refused "go back below 1.0.0" on h1 trireme upgrade /shared/old.deb
step "a host of 0.2.0 is refused, also by the package itself" old_host
step "an upgrade ends at a worker whose kubelet is dead" halted
step "back to a lower version, every request is answered" polled upgraded lower
on h4 chmod 755 /etc/kubernetes/pki /etc/kubernetes/pki/etcd
step "trireme upgrade, with workers in batches, every request is answered" polled in_batches trireme
step "the masters' keys lie in folders of mode 0700" eval 'private h1 && private h4 && private h5'
step "trireme status shows this build on all hosts" until_true 30 eval \
    '[ "$(on h1 trireme status -o json | grep -cF "$("$bin" --version | cut -d" " -f2)")" = 6 ]'
