# A master is restored in place, also when killed. Then hosts with new names and addresses replace it, with each kind of endpoint.

. tests/hosts.d/cluster.sh
observer=h1
address[h5]=10.93.0.5

has() { [ "$(k get configmaps --output name | grep -v kube-root-ca | xargs)" = "$*" ]; }
files() { on h1 sh -c 'find /etc/kubernetes /etc/trireme -type f | sort | xargs sha256sum; ls -A /var/lib | grep -v trireme-set-aside'; }
said() { grep -F -- "$1" "$work/said"; }
restores() { join_node "$1" trireme restore "${@:2}" 2>&1 | tee "$work/said"; } # restores HOST ARGUMENT…

claim() { # a pod on h1 writes to the local volume of the claim "data"
    k apply -f - <<'END' && k wait pod writer --for condition=Ready --timeout 60s
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  terminationGracePeriodSeconds: 0
  nodeSelector: {kubernetes.io/hostname: h1}
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
  - name: writer
    image: trireme.local/pause:1
    command: [sh, -c, "echo kept >>/data/file; sleep 9999"]
    volumeMounts: [{name: data, mountPath: /data}]
END
}

save() { # save HOST: its backup becomes /shared/saved
    on "$1" trireme backup "/root/saved-$SECONDS" && on "$1" sh -c 'cat "$(ls -t /root/saved-* | head -1)"' >"$shared/saved"
}

follows() { # follows COMMAND: the restore has printed this command, and with it the worker finds the cluster
    said "  $1" && on h2 $1 && works
}

works() { # the observer and the worker are the only Nodes, and the API reaches the worker
    renews h2 && until_true 30 k get --raw /api/v1/nodes/h2/proxy/healthz &&
        [ "$(k get nodes --output name | sort | xargs)" = "$(printf 'node/%s\n' h2 $observer | sort | xargs)" ] && has configmap/early
}

names_only() { # names_only URL: the kubeconfigs and cluster-info have this server
    on $observer sh -c 'cat /etc/kubernetes/*.conf /root/.kube/config; kubectl -n kube-public get configmap cluster-info -o yaml' |
        grep -o 'https://[a-z0-9.]*:[0-9]*' | sort -u | diff - <(echo "$1")
}

no_virtual_ip() { inactive $observer trireme-keepalived && [ "$(on $observer ip -4 -o address show eth0 | wc -l)" = 1 ]; }
name_leads_to() { for host in h2 "$2"; do on "$host" sh -c "sed -i /api.test/d /etc/hosts && echo $1 api.test >>/etc/hosts" || return 1; done; }

other_subnet() { # the switch routes between the subnets of h2 and h5
    ip -n $switch address add 10.93.0.254/24 dev br0 && ip netns exec $switch sysctl -qw net.ipv4.ip_forward=1 &&
        on h5 ip route add 10.92.0.0/24 via 10.93.0.254 && on h2 ip route add 10.93.0.0/24 via $gateway
}

balancer() { # a load balancer at port 7443 of the gateway, for h1 and h5
    printf '%s\n' defaults 'mode tcp' 'timeout connect 1s' 'timeout client 1h' 'timeout server 1h' 'listen api' "bind $gateway:7443" \
        "server h1 ${address[h1]}:6443 check inter 300 rise 1" "server h5 ${address[h5]}:6443 check inter 300 rise 1" >"$work/haproxy.cfg"
    serve haproxy -f "$work/haproxy.cfg"
}

only_checked() {
    prints "can be restored" on h1 trireme restore --check /shared/saved &&
        prints 'systemctl disable --now trireme$' on h3 trireme restore --check /shared/saved &&
        prints_no trireme on h3 ls -A /var/lib && gives "$before" files
}

wrong_restores() {
    cp "$shared/saved" "$shared/damaged" &&
        printf damaged | dd of="$shared/damaged" bs=1 seek=$(($(stat -c %s "$shared/saved") - 9000)) conv=notrunc &&
        refused "another copy" on h1 trireme restore --force /shared/damaged &&
        refused "is a worker" on h2 trireme restore --force /shared/saved && refused "use --yes" on h1 trireme restore /shared/saved &&
        gives "$before" files && has configmap/early configmap/later
}

own_files_are_kept() {
    on h1 grep "maxPods: 77" /var/lib/kubelet/config.yaml && on h1 grep mine /etc/kubernetes/pki/oidc.crt &&
        gives kept on h1 sh -c 'cat /var/lib/kubelet/local-volumes/*/file' && prints_no trireme-restore on h1 ls -A /var/lib/trireme
}

hosts h1 h2 h3 h4 h5
step "h1: trireme init" join_node h1 trireme init
step "h2: trireme join" eval 'join_node h2 $(on h1 trireme token create)'
step "a volume, an edit of the kubelet's file, and a backup" eval 'claim && k create configmap early &&
    on h1 sh -c "echo \"maxPods: 77\" >>/var/lib/kubelet/config.yaml; echo mine >/etc/kubernetes/pki/oidc.crt" && save h1 && sleep 2'
moment=$SECONDS
step "a later change" eval 'sleep 4 && k create configmap later'
before=$(files)
step "--check changes nothing" only_checked
step "a damaged snapshot, a worker and missing consent are refused" wrong_restores
step "a killed restore blocks other commands, and is taken back" eval 'killed_after "the store, certificates" h1 trireme restore --force /shared/saved &&
    refused "is unfinished" on h1 trireme restore --force --to-time latest && refused "is unfinished" on h1 trireme init &&
    record=/var/lib/trireme/unfinished-restore.json killed_at_each_step h1 trireme restore --roll-back --force &&
    [ "$(files)" = "$before" ] && until_true 30 has configmap/early configmap/later'
step "a restore to a relative time is killed at each step" eval 'killed_after "stop" h1 trireme restore --force --to-time $((ago = SECONDS - moment))s &&
    sleep 5 && killed_at_each_step h1 trireme restore --force --to-time ${ago}s && works'
step "the host's own files and the volume are as they were" own_files_are_kept
step "the finished restore is taken back" eval 'on h1 trireme restore --roll-back --force && until_true 30 has configmap/early configmap/later'
step "the claim is deleted with its data" eval 'k delete pod writer && k delete pvc data &&
    until_true 30 on h1 sh -c "! ls /var/lib/kubelet/local-volumes/pvc-*" && on h1 rm -r /var/lib/kubelet/local-volumes/.deleted'
step "a master without its store and keys is restored" eval 'on h1 sh -c "systemctl stop trireme && rm -r /var/lib/trireme/store /etc/kubernetes/pki" &&
    restores h1 --force /shared/saved && works'
step "the claim without a directory is listed" eval 'said "directories of these claims are missing" && said "  default/data: "'

observer=h3
step "no endpoint: h3 replaces h1" eval 'lose_power h1 && restores h3 /shared/saved && no_virtual_ip && names_only https://${address[h3]}:6443'
step "the claim on the former master is listed" eval 'said "on a former master" && said "  default/data: "'
step "a worker refuses an address without its cluster" refused "nothing was changed" on h2 trireme move --master ${address[h4]}
step "the worker follows" follows "trireme move --master ${address[h3]}"
step "an app runs, and DNS answers" eval 'demo && until_true 60 by_name && k delete deployment web'

step "--endpoint gives it a virtual IP" eval 'save h3 && restores h3 --force /shared/saved --endpoint $endpoint &&
    said "takes $endpoint as a virtual IP" && names_only https://$endpoint:6443'
step "the worker follows" follows "trireme move --endpoint $endpoint:6443"
observer=h4
step "a virtual IP: h4 replaces h3" eval 'save h3 && lose_power h3 && restores h4 /shared/saved && said "Workers reconnect" && works'
observer=h5
step "h5 replaces h4 in another subnet" eval 'other_subnet && lose_power h4 && restores h5 /shared/saved && no_virtual_ip &&
    said "no longer at the virtual IP" && names_only https://${address[h5]}:6443'
step "the worker follows" follows "trireme move --master ${address[h5]}"

step "--endpoint names a load balancer" eval 'balancer && restores h5 --force /shared/saved --endpoint $gateway:7443 &&
    follows "trireme move --endpoint $gateway:7443"'
observer=h1
step "a load balancer: h1 replaces h5" eval 'save h5 && lose_power h5 && boot h1 && on h1 trireme reset --force &&
    restores h1 /shared/saved && no_virtual_ip && names_only https://$gateway:7443 && works'

step "--endpoint gives a DNS name" eval 'name_leads_to ${address[h1]} h1 && restores h1 --force /shared/saved --endpoint api.test &&
    follows "trireme move --endpoint api.test:6443"'
observer=h3
step "a DNS name that still leads to h1: h3 replaces it" eval 'save h1 && lose_power h1 && boot h3 && on h3 trireme reset --force &&
    name_leads_to ${address[h1]} h3 && on h3 trireme restore /shared/saved | grep "does not lead to this host yet, and" && no_virtual_ip'
step "the cluster works once the name leads to h3" eval 'name_leads_to ${address[h3]} h3 && until_true 60 works'
