# A namespace's editor, a neighbor on the LAN and a worker stay within their reach, on two hosts with WireGuard and a virtual IP.

. tests/hosts.d/network.sh

pool=10.92.0.200
trusted=node-restriction.kubernetes.io/ingress

worker() { on h2 kubectl --kubeconfig /etc/kubernetes/kubelet.conf "$@"; }
connected() { reaches h1 h2 1 && reaches h2 h1 1; }
says() { k describe "$1" | grep -F "$2"; }                                           # says OBJECT TEXT
serves() { host_gets '' "http://$1/" | grep 'served by'; }                           # serves ADDRESS:PORT, to the neighbor
is_silent() { host_gets '' "http://$1/"; [ $? = 28 ]; }                              # curl's code for a timeout
greets() { "${@:2}" timeout 3 bash -c "head -1 </dev/tcp/$1/22" | grep SSH; }        # greets ADDRESS WRAPPER…
lists_pods() { [[ $(k auth can-i list pods --all-namespaces --as "$2" "${@:3}") = "$1"* ]]; } # lists_pods yes|no USER
node_lists_pods() { lists_pods "$1" "system:node:$2" --as-group system:nodes; }

service() { # service NAME SPEC: the editor creates it
    k --as editor create -f - <<<"---
{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {selector: {app: web}, $2}}"
}

cluster() {
    local join
    join_node h1 trireme init --endpoint $endpoint --load-balancer-addresses $pool-10.92.0.209 &&
        read -ra join <<<"$(on h1 trireme token create)" && join_node h2 "${join[@]}" &&
        k create rolebinding editor --clusterrole edit --user editor
}

vpn() {
    service vpn 'type: LoadBalancer, loadBalancerClass: trireme.io/node, ports: [{port: 51820, protocol: UDP}]' &&
        until_true 20 says service/vpn "taken by the pods' network"
}

outside() {
    service outside "externalIPs: [${address[h1]}, ${address[h2]}, $endpoint], ports: [{name: free, port: 8080}, {name: ssh, port: 22},
        {name: api, port: 6443}, {name: kubelet, port: 10250}, {name: tunnel, port: 51820, protocol: UDP}]"
}

granted() {
    k create clusterrolebinding editor --clusterrole trireme:external-ips --user editor && until_true 10 outside &&
        until_true 20 serves "${address[h1]}:8080" && until_true 20 serves "${address[h2]}:8080" &&
        until_true 20 says service/outside PortReserved
}

host_port() {
    apply <<<'{apiVersion: v1, kind: Pod, metadata: {name: git}, spec: {nodeName: h2, containers: [
        {name: git, image: "trireme.local/pause:1", ports: [{containerPort: 22, hostPort: 22}]}]}}' && running git
}

hosts_answer() {
    local to
    for to in "${address[h1]}" "${address[h2]}" $endpoint; do
        greets "$to" ip netns exec "$switch" && greets "$to" on h1 && greets "$to" on h2 || return 1
    done
    on h1 conntrack --delete --proto udp && on h2 conntrack --delete --proto udp && worker get --raw /readyz && until_true 30 connected
}

ssh_in_pool() {
    service git 'type: LoadBalancer, loadBalancerIP: 10.92.0.209, ports: [{port: 22, targetPort: 8080}]' && until_true 30 serves 10.92.0.209:22
}

neighbor() {
    ip -n "$switch" route add 10.0.0.0/8 via "${address[h2]}" && is_silent "$(pod_addresses h2):8080" &&
        is_silent "$(k get service web --output 'jsonpath={.spec.clusterIP}')" &&
        serves $pool && serves "${address[h2]}:30080" && serves "${address[h2]}:8081"
}

no_pods() {
    refused Forbidden worker get pods --all-namespaces && refused Forbidden worker get --raw '/api/v1/pods?watch=1&timeoutSeconds=1' &&
        lists_pods no system:serviceaccount:kube-system:kube-dns && until_true 30 in_pod h2 nslookup web.default.svc.cluster.local
}

is_isolated() { is_dropped "$(pod_on h1)" "http://$(pod_addresses h2):8080/"; }

policy() {
    apply <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {podSelector: {},
        ingress: [{from: [{podSelector: {matchLabels: {may: enter}}}]}]}}' && until_true 30 is_isolated &&
        k label pod "$(pod_on h1)" may=enter && until_true 30 pod_gets h1 "http://$(pod_addresses h2):8080/" && k delete networkpolicy web
}

wide_grants() { # as an old backup has them
    local name single=trireme:network-policy-before-0.3
    for name in trireme:dns trireme:network-policy; do
        k patch clusterrole $name --type json --patch '[{"op": "add", "path": "/rules/-",
            "value": {"apiGroups": [""], "resources": ["namespaces", "pods"], "verbs": ["list", "watch"]}}]' || return 1
    done
    k create clusterrole $single --verb list --resource pods && k create clusterrolebinding $single --clusterrole $single --user system:node:h2 &&
        until_true 40 no_pods && until_true 20 refused NotFound k get clusterrolebinding $single
}

traefik_on() { [ "$(k --namespace kube-system get daemonset traefik --output 'jsonpath={.status.desiredNumberScheduled}')" = "$1" ]; }

configure() { # configure HARDENING NODES: Traefik, with BusyBox in the place of its image, is on that many nodes
    local host image
    image=$(sed -n 's/^ *image: //p' "$repository/deploy/ingress/traefik.yaml")
    for host in h1 h2; do on $host ctr --namespace k8s.io images tag --force trireme.local/pause:1 "$image" || return 1; done
    printf 'ingress: traefik\nhardening: %s\n' "$1" | on h1 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml &&
        on h1 trireme config apply && until_true 60 traefik_on "$2"
}

labels() {
    refused "not allowed" worker label node h2 $trusted=true && refused "not allowed" worker label node h2 $control_plane= &&
        k taint node h1 $control_plane:NoSchedule && k label node h2 $trusted=true && until_true 20 traefik_on 2
}

has_followed() { # no restart for the settings is left that could start h2's kubelet again
    prints_no 'yet to change' on h2 trireme config show && gives yes on h2 systemctl show --value --property NoNewPrivileges kubelet &&
        inactive h2 trireme-follow
}

has_peers() { on h1 wg show trireme-wg peers | gives "$1" wc -l; }
deleted() { has_peers 1 && on h2 systemctl stop kubelet && k delete node h2 && until_true 5 has_peers 0; }

hosts h1 h2
step "a master and a worker" cluster
step "an app on every node" web_everywhere
step "its pods reach each other" until_true 60 connected
step "a Service on WireGuard's port stays pending" vpn
step "the editor cannot set externalIPs" refused trireme:external-ips outside
step "with the role, the Service gets only the free port" granted
step "a pod has the hostPort 22" host_port
step "SSH, the API, the kubelets and the tunnel still answer" hosts_answer
step "port 22 is free at an address of the pool" ssh_in_pool
step "a neighbor reaches only published ports" neighbor
step "neither the worker nor cluster DNS reads all pods" no_pods
step "the worker enforces a NetworkPolicy" policy
step "restored grants for all pods are withdrawn" wide_grants
step "the pod learns why its hostPort is silent" until_true 40 says pod/git PortReserved
step "with hardening: none, Traefik is on both nodes" configure none 2
step "with hardening: default, it leaves the worker" configure default 1
step "only an administrator's label brings it back" labels
step "the worker has followed the settings" until_true 120 has_followed
step "a deleted Node is no peer" deleted
