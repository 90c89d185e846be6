# A cluster without a balancer: each worker balances over the masters itself, and its firewall drops forwarded packets.

. tests/hosts.d/cluster.sh

accepts() { # accepts HOST NUMBER: iptables' FORWARD chain has that number of rules for pods
    on "$1" iptables --wait 5 -S FORWARD | gives "$2" awk '/comment "?trireme"? / { rules++ } END { print rules + 0 }'
}

# The relay keeps one connection of its own to each master, which carries no client's request.
declare -A checks
find_checks() { # find_checks HOST: of its connections to h1, that one has received the most segments
    checks[$1]=$(on "$1" ss -HtniO state established dst "${address[h1]}:6443" |
        sed -E 's/^[0-9 ]+ ([0-9.:]+) .* data_segs_in:([0-9]+) .*/\2 \1/' | sort -n | tail -1 | cut -d' ' -f2 | grep :)
}

moved() { # moved HOST: the host's API connections go to masters other than h1
    local open
    open=$(on "$1" ss -Htn state established dport = :6443 | grep -vF "${checks[$1]} ")
    ! grep -F "${address[h1]}:" <<<"$open" && grep -E "(${address[h4]}|${address[h5]}):" <<<"$open"
}

hosts h1 h2 h3 h4 h5
step "h1: trireme init" on h1 trireme init --dedicated
join=$(on h1 trireme token create)
step "h2: trireme join, with the only master there is" join_node h2 $join
master=$(dedicated)
for host in h4 h5; do step "$host: trireme join --master" on $host $master; done
all="${address[h1]}:6443,${address[h4]}:6443,${address[h5]}:6443"
step "new lines name all masters" until_true 30 eval 'on h4 trireme token create | grep -F " $all "'
join=$(on h4 trireme token create)
step "an address twice is refused" refused "stands twice" on h3 ${join/$all/$all,${address[h4]}}
join=${join/$all/${address[h2]}:6443,$all}
step "h3: trireme join, past an address that does not answer" join_node h3 $join
step "h2 knows the later masters" until_true 30 on h2 grep -F "${address[h5]}:6443" /etc/trireme/relay.yaml
step "its relay has no privileges" until_true 10 runs_relay h2
for host in h2 h3; do step "$host drops forwarded packets, as with Docker" on $host iptables --wait 5 -P FORWARD DROP; done
step "those of pods are accepted" until_true 30 eval 'accepts h2 2 && accepts h3 2'
step "an app on both workers" app
for host in h2 h3; do step "it answers $host by its name" until_true 60 answers $host; done
step "h1 loses its power" eval 'find_checks h2 && find_checks h3 && lose_power h1'
for host in h2 h3; do step "$host has moved on" until_true 2 moved $host; done
for host in h2 h3; do step "$host renews its lease" renews $host; done
step "new pods run" eval 'on h4 kubectl scale deployment web --replicas=4 &&
    on h4 kubectl rollout status deployment web --timeout=60s'
step "h2: trireme reset" on h2 trireme reset --force
step "nothing of its balancer is left" on h2 sh -c '! systemctl cat trireme-haproxy && ! ls /etc/trireme'
step "nor of its rules in iptables" accepts h2 0
