# A master's leave and a recovery are killed at each step; the masters that the recovery has given up come back, and a worker refuses them.
# A damaged log is no obstacle.

. tests/hosts.d/cluster.sh

observer=h1

cable() { # cable HOST nomaster | cable HOST master br0
    ip -n "$switch" link set "$@"
}

stopped() { # stopped HOST: it says why, and neither restarts nor holds the virtual IP
    on "$1" journalctl -b -u trireme -u kubelet | grep "recovered or restored without it" &&
        inactive "$1" trireme kubelet trireme-keepalived && prints_no "inet $endpoint/" on "$1" ip address
}

bound() { # bound NODE [FLAG…]: creates a pod there that no taint evicts
    k run bound --image=trireme.local/pause:1 "${@:2}" --overrides "{\"spec\": {\"nodeName\": \"$1\", \"tolerations\": [{\"operator\": \"Exists\"}]}}"
}

replugged() { cable "$1" master "$2" && on "$1" ip neighbour flush all; } # replugged HOST BRIDGE

meets_recovered() { # h4 and h1 get a network of their own
    ip -n "$switch" link add br1 type bridge && ip -n "$switch" link set br1 up && cable h1 master br1 && replugged h4 br1 &&
        until_true 60 renews h4 && on h4 test -s /var/lib/trireme/config/history-seen
}

refuses_former() { # h4 says why, and has not started the pod of the former masters
    local observer=h2
    until_true 60 prints "older history" on h4 journalctl -b -u kubelet && sleep 5 &&
        prints_no startTime k --kubeconfig /etc/kubernetes/admin.conf get pod bound --output yaml
}

needed_master_stays() {
    on h2 systemctl stop trireme && refused "h2 does not answer" on h3 trireme leave --yes &&
        prints_no SchedulingDisabled k get node h3 && on h2 systemctl start trireme
}

damaged_log() { # damaged_log HOST: the second half of each of its files is overwritten
    on "$1" sh -ec 'systemctl stop trireme; cd /var/lib/trireme/store/member/log; ls -l
        for file in *; do dd if=/dev/urandom of=$file bs=1 seek=$(($(stat -c %s $file) / 2)) count=4096 conv=notrunc status=none; done'
}

hosts h1 h2 h3 h4
step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint
master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
step "h4: trireme join" eval 'join_node h4 $(on h1 trireme token create)'

step "a master that the majority needs cannot leave" needed_master_stays
step "h3: trireme leave, killed at each step" eval 'until_true 30 well && killed_at_each_step h3 trireme leave --yes'
step "it has left" eval 'refused "not found" k get node h3 && on h3 test ! -e /etc/kubernetes/pki -a ! -e /var/lib/trireme/store'
step "h3 joins again" eval 'join_node h3 $master && k create configmap before && until_true 30 on h1 grep -w h3 /etc/trireme/host.json'

step "h1 is cut off, and the others go on" eval 'cable h1 nomaster && until_true 30 writes h2 --request-timeout=2s'
step "a half-recovered master does not start" eval 'killed_after "set aside a copy" h1 trireme recover --yes &&
    on h1 systemctl start trireme && until_true 10 eval "on h1 journalctl -u trireme | grep \"recover was interrupted\""'
step "h1: trireme recover, killed at each step" eval 'record=/var/lib/trireme/recovering killed_at_each_step h1 trireme recover --yes |
    tee "$work/output"'
step "it has its data, and a copy of the former store" eval 'k get configmap before && grep "set aside in" "$work/output" &&
    on h1 sh -c "ls /var/lib/trireme-set-aside/*-recover/store/member/identity"'
step "the worker reaches the recovered master" meets_recovered
step "it refuses the former masters" eval 'observer=h2 bound h4 --kubeconfig /etc/kubernetes/admin.conf && replugged h4 br0 && refuses_former'
step "also after its reboot" eval 'crash h4 && boot h4 && refuses_former'
step "the former masters reach it, and stop" eval 'cable h1 master br0 && until_true 40 stopped h2 && until_true 40 stopped h3'
step "the cluster is the recovered one" eval 'until_true 30 writes h1 --request-timeout=2s && until_true 60 renews h4'
step "they stay stopped while they cannot reach it" eval 'cable h1 nomaster && each crash h2 h3 && each boot h2 h3 &&
    until_true 20 stopped h2 && until_true 20 stopped h3 && cable h1 master br0 && until_true 10 on h2 busybox ping -c 1 -W 1 ${address[h1]}'
step "doctor there says so, and recover is refused" eval 'refused "trireme reset" on h2 trireme doctor &&
    refused "runs without this master" on h2 trireme recover --yes'
step "a reset there sets the later writes aside" eval 'on h2 trireme reset --force | grep "set aside in" &&
    on h2 sh -c "ls /var/lib/trireme-set-aside/*-reset/store/member/identity"'
step "the other one is removed, and its pod at once" eval 'bound h3 && until_true 60 on h1 trireme remove h3 && master_nodes h1 &&
    refused "not found" k get pod bound'
step "h2 joins again" eval 'join_node h2 $(on h1 trireme token create --master) && k create configmap after'
step "h2 is lost, and the log of h1 is damaged" eval 'lose_power h2 && damaged_log h1'
step "h1 cannot repair itself" eval 'on h1 systemctl start --no-block trireme && until_true 30 prints "damaged" on h1 journalctl -b -u trireme'
step "trireme recover continues from its state" eval 'on h1 trireme recover --yes && k get configmap before after && writes h1'
step "its store outlasts a power cut" eval 'crash h1 && boot h1 && until_true 60 writes h1 --request-timeout=2s && k get configmap after'
