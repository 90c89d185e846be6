# Hosts with ufw and firewalld form a cluster, with nothing but the commands that init, join and doctor print.

. tests/hosts.d/cluster.sh
observer=h1

printed() { # printed COMMAND…: keeps the command's output, whether or not it fails
    "$@" 2>&1 | tee "$work/printed"
    true
}

follow() { # follow HOST: runs the firewall's commands in that output
    grep -E '^ *(ufw|firewall-cmd) ' "$work/printed" >"$work/commands" && on "$1" sh -ex <"$work/commands"
}

unblocked() { # unblocked HOST: doctor finds no problem, except that two masters are too few
    on "$1" trireme doctor --output json >"$work/problems" 2>"$work/untested"
    cat "$work/untested"
    json "[problem['at'] for problem in it] == ['store']" cat "$work/problems" && ! grep "Not tested" "$work/untested"
}

one_holder() { # exactly one master has the virtual IP
    { on h1 ip -brief address && on h2 ip -brief address; } | gives 1 grep -cF " $endpoint/"
}

joins_unblocked() { join_node h2 $master 2>&1 | tee /dev/stderr | prints_no blocks cat && master_nodes h1 h2; }

with_packages ufw
hosts h1
with_packages firewalld
hosts h2
step "h1: ufw enable" on h1 ufw --force enable
join_node h1 trireme init --endpoint $endpoint --yes >"$work/printed" 2>&1 &
init=$!
step "h1: trireme init warns of ufw" until_true 30 grep "warning: ufw blocks" "$work/printed"
step "h1: doctor has the commands too" until_true 60 eval 'refused "h1: ufw blocks TCP port 6443" on h1 trireme doctor &&
    grep -x " *ufw allow from 10.244.0.0/16" "$work/refused" && grep "^Service kubernetes: .* a pod on h1" "$work/refused"'
step "h1: with the commands of init, it finishes" eval 'follow h1 && wait $init'
master=$(on h1 trireme token create --master)
step "h2: trireme join names firewalld, and changes nothing" eval 'printed on h2 $master &&
    grep "warning: firewalld blocks" "$work/printed" && grep "nothing was changed" "$work/printed"'
step "h2: its commands" follow h2
step "h2: trireme join --master" joins_unblocked
step "an app on both" eval 'demo && placed | grep "h1.*h2"'
for host in h1 h2; do step "$host: DNS, Services, pods and kubelets answer" until_true 30 unblocked $host; done
step "each host reaches the other's pods through a node port" eval 'for host in h1 h2; do
    until_true 10 ip netns exec "$switch" curl --silent --fail --fail-early --max-time 2 --header "Connection: close" \
        "http://${address[$host]}:30080/?[1-20]" || break; ok=$host; done; [ "${ok:-}" = h2 ]'
step "one master has the virtual IP" one_holder
step "h2 closes a port, and h1's doctor has the command" eval 'on h2 firewall-cmd --remove-port=10250/tcp &&
    until_true 15 refused "h2: firewalld blocks TCP port 10250" on h1 trireme doctor && cp "$work/refused" "$work/printed" &&
    follow h2 && until_true 30 unblocked h1'
