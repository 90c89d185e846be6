# With default options, a master that is not a Node reaches pods through WireGuard, in both IP families.

. tests/hosts.d/network.sh

master_reaches_pods() { # at their addresses, through their Service, and as the API server
    local host ip
    for host in h2 h3; do
        for ip in $(pod_addresses $host); do host_gets h1 "$(url "$ip" 8080)/large" | gives 2000000 wc -c || return 1; done
        prints "served by $host" k get --raw "/api/v1/namespaces/default/pods/$(pod_on $host):8080/proxy/" || return 1
    done
    for ip in $(k get service web --output 'jsonpath={.spec.clusterIPs[*]}'); do prints "served by" host_gets h1 "$(url "$ip" 80)" || return 1; done
    prints "served by" host_gets "" "$(url "${address[h1]}" 30080)"
}

connected() { until_true 60 eval 'master_reaches_pods && reaches h2 h3 2 && in_pod h2 nc -w 3 ${address[h1]} 6443 -e true'; }
published() { k --namespace kube-public get configmap cluster-info --output "jsonpath={.data.network\.$1}"; } # published MASTER
peers() { on "$1" wg show trireme-wg peers | wc -l; }                                                         # peers HOST

rotate() {
    local before
    before=$(published h1) && on h1 rm /etc/kubernetes/pki/wireguard.key && until_true 40 differs_from "$before" published h1 && connected
}

comes_and_goes() {
    on h4 $(on h1 trireme token create --master) --no-kubelet && until_true 30 gives 3 peers h2 && on h4 trireme leave --yes &&
        until_true 30 gives 2 peers h2 && until_true 30 prints_no . published h4 &&
        prints_no trireme-wg on h4 ip link && absent h4 /etc/kubernetes/pki/wireguard.key
}

# The worker boots without kube-proxy. Despite a default route, no packet for a pod or a Service may leave it.
boots_closed() {
    local ip all
    all="$(pod_addresses h2) $(k get service web --output 'jsonpath={.spec.clusterIPs[*]}')" && on h3 systemctl disable kubelet && reboot_host h3 &&
        prints network-pre.target on h3 systemctl show --property Before trireme-boot &&
        on h3 ip address replace fd00:92::3/64 dev eth0 nodad && on h3 ip route replace default via "${address[h1]}" &&
        on h3 ip route replace default via fd00:92::1 && prints_no trireme-wg on h3 ip link || return 1
    on h3 nft 'add table inet seen; add chain inet seen out { type filter hook postrouting priority 1000; }; add rule inet seen out tcp dport 80 counter' || return 1
    for ip in $all; do ! host_gets h3 "$(url "$ip" 80)" || return 1; done
    prints 'packets 0 ' on h3 nft list table inet seen && on h3 nft delete table inet seen && on h3 ip route delete default via "${address[h1]}" &&
        on h3 ip route delete default via fd00:92::1 && on h3 systemctl enable --now kubelet && until_true 90 connected
}

hosts h1 h2 h3 h4
step "both IP families on the hosts" eval 'for n in 1 2 3; do on h$n ip address add fd00:92::$n/64 dev eth0 nodad; done'
step "h1: trireme init --no-kubelet" on h1 trireme init --no-kubelet "${dual_stack[@]}"
join=$(on h1 trireme token create)
step "h2, h3: trireme join" eval 'join_node h2 $join && join_node h3 $join'
step "an app on every node" web_everywhere
step "the master reaches the pods, and only through the tunnel" encrypted connected
step "trireme doctor finds nothing" until_true 30 well
step "between its boot and kube-proxy's start, a worker sends nothing in clear text" encrypted boots_closed
step "the master gets a new key" encrypted rotate
step "another such master joins and leaves" comes_and_goes
step "without a tunnel, it reaches them too" eval 'on h1 trireme change --pod-tunnel none && connected && refused "packets " encrypted connected'
step "that choice is no fault" until_true 30 well
step "a port that is closed at the master stops a change" eval 'drops h1 "udp dport 51820" &&
    refused "open UDP port 51820" on h1 trireme change --pod-tunnel wireguard && passes'
step "so does a path that loses large packets, and traffic goes on" eval 'drops h3 "ip length > 1400 udp dport 51820" &&
    refused "but loses larger ones" on h1 trireme change --resume && connected && passes'
step "it goes on once the path is free" eval 'on h1 trireme change --resume && encrypted connected'
step "the master becomes a Node" eval 'on h1 trireme node enable && k rollout status daemonset web --timeout=90s &&
    encrypted connected && until_true 60 eval "reaches h2 h1 2 && reaches h1 h2 2"'
