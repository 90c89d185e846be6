# A running cluster changes its endpoint without SSH: from none to a virtual IP, to another, and back to none. Its app is polled.

. tests/hosts.d/cluster.sh

observer=h1
change() { app_polled h3 on h1 trireme change "$@"; }
addresses() { on h1 ip address && on h2 ip address; }

uses() { # uses SERVER [ADDRESS]: the worker's kubelet uses the server, and new hosts are told the address
    on h3 grep -F "https://$1:6443" /etc/kubernetes/kubelet.conf && on h1 trireme token create | grep -F "join ${2:-$1}:6443" &&
        renews h3 && renews h2 && writes h2
}

to_virtual_ip() { change --endpoint $endpoint && uses $endpoint && inactive h3 trireme-haproxy; }

to_another() {
    change --endpoint 10.92.0.101 && uses 10.92.0.101 && prints "inet 10.92.0.101/" addresses && prints_no "inet $endpoint/" addresses
}

to_none() { change --endpoint none && uses 127.0.0.1 ${address[h1]} && prints_no "inet 10.92.0.101/" addresses; }

hosts h1 h2 h3
step "h1: trireme init" join_node h1 trireme init
step "h2 joins as a master, h3 as a worker" eval 'join_node h2 $(on h1 trireme token create --master) && join_node h3 $(on h1 trireme token create)'
step "the demo app" demo
step "an endpoint that leads nowhere is not used" eval 'refused "does not answer at https://$gateway:6443" change --endpoint $gateway && change --roll-back'
step "trireme change --endpoint $endpoint" to_virtual_ip
step "to another virtual IP" to_another
step "to none" to_none
step "the same again changes nothing" eval 'on h1 trireme change --endpoint none | grep "has that already"'
