# A cluster of the last release (TRIREME_PREVIOUS) gets WireGuard and the hardening with its upgrade, also with a master that is not a
# Node. While the tunnel cannot come up, traffic goes on as before.

. tests/hosts.d/network.sh

connected() { until_true 30 eval 'reaches h1 h4 1 && reaches h4 h3 1 && host_gets h2 "$(url "$(pod_addresses h4)" 8080)"'; }
has() { prints "^$1 .* $2$" on h1 trireme config show; } # has KEY VALUE

privileged_pod() {
    k create namespace agents && until_true 30 k --namespace agents run pod --image trireme.local/pause:1 --privileged
}

is_taken_back() {
    until_true 400 has_problem "h4: open UDP port 51820" && grep "^cluster: the traffic of pods between hosts is not encrypted" "$work/answer" &&
        has pod-tunnel none && prints_no trireme-wg on h4 ip link
}

is_hardened() {
    has hardening default && prints "root on the nodes: agents" diagnosis h1 &&
        until_true 180 json "len(it) == 1" on h1 trireme doctor --output json && on h3 test -s /var/log/trireme/audit.log
}

forget_choice() { # as in a cluster that has only run the previous release
    local info=(--namespace kube-public configmap cluster-info) patch
    patch=$(k get "${info[@]}" --output 'jsonpath={.data.settings}' | python3 -c 'import json, sys
settings = json.load(sys.stdin)
del settings["declined"]
print(json.dumps({"data": {"settings": json.dumps(settings)}}))') && k patch "${info[@]}" --patch "$patch"
}

keeps_its_choice() {
    on h1 trireme change --pod-tunnel none && upgraded previous && forget_choice && set_key h3 pod-tunnel auto &&
        upgraded trireme && until_true 60 well && has pod-tunnel none
}

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
deb=/shared/previous.deb hosts h1 h2 h3 h4
step "h1: trireme init, without hardening" eval 'on h1 trireme init --endpoint $endpoint --hardening none &&
    on h1 sed -i /^hardening:/d /etc/trireme/config.yaml'
master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master, h2 without a kubelet" eval 'on h2 $master --no-kubelet && on h3 $master'
step "h4: trireme join" on h4 $(on h1 trireme token create)
step "an app, and a pod that reaches its node" eval 'web_everywhere && privileged_pod && keys && connected'
step "WireGuard's port is closed at h4" drops h4 "udp dport 51820"
step "trireme upgrade" on h1 trireme upgrade --ssh "$ssh" /shared/trireme.deb
step "the tunnel is taken back, and doctor says why; no request fails" polled app_polled h4 is_taken_back
step "the hardening is on, and the namespace has its label" is_hardened
step "with the port open, trireme upgrade --finish; no request fails" eval 'passes && polled app_polled h4 on h2 trireme upgrade --finish'
step "all hosts reach pods, and only through the tunnel" eval 'encrypted connected && until_true 30 well'
step "the previous release is refused with this layout" refused "trireme change --pod-tunnel none" upgraded previous
step "a master's file keeps the tunnel off" keeps_its_choice
