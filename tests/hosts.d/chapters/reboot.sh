# trireme reboot takes three masters and a worker through reboots, while no request to the API or to an application fails.

. tests/hosts.d/cluster.sh

shop=10.92.0.200
mark() { on "$1" touch /run/last-boot; }
is_cordoned() { prints SchedulingDisabled k get node "$1"; }

application() { # both replicas are on one node, and have no budget
    k cordon h1 h3 h4 && k scale deployment web --replicas 2 && k rollout restart deployment web && rolled_out && k uncordon h1 h3 h4 &&
        k expose deployment web --name shop --type LoadBalancer --port 80 --target-port 8080 &&
        until_true 30 ip netns exec "$switch" curl --fail --noproxy '*' --max-time 1 "http://$shop/"
}

all_rebooted() {
    each mark h1 h2 h3 h4 && on h1 trireme reboot --yes && until_true 150 each has_rebooted h1 h2 h3 h4 &&
        until_true 60 prints_only ' Ready ' k get nodes --no-headers
}

holder_rebooted() { # a client that never pauses has an open request when the virtual IP moves
    local holder
    holder=$(for host in h2 h3; do on $host ip address show to "$endpoint" | sed -n "/inet/s/.*/$host/p"; done) && [ -n "$holder" ] &&
        answered busy 1000 "https://$endpoint:6443/version?[1-1000000]" -- on h1 trireme reboot --yes "$holder"
}

only_required() {
    each mark h2 h4 && prints "No host needs a reboot" on h1 trireme reboot --if-required --yes && on h4 touch /run/reboot-required &&
        k cordon h4 && on h1 trireme reboot --if-required --yes && has_rebooted h4 && on h2 test -e /run/last-boot && is_cordoned h4
}

keeps_quorum() { on h3 systemctl stop trireme && refused "the quorum needs h2" on h1 trireme reboot --yes h2 && prints ' Ready ' k get node h2; }

hosts h1 h2 h3 h4
three_masters --endpoint $endpoint --load-balancer-addresses $shop
step "h4: trireme join" join_node h4 $(on h1 trireme token create)
step "an application at an address that moves" application
step "an unknown host is refused" refused "no ready host h9" on h1 trireme reboot --yes h9
step "trireme reboot, no request fails" polled answered app 20 "http://$shop/?[1-100000]" -- all_rebooted
step "trireme doctor finds nothing" until_true 60 well
step "the virtual IP moves without cutting a request" holder_rebooted
step "only the host that asks is rebooted, and its cordon stays" only_required
step "a master that the quorum needs is refused" keeps_quorum
