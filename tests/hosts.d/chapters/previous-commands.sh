# The commands of the last release (TRIREME_PREVIOUS) show what an upgrade has changed: trireme upgrade on a terminal, and trireme apply.
# The cluster on h1 is upgraded by hand, and that on h2 from h1.

. tests/hosts.d/cluster.sh
observer=h1

exceptions() { # exceptions MASTER: a privileged pod, and a host name in two namespaces
    local observer=$1 name
    for name in agents shop; do
        k create namespace $name && k --namespace $name create ingress site --rule "a.example.com/$name*=$name:80" || return 1
    done
    until_true 30 k --namespace agents run pod --image trireme.local/pause:1 --privileged
}

lists_them() { # lists_them COMMAND…
    "$@" 2>&1 </dev/null | tee "$work/answer" && grep "root on the nodes: agents" "$work/answer" && grep "a.example.com: in agents, shop" "$work/answer"
}

cluster_file() {
    on h1 dpkg-deb --extract /shared/previous.deb /root/previous && on h1 tee /root/cluster.yaml <<END
package: /shared/trireme.deb
user: root
options: {pod-tunnel: auto}
hosts: [{address: ${address[h2]}, role: master}]
END
}

applied() { on h1 /root/previous/usr/bin/trireme apply --yes --ssh "$ssh" /root/cluster.yaml; }
has_tunnel() { prints "^pod-tunnel .* $1$" on h2 trireme config show; } # has_tunnel NAME

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
deb=/shared/previous.deb hosts h1 h2
step "two clusters with exceptions" eval 'on h1 trireme init --pod-tunnel vxlan && on h2 trireme init && each exceptions h1 h2 && keys && cluster_file'
step "trireme upgrade lists them" lists_them on h1 script --quiet --return --command "trireme upgrade /shared/trireme.deb" /dev/null
step "trireme apply lists them" lists_them applied
step "it names the file's choice, which it could not pass on" eval 'grep "has \"pod-tunnel: auto\", apply that again" "$work/answer" && has_tunnel wireguard'
step "the next run restores that choice for good" eval 'applied && has_tunnel none && until_true 60 has_defaults h2 && prints "Nothing was changed" applied'
