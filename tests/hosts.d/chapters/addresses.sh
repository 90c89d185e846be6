# Hosts restart with other addresses: workers follow, masters are moved, with and without a virtual IP.

. tests/hosts.d/cluster.sh

readdress() { # readdress HOST ADDRESS: the host loses power, and boots with that address
    lose_power "$1" && address[$1]=$2 && boot "$1"
}

works() { # works HOST: its Node has the new address, and the API server verifies its kubelet there
    on h1 kubectl get node "$1" --output wide | grep " Ready .* ${address[$1]} " &&
        on h1 kubectl get --raw "/api/v1/nodes/$1/proxy/healthz"
}

routes() { # routes HOST OTHER: HOST has a route to the pods of OTHER
    on "$1" ip route | grep "^10\.244\..* via ${address[$2]} "
}

told() { # told MASTER: the master's log, doctor and status all recommend trireme move
    until_true 30 eval "on $1 journalctl -u trireme | grep -F 'trireme move'" &&
        refused "trireme move" on "$1" trireme doctor && on "$1" trireme status | grep -F "trireme move"
}

published() { # published MASTER: cluster-info has its address
    on h1 kubectl --namespace kube-public get configmap cluster-info --output yaml | grep -w "$1=${address[$1]}"
}

hosts h1 h2 h3
step "h1: trireme init" join_node h1 trireme init
step "h2: trireme join" join_node h2 $(on h1 trireme token create)
step "the worker restarts with another address" readdress h2 10.92.0.12
step "it follows by itself" until_true 60 eval 'works h2 && routes h1 h2'
step "the only master restarts with another address" readdress h1 10.92.0.11
step "its journal, doctor and status say so" told h1
step "another host's address is refused" refused "no interface" on h1 trireme move --address ${address[h2]}
step "h1: trireme move" eval 'on h1 trireme move | tee /dev/stderr | grep -F "trireme move --master ${address[h1]}"'
step "h2: trireme move --master" on h2 trireme move --master ${address[h1]}
step "both work" until_true 60 eval 'works h1 && works h2 && routes h2 h1 && published h1'
step "new join commands have the address" eval 'on h1 trireme token create | grep -F " ${address[h1]}:6443 "'

for host in h2 h1; do step "$host: trireme reset" on $host trireme reset --force; done
step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint
step "the only master restarts with another address" readdress h1 10.92.0.21
step "h1: trireme move" on h1 trireme move
master=$(on h1 trireme token create --master)
for host in h2 h3; do step "$host: trireme join --master" join_node $host $master; done
step "one of three masters restarts with another address" readdress h3 10.92.0.13
step "its journal, doctor and status say so" told h3
step "h3: trireme move" on h3 trireme move
step "the other masters follow" until_true 60 eval \
    'works h3 && published h3 && on h2 grep -F "${address[h3]}:6443" /etc/trireme/haproxy.cfg && on h1 trireme doctor'
step "h1 loses its power" lose_power h1
step "the moved master counts for the majority" until_true 30 writes h3 --request-timeout=2s
