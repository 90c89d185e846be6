# Three masters that have no IPv4 address, with a virtual IP.

. tests/hosts.d/network.sh

endpoint=fd00:92::100

renumber() { # renumber HOST
    address[$1]=fd00:92::${1#h}
    on "$1" ip -4 address flush dev eth0 && on "$1" ip address add "${address[$1]}/64" dev eth0 nodad
}

hosts h1 h2 h3
step "the hosts have only IPv6" eval 'renumber h1 && renumber h2 && renumber h3 && ip -n $switch address add fd00:92::254/64 dev br0 nodad'
step "ranges of IPv4 are refused" refused "give an IPv4 address" on h1 trireme init --address "${address[h1]}"
step "h1: trireme init" join_node h1 trireme init --endpoint "[FD00:92::100]" --pod-network fd00:244::/56 --service-network fd00:96::/112
master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
step "an app on every node" web_everywhere
step "pods reach pods" until_true 30 eval 'reaches h1 h2 1 && reaches h2 h3 1'
step "the Service, by its name and its node port" until_true 30 eval 'balanced h2 && host_gets "" "$(url ${address[h3]} 30080)"'
step "trireme doctor finds nothing" until_true 30 well
observer=h2
step "the API outlives the first master" eval 'lose_power h1 && until_true 30 writes h2 --request-timeout 3s'
