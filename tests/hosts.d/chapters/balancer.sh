# A cluster behind an external load balancer with a DNS name. A worker shuts down gracefully and rejoins in other roles.

. tests/hosts.d/cluster.sh

# An external load balancer, on h3.
balancer="defaults
  mode tcp
  timeout connect 1s
  timeout client 1h
  timeout server 1h
listen api
  bind :8443
  server h1 ${address[h1]}:6443 check inter 500ms rise 1
  server h4 ${address[h4]}:6443 check inter 500ms rise 1"

# A DNS server on the hosts' switch, with a single record.
outside='
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("10.92.0.254", 53))
while True:
    query, client = server.recvfrom(4096)
    question = query[12 : query.index(0, 12) + 5]
    known = question.lower().startswith(b"\7outside\4test\0")
    found = known and question[-4:-2] == b"\0\1"
    head = query[:2] + bytes([0x81, 0x80 if known else 0x83, 0, 1, 0, found, 0, 0, 0, 0])
    record = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7])
    server.sendto(head + question + record * found, client)'

names() { # names HOST…: these hosts get the balancer's name in /etc/hosts, and use that DNS server
    local host
    serve python3 -c "$outside"
    for host in "$@"; do
        on $host sh -c "echo '${address[h3]} api.test' >>/etc/hosts && echo nameserver 10.92.0.254 >/etc/resolv.conf" || return 1
    done
}

# A pod that takes longer to terminate than the five seconds that logind waits by default. The toleration keeps it from
# being evicted, and so deleted, before its status is checked.
slow='{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "slow"}, "spec": {
    "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
    "volumes": [{"name": "host", "hostPath": {"path": "/var/tmp"}}],
    "containers": [{"name": "slow", "image": "trireme.local/pause:1", "volumeMounts": [{"name": "host", "mountPath": "/host"}],
        "command": ["/bin/sh", "-c", "trap \"sleep 7; touch /host/ended; exit 3\" TERM; sleep 3600 & wait"]}]}}'

shut_down() { # shut_down HOST: powers it off through logind, once its kubelet holds an inhibitor lock
    until_true 30 eval "on $1 systemd-inhibit --list | grep '^kubelet .* delay'" &&
        on h1 kubectl exec slow -- true && on "$1" systemctl poweroff --no-block && until_true 150 is_off "$1"
}

ended() { # ended HOST: the slow pod got its grace period, and its status was reported before the power-off
    local pod='{.status.phase} {.status.reason} {.status.containerStatuses[0].state.terminated.exitCode}'
    pod+=' {.status.conditions[?(@.type=="DisruptionTarget")].reason}: {.status.message}'
    on h1 kubectl get pod slow --output "jsonpath=$pod" | tee /dev/stderr |
        grep -xF 'Failed Terminated 3 TerminationByKubelet: Pod was terminated in response to imminent node shutdown.' &&
        in_files_of "$1" ls var/tmp/ended
}

hosts h1 h2 h3 h4
step "h3 runs a balancer" eval 'on h3 sh -c "cat >/root/balancer.cfg" <<<"$balancer" &&
    on h3 systemd-run --unit balancer /usr/sbin/haproxy -db -f /root/balancer.cfg'
step "hosts have its name, and a name server" names h1 h2 h4
step "h1: trireme init --endpoint api.test:8443" on h1 trireme init --endpoint api.test:8443 --dedicated
join=$(on h1 trireme token create) master=$(dedicated)
step "h4: trireme join --master" on h4 $master
step "h2 has a cloud's MTU" on h2 ip link set eth0 mtu 1460
step "h2: trireme join" join_node h2 $join
step "they use it, and run none of their own" eval 'on h2 grep -F api.test:8443 /etc/kubernetes/kubelet.conf &&
    writes h4 && on h1 test ! -e /etc/trireme/relay.yaml && on h2 test ! -e /etc/trireme/relay.yaml'
step "a pod on h2" eval 'on h1 kubectl apply -f - <<<"$slow" && on h1 kubectl wait --for=condition=Ready pod/slow --timeout=60s'
step "it has its host's MTU" eval 'on h1 kubectl exec slow -- grep -x 1460 /sys/class/net/eth0/mtu && on h2 ip link set eth0 mtu 1500'
step "it resolves a name outside the cluster" until_true 60 eval \
    'on h1 kubectl exec slow -- nslookup outside.test | grep -F 192.0.2.7'
step "h2 shuts down" shut_down h2
step "its pod has ended in its own time, and is reported" ended h2
step "h2 comes back" eval 'boot h2 && until_true 60 ready 1'
# At each join the cluster still has the records of h2's previous role: a Ready Node, or a master in cluster-info.
step "h2 is reset, and joins at once under another name" eval 'on h2 trireme reset --force && on h2 $join --name other'
step "then as a master" eval 'on h2 trireme reset --force && on h2 $master &&
    until_true 30 eval "on h1 kubectl --namespace kube-public get configmap cluster-info --output yaml | grep h2="'
step "and as a worker again" eval 'on h2 trireme reset --force && on h2 $join'
step "a token that may not list nodes, as formerly, gets in" eval 'on h1 kubectl patch clusterrole kubeadm:get-nodes \
    --type json --patch "[{op: replace, path: /rules/0/verbs, value: [get]}]" && on h2 trireme reset --force && on h2 $join'
for host in h2 h4 h1; do step "$host: trireme reset" on $host trireme reset --force; done
step "h3's balancer ends" on h3 systemctl stop balancer
