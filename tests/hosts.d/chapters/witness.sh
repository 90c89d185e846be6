# Two masters and a witness outlive either master. When both are lost, the witness has the data.

. tests/hosts.d/cluster.sh

observer=h1
leads() { on "$1" trireme status | grep "^$1 .* leader "; } # leads HOST

only_the_store() {
    prints_no ':(6443|102[0-9][0-9]) ' on h3 ss -Hltn && refused NotFound k get node h3 && refused "runs no pods" on h3 trireme node enable
}

not_balanced() { on h1 grep -F ${address[h2]} /etc/trireme/relay.yaml && greps_none h1 -F ${address[h3]} /etc/trireme/relay.yaml; }

hosts h1 h2 h3
step "h1: trireme init, with a virtual IP and a tunnel" join_node h1 trireme init --endpoint $endpoint --pod-tunnel vxlan
master=$(on h1 trireme token create --master)
step "one master needs no witness" refused "join another master first" on h3 $master --witness
step "h2: trireme join --master" on h2 $master
step "h3: trireme join --master --witness" on h3 $master --witness
step "it runs only the store" only_the_store
step "status shows it, and doctor finds nothing" until_true 40 eval 'on h1 trireme status | grep "^h3 *witness .* Ready *follower" && well && on h3 trireme doctor'
step "no request is balanced to it" not_balanced
for pair in h1:h2 h2:h1; do
    lost=${pair%:*} observer=${pair#*:}
    step "$lost loses power, and $observer leads" eval 'lose_power $lost && until_true 30 writes $observer --request-timeout 3s && until_true 20 leads $observer'
    step "$lost comes back" eval 'boot $lost && until_true 90 well'
done
step "both masters are lost" eval 'k create configmap last && sleep 2 && lose_power h1 && lose_power h2 && refused "trireme restore" on h3 trireme recover --yes'
observer=h3
step "trireme restore makes the witness a master" eval 'on h3 trireme restore --to-time latest --force && k get configmap last'
