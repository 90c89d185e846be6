# A dual-stack cluster behind a router that advertises IPv6; ServiceCIDRs; external addresses and a cloud provider.
# h3 has no IPv6 address, so its pods' IPv6 goes through the overlay.

. tests/hosts.d/network.sh

router() {
    install_packages "$work/packages.log" radvd && ip -n "$switch" address add fd00:92::254/64 dev br0 nodad &&
        on h3 sysctl net.ipv6.conf.eth0.accept_ra=0 && ip netns exec "$switch" sysctl net.ipv6.conf.all.forwarding=1 &&
        echo 'interface br0 { AdvSendAdvert on; MinRtrAdvInterval 3; MaxRtrAdvInterval 4; prefix fd00:92::/64 {}; };' >"$work/radvd.conf" &&
        serve radvd --nodaemon --config "$work/radvd.conf" --pidfile "$work/radvd.pid" && until_true 30 advertised h1 && until_true 30 advertised h2
}

advertised() { on "$1" ip -6 route show default | grep 'proto ra' && on "$1" ip -6 address show dev eth0 -tentative | grep fd00:92:; }
addresses() { k get node "$1" --output "jsonpath={.status.addresses[?(@.type=='$2')].address}"; } # addresses NODE TYPE
ipv6_of() { addresses "$1" InternalIP | cut -d' ' -f2 | grep :; }

without_ipv6() {
    on h2 sysctl net.ipv6.conf.default.disable_ipv6=1 && refused "IPv6 is turned off on this host" on h2 $join &&
        on h2 sysctl net.ipv6.conf.default.disable_ipv6=0 && until_true 30 advertised h2
}

isolated() { # the pod on h2 answers the pod on h1 at none of its addresses
    local ip all
    all=$(pod_addresses h2 | grep .) || return 1
    for ip in $all; do is_dropped "$(pod_on h1)" "$(url "$ip" 8080)" || return 1; done
}

start_cloud() { on h1 systemd-run --collect --unit cloud --setenv KUBECONFIG=/etc/kubernetes/admin.conf /shared/devices cloud; }
taints() { k get node h3 --output 'jsonpath={.spec.taints}'; }
has_cloud_taint() { taints | grep -F "node.cloudprovider.kubernetes.io/$1"; } # has_cloud_taint NAME

cloud_initializes() { # Kubernetes' cloud node controller does
    has_cloud_taint uninitialized && start_cloud &&
        k wait --for 'jsonpath={.spec.providerID}=mock://h3' node/h3 && until_true 20 prints_no cloudprovider taints &&
        k get node h3 --show-labels | grep -F topology.kubernetes.io/zone=east && on h1 systemctl stop cloud
}

cloud_balances() { # its service controller replaces the built-in one
    on h1 tee -a /etc/trireme/config.yaml <<<"kube-controller-manager-arg: ['--controllers=*,-service-lb-controller']" &&
        on h1 trireme config apply && start_cloud &&
        apply <<<'{apiVersion: v1, kind: Service, metadata: {name: rented}, spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 8080}]}}' &&
        until_true 30 eval 'k get service rented | grep -F 10.92.0.80' && until_true 20 pod_gets h2 "$(url 10.92.0.80 8080)" &&
        k delete service rented --timeout 30s
}

cloud_taints() { # its node lifecycle controller marks a machine that is shut down
    on h3 systemctl stop kubelet && until_true 90 has_cloud_taint shutdown &&
        on h3 systemctl start kubelet && until_true 30 prints_no /shutdown taints
}

pool=fd00:92::100
holder() { k get events --field-selector reason=NodeAssigned --output 'jsonpath={range .items[*]}{.message}{"\n"}{end}' | grep -F $pool | tail -1 | cut -d' ' -f2; }

moving_address() { # a client finds it by neighbor discovery, also after its node has given it up
    local first
    on h1 tee -a /etc/trireme/config.yaml <<<"load-balancer-addresses: [10.92.0.200, '$pool']" && on h1 trireme config apply &&
        until_true 30 eval "k get service web | grep -F 10.92.0.200,$pool" && until_true 20 host_gets "" "$(url $pool 80)" &&
        until_true 20 host_gets "" "$(url 10.92.0.200 80)" && first=$(holder) && k cordon "$first" &&
        until_true 20 eval "ip -n $switch neighbour show $pool | grep -v $(on "$first" cat /sys/class/net/eth0/address)" &&
        host_gets "" "$(url $pool 80)" && k uncordon "$first" && prints_no "cannot pass connections|cannot join" on h1 journalctl
}

firewall() { # doctor's commands open it
    on h2 nft 'add table ip6 own; add chain ip6 own forward { type filter hook forward priority 0; policy drop; }' &&
        diagnoses "^h2: nftables. chain ip6 own forward blocks .* in IPv6" && diagnoses "^h2: in IPv6, its pods exchange no packets" &&
        grep '^ *nft ' "$work/answer" | on h2 sh -ex && reaches h1 h2 2
}

more_range() {
    apply <<<'{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: more}, spec: {cidrs: ["fd00:97::/112"]}}' &&
        k wait --for condition=Ready servicecidr/more &&
        apply <<<'{apiVersion: v1, kind: Service, metadata: {name: more}, spec: {clusterIP: "fd00:97::7", selector: {app: web}, ports: [{port: 8080}]}}' &&
        until_true 20 pod_gets h2 "$(url fd00:97::7 8080)" && k delete servicecidr more --wait=false &&
        k wait --for condition=Ready=False servicecidr/more && k delete service more && k wait --for delete servicecidr/more
}

step "the mock cloud" env -C "$repository/tests/devices" CGO_ENABLED=0 go build -o "$shared/devices" .
hosts h1 h2 h3
step "a router advertises IPv6" router
step "ranges of different families are refused" refused "must have the families of pod-network" on h1 trireme init "${dual_stack[@]:0:2}"
step "h1: trireme init" join_node h1 trireme init --pod-tunnel none "${dual_stack[@]}"
join=$(on h1 trireme token create)
step "a host with IPv6 turned off is refused" without_ipv6
step "h2: trireme join, with an external address" eval 'join_node h2 $join --external-address 192.0.2.2 && [ "$(addresses h2 ExternalIP)" = 192.0.2.2 ]'
step "h3: trireme join, with a cloud provider" eval 'join_node h3 $join --kubelet-arg=--cloud-provider=external && cloud_initializes'
step "an app on every node" web_everywhere
step "the hosts keep their default route" eval 'advertised h1 && advertised h2'
step "pods reach pods in both families" until_true 30 eval 'reaches h1 h2 2 && reaches h2 h3 2 && reaches h3 h1 2'
step "the Service has both, also in DNS" until_true 30 eval 'balanced h2 && k get service web --output yaml | grep "  - fd00:96::"'
step "node port, host port and load balancer in IPv6" until_true 20 eval 'ip=$(ipv6_of h2) && host_gets "" "$(url $ip 30080)" &&
    host_gets "" "$(url $ip 8081)" | grep h2 && k get service web | grep -F "$ip" && host_gets "" "$(url $ip 80)"'
step "a NetworkPolicy holds in both families" eval 'apply <<<"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}}}" &&
    until_true 20 isolated && k patch networkpolicy closed --type merge --patch "{\"spec\": {\"ingress\": [{\"from\": [{\"podSelector\": {}}]}]}}" &&
    until_true 20 eval "pod_gets h1 $(url "$(pod_addresses h2 | cut -d" " -f2)" 8080)" && k delete networkpolicy closed'
step "another ServiceCIDR serves, and stays while it is needed" more_range
step "an address of the pool in each family" moving_address
step "a firewall that blocks IPv6" firewall
step "the cloud's addresses have stayed" [ "$(addresses h3 ExternalIP)" = 192.0.2.3 ]
step "trireme doctor finds nothing" until_true 30 well
step "the cloud gives a Service its load balancer" cloud_balances
step "the cloud taints a Node while it is down" cloud_taints
step "trireme reset leaves nothing" leaves_nothing h3
