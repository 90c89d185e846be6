# Three rented masters, and two workers with the same private address, each behind a router with NAT.

. tests/hosts.d/network.sh

address=([h1]=192.0.2.1 [h2]=198.51.100.1 [h3]=203.0.113.1 [h4]=192.168.1.2 [h5]=192.168.1.2 [r4]=192.0.2.4 [r5]=203.0.113.5)

nat() { # nat ROUTER [fully-random]: with random ports, two such routers cannot be passed directly
    ip netns exec "$switch-$1" nft "flush ruleset; add table ip home; add chain ip home out { type nat hook postrouting priority 100; };
        add rule ip home out oifname eth0 masquerade ${2:-}; add chain ip home in { type filter hook input priority 0; policy drop; }" &&
        ip netns exec "$switch-$1" conntrack --flush
}

home() { # home HOST: moves it behind a router of its own
    local router=r${1#h}
    plug_in "$router" && ip -n "$switch" link set "$1" netns "$switch-$router" && nat "$router" fully-random &&
        ip -n "$switch-$router" -batch - <<<"link set $1 up"$'\n'"address add 192.168.1.1/24 dev $1" &&
        ip -n "$switch-$router" route add default via "${address[$router]%.*}.254" &&
        ip netns exec "$switch-$router" sysctl net.ipv4.ip_forward=1 && on "$1" ip route add default via 192.168.1.1
}

way() { # way HOST OTHER: the node to which the host sends the packets for the other's pods
    local key
    key=$(on "$1" wg show trireme-wg allowed-ips | grep -F "$(k get node "$2" --output 'jsonpath={.spec.podCIDR}')" | cut -f1) &&
        k get nodes --output 'custom-columns=:.metadata.name,:.metadata.annotations.trireme\.io/wireguard-public-key' |
        awk -v key="$key" '$2 == key { print $1 }'
}

through() { [ "$(way h4 h5) $(way h5 h4)" = "$1 ${2:-$1}" ] && reaches h4 h5 2 && reaches h5 h4 2; } # through MASTER, or through h5 h4

on_the_host() { # the API server reaches a Service and a webhook whose pod has h5's own address. The pod has no TLS, so its answer is an error
    k run agent --image trireme.local/pause:1 --overrides '{"spec": {"hostNetwork": true, "nodeName": "h5"}}' --port 8082 --expose --command -- \
        sh -c 'hostname >/tmp/index.html; exec httpd -f -p 8082 -h /tmp' &&
        until_true 60 eval 'k get --raw /api/v1/namespaces/default/services/agent/proxy/ | grep h5' &&
        apply <<<'{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: agent}, webhooks: [{
            name: agent.example.com, clientConfig: {service: {namespace: default, name: agent, port: 8082}}, sideEffects: None,
            admissionReviewVersions: [v1], rules: [{apiGroups: [""], apiVersions: [v1], resources: [limitranges], operations: [CREATE]}]}]}' &&
        until_true 10 refused "corrupt message" eval "apply <<<'{apiVersion: v1, kind: LimitRange, metadata: {name: a}}' && k delete limitrange a"
}

hosts h1 h2 h3 h4 h5
step "routers between the hosts" eval 'rent && home h4 && home h5'
step "h1: trireme init" join_node h1 trireme init "${dual_stack[@]}"
join=$(on h1 trireme token create) master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
step "a plain join says what is missing" eval 'refused "give --behind-nat" on h4 $join && refused "an option of workers" on h4 $master --behind-nat'
step "h4, h5: trireme join --behind-nat" eval 'join_node h4 $join --behind-nat --external-address ${address[r4]} && join_node h5 $join --behind-nat'
step "an app on every node" web_everywhere
step "exec, logs and metrics" until_true 60 eval 'in_pod h4 cat /www/index.html | grep h4 && in_pod h5 cat /www/index.html | grep h5 &&
    k logs "$(pod_on h5)" && k get --raw /apis/metrics.k8s.io/v1beta1/nodes/h4 | grep cpu'
step "a Service and a webhook on a worker's own address" on_the_host
step "masters and workers reach each other's pods" until_true 30 eval 'reaches h2 h4 2 && reaches h5 h3 2'
step "a master relays between the workers" until_true 30 through h1
step "trireme doctor finds nothing" until_true 30 well
observer=h3
step "another master takes over" eval 'lose_power h1 && until_true 30 through h2'
step "routers that keep ports let the workers connect directly" eval 'nat r4 && nat r5 && until_true 90 through h5 h4'
step "when that way breaks, they return to the master" eval 'drops r4 "ip saddr ${address[r5]}" && until_true 30 through h2'
