# Sourced, not run. An app on every node, and checks of the ways to it, for the chapters on networks.

. tests/hosts.d/cluster.sh

observer=h1
dual_stack=(--pod-network "10.244.0.0/16,fd00:244::/56" --service-network "10.96.0.0/12,fd00:96::/112")

# The DaemonSet web. Each pod serves its node's name at /, and 2 MB at /large, also at the hostPort 8081. The Service has all families.
web_everywhere() {
    until_true 30 k get serviceaccount default && apply <<'EOT' && k rollout status daemonset web --timeout=$((90 * slowness))s
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: trireme.local/pause:1
        command: [sh, -c, 'mkdir -p /www; echo "served by $NODE" >/www/index.html; head -c 2000000 /dev/urandom >/www/large; exec httpd -f -p 8080 -h /www']
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        ports: [{containerPort: 8080, hostPort: 8081}]
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, ipFamilyPolicy: PreferDualStack, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
EOT
}

pod_on() { k get pods --selector app=web --field-selector "spec.nodeName=$1" --output "jsonpath={.items[0].${2:-metadata.name}}"; } # pod_on HOST [FIELD]
pod_addresses() { pod_on "$1" 'status.podIPs[*].ip'; }
url() { if [[ $1 = *:* ]]; then echo "http://[$1]:$2"; else echo "http://$1:$2"; fi; } # url ADDRESS PORT
in_pod() { k exec "$(pod_on "$1")" -- "${@:2}"; }                                       # in_pod HOST COMMAND…
pod_gets() { in_pod "$1" timeout $((3 * slowness)) wget -qO- "$2"; }                    # pod_gets HOST URL

host_gets() { # host_gets HOST URL, or '' for a client
    if [ -n "$1" ]; then
        on "$1" timeout $((3 * slowness)) busybox wget -qO- "$2"
    else
        ip netns exec "$switch" curl --silent --noproxy '*' --globoff --max-time $((3 * slowness)) "$2"
    fi
}

reaches() { # reaches HOST OTHER FAMILIES: the host and its pod get the large page of the other's pod, at each of that many addresses
    local ip all
    read -ra all <<<"$(pod_addresses "$2")"
    [ ${#all[@]} = "$3" ] || { echo "the pod on $2 has the addresses ${all[*]}"; return 1; }
    for ip in "${all[@]}"; do
        [ "$(pod_gets "$1" "$(url "$ip" 8080)/large" | wc -c) $(host_gets "$1" "$(url "$ip" 8080)/large" | wc -c)" = "2000000 2000000" ] ||
            { echo "$1 or its pod does not reach $ip"; return 1; }
    done
}

balanced() { # balanced HOST: a pod there reaches all three pods at each address of the Service, which DNS knows
    local ip all
    all=$(k get service web --output 'jsonpath={.spec.clusterIPs[*]}' | grep .) || return 1
    for ip in $all; do
        in_pod "$1" nslookup web.default.svc.cluster.local | grep -F "$ip" &&
            [ "$(in_pod "$1" sh -c "for i in \$(seq 40); do timeout 3 wget -qO- $(url "$ip" 80); done" | sort -u | wc -l)" = 3 ] || return 1
    done
}

rent() { # h1 to h3 get public addresses in three subnets, and a router that drops all other source addresses
    local host
    for host in h1 h2 h3; do
        ip -n "$switch" address add "${address[$host]%1}254/24" dev br0 && on $host ip route add default via "${address[$host]%1}254" || return 1
    done
    ip netns exec "$switch" sysctl net.ipv4.ip_forward=1 net.ipv4.conf.{all,br0}.send_redirects=0 &&
        ip netns exec "$switch" nft "add table ip router; add chain ip router forward { type filter hook forward priority 0; };
            add rule ip router forward ip saddr != { 192.0.2.0/24, 198.51.100.0/24, 203.0.113.0/24 } drop"
}

drops() { # drops HOST MATCH: the switch drops these packets to a host, until `passes`
    ip netns exec "$switch" nft "add table bridge faults; add chain bridge faults out { type filter hook postrouting priority 0; };
        add rule bridge faults out oifname $1 $2 drop"
}
passes() { ip netns exec "$switch" nft delete table bridge faults; }

has_problem() { exits_with 1 on h1 trireme doctor >"$work/answer" && grep "$1" "$work/answer"; }

diagnoses() { # diagnoses PATTERN
    until_true 30 has_problem "$1" || { cat "$work/answer" && false; }
}

leaves_nothing() { # leaves_nothing HOST: trireme reset removes the tunnels, routes and rules
    on "$1" trireme reset --force &&
        prints_no 'trireme|kube-proxy|(proto|lookup) 21[34]' on "$1" sh -ec 'ip link; ip route show table all; ip -4 rule; ip -6 rule; nft list tables' &&
        until_true 10 runs_no "$1" wireguard
}
