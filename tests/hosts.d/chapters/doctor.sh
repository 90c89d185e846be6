# trireme doctor finds faults of its own host and of others, each within 10 s, and is content once they are corrected.

. tests/hosts.d/cluster.sh
observer=h1
healthy="No problem was found, but a new machine could not get everything back." # The cluster has no bucket.

in_time() { # in_time HOST [COMMAND]: doctor, or that command, ends within 10 s. Its output is in $work/answer
    local start=${EPOCHREALTIME/./}
    on "$1" trireme "${2:-doctor}" >"$work/answer" 2>&1
    cat "$work/answer"
    [ $((${EPOCHREALTIME/./} - start)) -lt 10000000 ] || { echo "too late" | tee "$work/late"; false; }
}

finds() { # finds HOST PATTERN…: doctor on the host prints all patterns, and is not content
    local pattern
    in_time "$1" && ! grep -qF "$healthy" "$work/answer" || return 1
    for pattern in "${@:2}"; do grep -q -- "$pattern" "$work/answer" || return 1; done
}

content() {
    until_true 30 eval 'in_time h1 && grep -xF "$healthy" "$work/answer"'
}

follow() { # follow HOST: runs the nft commands that doctor has printed
    grep '^ *nft ' "$work/answer" | on "$1" sh -ex
}

rule() { # rule HOST HOOK POLICY [RULE]: adds a base chain to the table `inet own`
    on "$1" nft "add table inet own; add chain inet own $2 { type filter hook $2 priority 0; policy $3; }; ${4:+add rule inet own $2 $4}"
}

no_rules() { # no_rules HOST
    on "$1" nft delete table inet own
}

versions() { # the versions of the objects in which hosts publish their faults
    k get --namespace kube-system configmap/trireme-faults node/h4 --output 'jsonpath={.items[*].metadata.resourceVersion}'
}

volume() { # a pod on h4 has used the local volume of the claim `data`
    k apply --filename - <<'END' && k wait --for=condition=Ready pod/database --timeout=30s
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: database}, spec: {
  nodeSelector: {kubernetes.io/hostname: h4}, volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: main, image: "trireme.local/pause:1", volumeMounts: [{name: data, mountPath: /data}]}]}}
END
}

full_disk() { # h1 starts with its store on a disk that has no free space
    on h1 sh -ec 'cd /var/lib/trireme; mkdir store; mount -t tmpfs -o size=$(($(du -sk away | cut -f1) + 64))k tmpfs store
        cp -a away/. store; ! cat /dev/zero >store/filler; systemctl restart --no-block trireme'
}

member_lags() { # a follower hears heartbeats, and gets no entries
    local host
    host=$(on h1 trireme status | awk '$5 == "follower" { print $1; exit }') &&
        rule "$host" input accept "tcp dport 2380 meta length > 1400 drop" &&
        until_true 20 k annotate --overwrite namespace default "large=$(printf %03000d 0)" &&
        until_true 40 finds h1 "^$host: its store member lags behind the leader by" &&
        prints "^$host .* follower .* entr.*, [0-9]* s$" on h1 trireme status && no_rules "$host"
}

all_tested() { content && until_true 10 prints_no "Not tested" well; }

programs_hang() {
    local program
    for program in nft systemctl kubectl; do
        on h1 install -D --mode 755 /dev/stdin /root/hanging/$program <<<$'#!/bin/sh\nexec sleep 100' || return 1
    done
    exits_with 1 on h1 PATH=/root/hanging:/usr/sbin:/usr/bin timeout 10 trireme doctor >"$work/answer" &&
        grep "cannot check this host's firewall: no answer" "$work/answer" && grep "cannot check this host's units" "$work/answer"
}

hosts h1 h2 h3 h4
step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint
master=$(on h1 trireme token create --master)
step "h2: trireme join --master" join_node h2 $master
step "h3: trireme join --master --no-kubelet" on h3 $master --no-kubelet
step "h4: trireme join" join_node h4 $(on h1 trireme token create)
step "the demo app, with a pod on each Node" eval 'demo && [ "$(placed)" = "h1 h2 h4" ]'
step "nothing is wrong, and all was tested" all_tested
target=1 step "that takes little time" well
step "a master without a kubelet says what it cannot test" eval 'until_true 10 on h3 trireme doctor && in_time h3 &&
    grep -xF "$healthy" "$work/answer" && grep "Not tested: the network from a pod" "$work/answer"'
step "a worker points to a master" refused "run this on a master" on h4 trireme doctor
step "hosts without news write nothing" eval 'before=$(versions) && sleep 6 && [ "$(versions)" = "$before" ]'

step "another host drops forwarded packets" eval 'rule h4 forward drop &&
    finds h1 "^h4: its pods do not answer a pod on h1" && until_true 10 finds h1 "^h4: nftables. chain inet own forward blocks"'
step "that host knows it too" finds h4 "^h4: nftables. chain inet own forward blocks forwarded packets from pods"
step "the printed commands correct it" eval 'follow h4 && content && no_rules h4'
step "this host rejects them in its last rule" eval 'rule h1 forward accept reject &&
    finds h1 "^h1: nftables. chain" "^h1: its pods do not reach those of h2, h4" "^cluster DNS: " && follow h1 && content && no_rules h1'
step "this host keeps its pods from the API" eval 'rule h1 input accept "ip saddr 10.244.0.0/16 drop" &&
    finds h1 "blocks connections from pods to the API" "^Service kubernetes: " && no_rules h1'
step "a kubelet's port is closed" eval 'rule h4 input accept "tcp dport 10250 drop" &&
    finds h1 "^h4: its kubelet at ${address[h4]} does not answer h1, h2, h3" && no_rules h4'
step "only for one master" eval 'rule h4 input accept "ip saddr ${address[h2]} tcp dport 10250 reject" &&
    finds h1 "^h4: its kubelet at ${address[h4]} does not answer h2," && no_rules h4 && content'
step "a store member loses large packets" eval 'member_lags && content'

follows_relay() { # each master in turn is the only one whose relay runs
    local host other
    for host in h1 h2 h3; do
        on $host systemctl start trireme-haproxy || return 1
        for other in h1 h2 h3; do [ $other = $host ] || on $other systemctl stop trireme-haproxy || return 1; done
        until_true 5 prints "inet $endpoint/" on $host ip address && until_true 10 k --request-timeout 2s get nodes || return 1
    done
    on h1 systemctl start trireme-haproxy && on h2 systemctl start trireme-haproxy && content
}
step "the virtual IP follows the relay" follows_relay

balancer=(trireme-keepalived trireme-haproxy)
step "the virtual IP cannot move" eval 'on h2 systemctl stop "${balancer[@]}" && on h3 systemctl stop "${balancer[@]}" &&
    until_true 5 finds h1 "^h2: the unit trireme-keepalived does not run" "^h3: the unit trireme-haproxy does not run"'
step "no master serves the endpoint" eval 'on h1 systemctl stop "${balancer[@]}" &&
    finds h1 "^API: " "^h1: the unit trireme-haproxy" "^h2: the unit trireme-haproxy" "^Not tested: everything that needs the API"'
step "they start again" eval 'on h1 systemctl start "${balancer[@]}" && on h2 systemctl start "${balancer[@]}" &&
    on h3 systemctl start "${balancer[@]}" && content'

step "cluster DNS has no pods" eval 'k --namespace kube-system scale deployment kube-dns --replicas 0 &&
    until_true 10 finds h1 "^cluster DNS: it has no ready pod"'
step "the printed command corrects it" eval 'grep -o "kubectl -n kube-system scale.*" "$work/answer" | on h1 sh -ex && content'
step "a bound volume's folder is missing" eval 'volume && on h4 sh -c "mv /var/lib/kubelet/local-volumes/pvc-* /var/lib" &&
    finds h1 "^h4: the local volume pvc-.* of the claim default/data is missing" &&
    on h4 sh -c "mv /var/lib/pvc-* /var/lib/kubelet/local-volumes"'
step "a master, and a worker with a volume, have no Node" eval 'k cordon h2 h4 && k delete node h2 h4 &&
    until_true 20 finds h1 "^h2: this master has a kubelet, but no Node" "^h4: the local volume .* on a host that has no Node"'
step "a restart of their kubelets corrects it" eval 'on h2 systemctl restart kubelet && on h4 systemctl restart kubelet && content'

step "programs hang" programs_hang
step "a master is alone, and the others are silent" eval 'lose_power h2 && lose_power h3 &&
    finds h1 "^store: 1 of 3 members answer" "may still be running" "^h2: not ready" && in_time h1 status'
step "its store is missing" eval 'on h1 systemctl kill --signal=KILL trireme && on h1 systemctl stop trireme &&
    on h1 mv /var/lib/trireme/store /var/lib/trireme/away && finds h1 "^h1: this master.s store .* is missing"'
step "its disk is full" eval 'full_disk && finds h1 "^h1: the disk of /var/lib/trireme/store is full"'
step "no answer was late" test ! -e "$work/late"
