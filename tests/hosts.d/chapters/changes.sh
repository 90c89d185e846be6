# A cluster of the last release (TRIREME_PREVIOUS) is upgraded without a tunnel, and gains WireGuard and IPv6 while its app is polled.

. tests/hosts.d/network.sh

change() { on h1 trireme change --ssh "$ssh" "$@"; }
has_tunnel() { on "$1" ip route get "$(k get node h2 --output 'jsonpath={.spec.podCIDR}' | sed 's|0/24|9|')" | grep -w "$2"; } # has_tunnel HOST DEVICE
containers() { k get pods --selector app=web --output 'jsonpath={..containerID}'; }
undisturbed() { containers | diff "$work/containers" - && by_name && until_true 30 well; }

link_local() { # a NetworkPolicy also closes the way between two pods of a node that IPv6 always gives them
    local pod target
    pod=$(k get pods --selector app=web --output name | head -1) &&
        target="http://[$(k exec "$pod" -- ip -6 address show dev eth0 | grep -o 'fe80[^/]*')%eth0]:8080/" &&
        k run near --image trireme.local/pause:1 --overrides "{\"spec\": {\"nodeName\": \"$(k get "$pod" --output 'jsonpath={.spec.nodeName}')\"}}" &&
        until_true 30 k exec near -- timeout 2 wget -qO- "$target" &&
        apply <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}}}' &&
        until_true 20 is_dropped near "$target" && k delete networkpolicy/closed pod/near
}

closed_port() {
    drops h4 "udp dport 51820" && refused "no answer from h4: open UDP port 51820" change --pod-tunnel wireguard && passes &&
        diagnoses "a trireme change is unfinished" && refused "unfinished" change --endpoint none && change --roll-back &&
        prints_no trireme-wg on h4 ip link
}

interrupted() {
    kill_after=2 killed_after "h3 sends through wireguard" h1 trireme change --ssh "$ssh" --pod-tunnel wireguard && change --resume
}

both_families() { # new pods and a Service get IPv6
    k rollout restart deployment web && rolled_out && k patch service web --patch '{"spec": {"ipFamilyPolicy": "RequireDualStack"}}' &&
        until_true 30 eval 'k exec deployment/web -- sh -c "for i in \$(seq 30); do timeout 3 wget -qO- \
            $(url "$(k get service web --output "jsonpath={.spec.clusterIPs[1]}")" 80); done" | sort -u | wc -l | grep -x 3' &&
        until_true 60 eval 'containers | tee "$work/containers" | wc -w | grep -x 3'
}

routed_again() { has_tunnel h4 eth0 && prints_no trireme-wg on h4 ip link && undisturbed; }

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
previous_cluster
step "trireme upgrade" eval 'set_key h2 pod-tunnel auto && upgraded trireme && containers >"$work/containers" && on h4 tee /etc/trireme/config.yaml <<<"pod-tunnel: auto"'
step "doctor finds a network that drops the addresses of pods" eval 'drops h2 "ip saddr 10.244.0.0/16" &&
    diagnoses "^h2: the network to .* drops packets whose source address" && passes && until_true 30 well'
step "link-local addresses do not bypass a NetworkPolicy" link_local
step "wrong ranges are refused" eval 'refused "can only gain" change --pod-network 10.245.0.0/16,fd00:244::/56 "${dual_stack[@]:2}" &&
    refused "the prefix length must be" change --pod-network 10.244.0.0/16,fd00:244::/64 "${dual_stack[@]:2}" &&
    refused "overlaps" change --pod-network 10.244.0.0/16,fd00:96::/56 "${dual_stack[@]:2}"'
step "so is a host without IPv6" eval 'on h4 sysctl net.ipv6.conf.default.disable_ipv6=1 &&
    refused "IPv6 is turned off" change "${dual_stack[@]}" && on h4 sysctl net.ipv6.conf.default.disable_ipv6=0'
step "a closed port stops the change, which is taken back" app_polled h4 closed_port
step "WireGuard, killed and resumed; no request fails" polled app_polled h4 interrupted
step "pods use it, and have kept running" eval 'has_tunnel h4 trireme-wg && on h4 grep -x "pod-tunnel: wireguard" /etc/trireme/config.yaml && undisturbed'
step "IPv6; no request fails" polled app_polled h4 change "${dual_stack[@]}"
step "pods have kept running" undisturbed
step "new pods and a Service have both families" both_families
step "WireGuard is turned off; no request fails" polled app_polled h4 change --pod-tunnel none
step "pods are routed again, and have kept running" routed_again
