# The cluster goes to another version of this build and back while the API is polled; wrong packages are refused.

. tests/hosts.d/cluster.sh

other_packages() {
    lower_package && rm -r "$work/files/usr" && relabelled other 's/^Package: .*/Package: other/' &&
        relabelled far 's/^Kubernetes-API: .*/Kubernetes-API: v1.99.0/'
}

halted() { # h2's kubelet fails to restart: the upgrade stops there, and h3 keeps its process
    local folder=/run/systemd/system/kubelet.service.d before
    before=$(on h3 systemctl show --property MainPID kubelet) &&
        on h2 sh -c "mkdir -p $folder && printf '[Service]\nExecStart=\nExecStart=/bin/false\n' >$folder/dead.conf && systemctl daemon-reload" &&
        refused "The hosts after it are as they were" on h1 trireme upgrade --ssh "$ssh" /shared/trireme.deb &&
        grep -F "error: h2: " "$work/refused" && [ "$(on h3 systemctl show --property MainPID kubelet)" = "$before" ] &&
        on h2 sh -c "rm -r $folder && systemctl daemon-reload && systemctl restart kubelet" && renews h2 && until_true 60 well
}

five_hosts
step "h1 reaches root on the others" keys
step "other packages" other_packages
step "another program's package is refused" refused "give a package of trireme" on h1 trireme upgrade /shared/other.deb
step "a version too far away is refused" refused "too far from" on h1 trireme upgrade /shared/far.deb
step "an upgrade ends at a worker whose kubelet is dead" halted
step "back to a lower version, every request is answered" polled upgraded lower
on h4 chmod 755 /etc/kubernetes/pki /etc/kubernetes/pki/etcd # as earlier releases leave them
step "trireme upgrade, every request is answered" polled upgraded trireme
step "the masters' keys lie in folders of mode 0700" eval 'private h1 && private h4 && private h5'
step "trireme status shows this build on all hosts" until_true 30 eval \
    '[ "$(on h1 trireme status -o json | grep -cF "$("$bin" --version | cut -d" " -f2)")" = 5 ]'
