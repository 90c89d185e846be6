# The configuration file: other networks and another domain, later changes, and files with mistakes.

. tests/hosts.d/cluster.sh

config=/etc/trireme/config.yaml flags=/etc/trireme/flags

# A file as a Windows editor saves it, with a byte-order mark and CRLF.
first=$'\xef\xbb\xbf'$(sed 's/$/\r/' <<'EOT'
# The first master.
pod-network: 10.50.0.0/16
service-network: 10.60.0.0/20
cluster-domain: ship.test
data-dir: /var/local/trireme
node-label:
- deck=upper
EOT
)

write() { # write HOST FILE TEXT
    on "$1" install -D --mode 600 /dev/stdin "$2" <<<"$3"
}

untouched() { # untouched HOST
    on "$1" test ! -e /etc/trireme/host.json -a ! -e /etc/kubernetes/pki
}

routed() { # routed HOST NETWORK COMMAND…: runs the command while the host has a route to that network
    on "$1" ip route add "$2" via $gateway && "${@:3}" && on "$1" ip route delete "$2"
}

learnt() { # learnt HOST: a pod there has an address, a name server and a domain as h1's file says
    local pod
    pod=$(k get pods --selector app=web --field-selector "spec.nodeName=$1" --output name | head -1) &&
        k get "$pod" --output 'jsonpath={.status.podIP}' | grep '^10\.50\.' &&
        k exec "$pod" -- grep -x 'nameserver 10.60.0.10' /etc/resolv.conf &&
        k exec "$pod" -- timeout 5 wget -qO- http://web.default.svc.ship.test/ | grep '^web-'
}

certified() { # certified HOST NAME: a client that verifies certificates reaches that master's API server by the name
    k --server "https://${address[$1]}:6443" --tls-server-name "$2" get --raw /version
}

mistake() { # mistake WORD TEXT: a file whose third line is TEXT is refused with that line's number and the word
    write h1 /root/wrong.yaml $'cluster-domain: ship.test\nnode-label: [deck=upper]\n'"$2" &&
        refused "$1" on h1 trireme config check /root/wrong.yaml && grep -E 'line 3\b|wrong.yaml:3\b' "$work/refused"
}

node_port() { # node_port NUMBER: h1's API server accepts it
    k --server "https://${address[h1]}:6443" create service nodeport "port-$1" --tcp 80 --node-port "$1"
}

moves_flags() {
    on h1 tee -a $flags <<<"kubelet --no-such-flag" && refused "no-such-flag" on h1 trireme upgrade --here &&
        on h1 sed -i /no-such-flag/d $flags && on h1 trireme upgrade --here && on h1 test ! -e $flags &&
        on h1 grep -e '^ *- .*--service-node-port-range=20000-32767' $config && until_true 60 node_port 20001
}

# survives FILE TEXT: with this line added, h1's units restart with the configuration that worked, and doctor names the file.
survives() {
    local before
    before=$(on h1 cat "$1") && write h1 "$1" "$before"$'\n'"$2" && refused "${1##*/}" on h1 trireme config apply &&
        on h1 systemctl restart trireme kubelet && until_true 60 node_port $((++port)) && renews h1 &&
        refused "${1##*/}" on h1 trireme doctor &&
        write h1 "$1" "$before" && on h1 trireme config apply && until_true 30 well
}

observer=h1
hosts h1 h2 h3 h4
step "a pod network that overlaps the host's is refused" refused "overlaps" on h1 trireme init --pod-network 10.92.0.0/16
step "networks that overlap each other are refused" refused "overlaps" on h1 trireme init --service-network 10.244.128.0/20
step "and nothing was changed" untouched h1
step "a file with a byte-order mark and CRLF is accepted" eval 'write h1 $config "$first" && on h1 trireme config check'
step "h1: trireme init" join_node h1 trireme init
step "the store is in the data directory" on h1 test -d /var/local/trireme/store -a ! -e /var/lib/trireme/store
step "the Node has its label" eval 'k get nodes --selector deck=upper --output name | grep -x node/h1'

join=$(on h1 trireme token create) master=$(on h1 trireme token create --master)
step "a host with another pod network is refused" refused "10.50.0.0/16" on h2 $join --pod-network 10.51.0.0/16
step "a host with a route into the pod network is refused" routed h2 10.50.7.0/24 refused "overlaps" on h2 $join
step "and nothing was changed" untouched h2
step "h2: trireme join --master" join_node h2 $master
step "h3 has no CA certificates, and a config.yml" on h3 sh -c 'rm -r /etc/ssl/certs && mkdir -p /etc/trireme &&
    printf "no-proxy: a.test, b.test\nkubelet-arg: --max-pods=200\n" >/etc/trireme/config.yml'
step "the file's name is refused" eval 'refused "rename it" on h3 trireme config check && refused "rename it" on h3 $join &&
    on h3 mv /etc/trireme/config.yml $config'
step "h3: trireme join" join_node h3 $join
step "its kubelet has the flag" eval 'k get node h3 --output "jsonpath={.status.capacity.pods}" | grep -x 200'
step "the demo app, with a pod on each" eval 'demo && spread'
for host in h1 h2 h3; do step "$host has the cluster's networks and domain" until_true 30 learnt $host; done
step "h4: trireme join --master, with a taint" join_node h4 $master --node-taint cargo=oars:NoSchedule
step "its Node has the taint" eval 'k get node h4 --output "jsonpath={.spec.taints[*].key}" | grep -w cargo'
step "certificates name the API's Service" eval 'certified h2 10.60.0.1 && certified h2 kubernetes.default.svc.ship.test'

step "a further name is not in the certificate" refused "not api.ship.test" certified h1 api.ship.test
step "it is added: trireme config apply" eval 'on h1 tee -a $config <<<"tls-san: [api.ship.test]" && on h1 trireme config apply'
for host in h1 h2 h4; do step "$host serves that name" until_true 90 certified $host api.ship.test; done
step "a quoted flag in /etc/trireme/flags overrides Trireme's" eval \
    'write h1 $flags "kube-apiserver --service-node-port-range=\"20000-32767\"" && on h1 trireme config apply && node_port 20000'
step "an upgrade moves it into config.yaml, unless it is wrong" moves_flags
step "it is changed there" eval 'on h1 sed -i s/20000-/10000-/ $config && on h1 trireme config apply && node_port 10000'

step "config check: a tab" mistake "tab" $'\tdedicated: true'
step "config check: an unknown key" mistake "pod-netwrok" "pod-netwrok: 10.50.0.0/16"
step "config check: a repeated key" mistake "cluster-domain" "cluster-domain: ship.test"
step "config check: a wrong value" mistake "pod-failover" "pod-failover: soon"
step "config check: an unknown flag of a component" mistake "no-such-flag" "kubelet-arg: [no-such-flag=1]"
step "config check: a missing file" mistake "does not exist" "kube-apiserver-arg: audit-policy-file=/missing"
step "config check: a network that cannot change" mistake "10.50.0.0/16" "pod-network: 10.51.0.0/16"
port=10000
step "a master survives an unknown key" survives $config "no-such-key: 1"
step "and an unknown flag" survives $config "kube-scheduler-arg: [no-such-flag]"
step "and a quote that is not closed" survives $config "kubelet-arg: ['node-labels=a=b]"
step "and a flag that fails only at the start" eval 'on h1 sed -i "s|--service-node-port-range=10000-32767|--tls-cert-file=/missing|" $config &&
    on h1 systemctl restart trireme && until_true 60 node_port $((++port)) && refused "h1: " on h1 trireme doctor'
