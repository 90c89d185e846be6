# A dual-stack cluster with WireGuard, on hosts with public addresses in three subnets. Their router drops foreign source addresses.

. tests/hosts.d/network.sh

address=([h1]=192.0.2.1 [h2]=198.51.100.1 [h3]=203.0.113.1)
text=a-known-text

capture() { # all packets on the hosts' links go into a file
    install_packages "$work/packages.log" tcpdump && serve tcpdump -Z root --immediate-mode -U -i br0 -w "$work/capture" &&
        until_true 10 grep 'listening on' "$work/served.log"
}

chatter() { # the pod on h2 keeps sending the text by UDP to the pods on the other nodes, and to a node
    in_pod h2 sh -c "for to in $(pod_addresses h1) $(pod_addresses h3) ${address[h3]}; do
        (while :; do timeout 1 nslookup $text \$to; sleep 0.1; done) </dev/null >/dev/null 2>&1 & done"
}

key_of() { k get node "$1" --output 'jsonpath={.metadata.annotations.trireme\.io/wireguard-public-key}'; }
connected() { until_true 60 eval 'reaches h2 h1 2 && reaches h2 h3 2 && reaches h1 h3 2'; }

rotate() {
    local before
    before=$(key_of h2) && on h2 rm /var/lib/kubelet/pki/wireguard.key && until_true 30 eval "key_of h2 | grep -vxF $before" && connected
}

unreadable() { # and the capture would have shown the text
    ! grep -ac -e $text -e 'served by' "$work/capture" && [ "$(tcpdump -r "$work/capture" udp port 51820 | wc -l)" -gt 1000 ] &&
        on h2 bash -c "echo $text >/dev/udp/${address[h3]}/9" && until_true 10 grep -a $text "$work/capture"
}

lower_mtu() { ip -n $switch route add ${address[h3]} dev br0 mtu 1400 && until_true 30 well; }

hosts h1 h2 h3
step "a router between the hosts, and a capture" eval 'rent && on h3 ip link set eth0 mtu 1400 && capture'
step "a host without wg is refused" eval 'on h1 mv /usr/bin/wg /root &&
    refused "apt-get install wireguard-tools" on h1 trireme init && on h1 mv /root/wg /usr/bin'
step "h1: trireme init" join_node h1 trireme init "${dual_stack[@]}"
join=$(on h1 trireme token create)
step "h2, h3: trireme join" eval 'join_node h2 $join && join_node h3 $join'
step "an app on every node" web_everywhere
step "pods and hosts reach pods in both families" eval 'connected && chatter'
step "the Service, and another node's host port" until_true 30 eval 'balanced h3 && pod_gets h2 "$(url ${address[h3]} 8081)" | grep h3'
step "the MTU follows the link" eval 'on h2 ip link show trireme-wg | grep "mtu 1420" && on h3 ip link show trireme-wg | grep "mtu 1320"'
step "only root can read the key" [ "$(on h2 stat -c %a /var/lib/kubelet/pki/wireguard.key)" = 600 ]
step "wireguard-go is killed" eval 'on h2 pkill -KILL wireguard && connected'
step "the tunnel works while kube-proxy is stopped" eval 'on h2 systemctl stop kubelet && reaches h1 h2 2 && on h2 systemctl start kubelet && connected'
step "a new key" rotate
step "the links have carried no text of a pod" unreadable
step "trireme doctor finds that the router exceeds h3's MTU" diagnoses "^h3: packets of .* the MTU is wrong"
step "with the right MTU, it finds nothing" lower_mtu
step "it finds a closed port" eval 'drops h2 "udp dport 51820" && diagnoses "^h2: its WireGuard tunnel with h1, h3 .* 51820" && passes && connected'
step "trireme reset leaves nothing" leaves_nothing h3
