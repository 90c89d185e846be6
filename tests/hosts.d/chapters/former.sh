# A cluster of commit 737672f (TRIREME_FORMER) is upgraded, goes back and forth, and its masters become Nodes.

. tests/hosts.d/cluster.sh

versions() { # the installed package of each host
    local host
    for host in $(booted); do on $host dpkg-query -W trireme || return 1; done
}

stays() { # stays TEXT: a downgrade is refused with that message, and no host is changed
    versions >"$work/versions" && refused "$1" on h1 trireme upgrade --ssh "$ssh" /shared/former.deb &&
        versions | diff "$work/versions" -
}

configured() { # configured TEXT: h1's configuration file is applied
    on h1 tee /etc/trireme/config.yaml <<<"$1" && on h1 trireme config apply
}

step "the former package" cp "${TRIREME_FORMER:?names the package of commit 737672f}" "$shared/former.deb"
cluster_of former
back_and_forth former until_true 30 unchanged

step "with a setting that it lacks, going back is refused" eval 'configured "tls-san: [api.test]" && stays "additional names"'
step "the setting is taken back" eval 'configured "tls-san: []" && until_true 30 unchanged'
step "h1, h2: trireme node enable, no request fails" polled app_polled h4 eval \
    'join_node h1 trireme node enable && join_node h2 trireme node enable'
step "h3: trireme node enable --dedicated" join_node h3 trireme node enable --dedicated
step "the masters are Nodes" until_true 20 master_nodes h1 h2 h3
step "pods run on all hosts but the dedicated one" eval \
    'k rollout restart deployment web && rolled_out && [ "$(placed)" = "h1 h2 h4" ] && by_name'
step "with masters that are Nodes, going back is refused" stays "masters that are Nodes"
step "trireme doctor finds nothing" until_true 30 well
