# A cluster of kubeadm, with Kubernetes' own programs (TRIREME_UPSTREAM), is taken over, goes back, and is taken over for good.
# It then gets the safe defaults.

. tests/hosts.d/cluster.sh
. tests/hosts.d/kubeadm.sh
observer=h1
takeover="trireme takeover --without goaway-chance"

shop() { # shop GREETING: installs or upgrades the chart, and waits until its Service answers with the greeting
    on h1 helm upgrade --install shop /shared/kubeadm/chart --set "greeting=$1" --wait --wait-for-jobs --timeout 5m &&
        until_true 60 greets h1 "$1"
}

greets() { # greets HOST GREETING: the host's node port leads to the app
    ip netns exec $switch curl --silent --max-time 5 "http://${address[$1]}:30080/" | grep -x "$2"
}

containers() { # the running containers of h1, but those of the control plane, with their processes
    on h1 ctr --namespace k8s.io containers list --quiet 'labels."io.kubernetes.pod.name"~="^(web|database|agent|kube-proxy)-"' |
        grep -Ff - <(on h1 ctr --namespace k8s.io tasks list) | grep RUNNING | sort
}

objects() {
    k get --all-namespaces --output json --show-managed-fields \
        "$(k api-resources --verbs watch --output name | paste -sd,)"
}

remember() {
    containers >"$work/containers" && [ "$(wc -l <"$work/containers")" = 8 ] && objects >"$work/before.json" &&
        k create token default >"$work/bound" &&
        k get secret token --output 'go-template={{.data.token | base64decode}}' >"$work/legacy" &&
        on h1 systemctl show --property MainPID kubelet >"$work/kubelet"
}

same_containers() {
    containers | diff "$work/containers" -
}

leads() { # leads LEASE: the Lease was renewed in Trireme's store, whose revisions begin above a billion
    [ "$(k --namespace kube-system get lease "$1" --output 'jsonpath={.metadata.resourceVersion}')" -gt 1000000000 ]
}

same_objects() { # after the new controllers have had time to disagree
    until_true 90 leads kube-controller-manager && until_true 90 leads kube-scheduler && renews h1 && renews h1 &&
        objects >"$work/after.json" || return 1
    cp "$work"/{before,after}.json "$output/" # for a look after a failure
    python3 "$repository/tests/hosts.d/kubeadm/compare.py" "$work"/{before,after}.json | tee "$work/compared" && note "$(<"$work/compared")"
}

accepted() { # accepted HOST FILE: the API at that host's address accepts the service account token
    ip netns exec $switch curl --silent --fail --insecure --header @- "https://${address[$1]}:6443/api" <<<"Authorization: Bearer $(<"$2")"
}

files() { # a checksum of everything that a takeover would change on h1
    on h1 sh -c 'find /etc/kubernetes* /etc/trireme /var/lib/trireme -type f 2>/dev/null | sort | xargs sha256sum' | sha256sum
}

refuses() { # refuses TEXT FLAG…: the takeover fails with that message, and changes nothing
    local before
    before=$(files) && refused "$1" on h1 $takeover "${@:2}" && [ "$(files)" = "$before" ]
}

interrupt() { # kills a takeover that has begun to stop the old control plane
    on h1 sh -c "$takeover"' & while [ -e /etc/kubernetes/manifests/kube-apiserver.yaml ] && kill -0 $!; do sleep 0.1; done; kill -KILL $!'
}

until_done() { # until_done HOST FLAG…: kills the takeover at each step. A run that undoes an interrupted one is followed by another
    killed_at_each_step "$1" sh -c "$takeover ${*:2} || $takeover ${*:2}"
}

old_serves() { # Kubernetes' own API server is ready, and hears from the kubelet
    until_true 180 k get widget shop && until_true 90 renews h1 && prints_no trireme k version
}

plain='example|ZXhhbXBsZQ==' # the Secret's value in protobuf and in JSON
stored() { etcdctl_h1 get "/registry/secrets/default/$1" --print-value-only | tr -cd '[:print:]'; } # stored SECRET
old_server() { on h1 pidof kube-apiserver; }

edit_old_server() { # edit_old_server SCRIPT: sed changes its manifest, and it restarts
    local before
    before=$(old_server) && on h1 sh -ec 'sed "$0" /etc/kubernetes/manifests/kube-apiserver.yaml >/root/edited
        mv /root/edited /etc/kubernetes/manifests/kube-apiserver.yaml' "$1" && until_true 120 differs_from "$before" old_server && old_serves
}

decrypt() { # the old cluster gives up its encryption at rest
    on h1 sed -i 's/providers: \[/&identity: {}, /' /etc/kubernetes/encryption/config.yaml && edit_old_server 's/event-ttl=2h/event-ttl=120m/' &&
        k get secrets --all-namespaces --output json | k replace -f - && edit_old_server '/--encryption-provider-config/d; s/=120m/=2h/' &&
        prints "$plain" stored shop
}

has() { prints "^$1 .* $2$" on $observer trireme config show; } # has KEY VALUE

privileged_pod() {
    k create namespace agents && until_true 30 k --namespace agents run pod --image test.local/busybox:1 --privileged &&
        k --namespace agents wait --for condition=Ready --timeout 2m pod/pod
}

waits_for_way_back() {
    prints "by deleting /etc/kubernetes.kubeadm on h1" diagnosis h2 && has hardening none && prints "$plain" stored shop
}

is_safe() { # on both masters and the worker
    until_true 300 eval 'has hardening default && on h1 test -s /var/log/trireme/audit.log && on h2 test -s /var/log/trireme/audit.log &&
        on h3 grep NoNewPrivileges /etc/systemd/system/kubelet.service && prints_no "lacks? the default|the cluster.s .* yet|its restart" diagnosis h1'
}

is_encrypted_at_rest() {
    local host
    prints ^k8s:enc:secretbox:v1: stored shop && prints_no "$plain" stored shop || return 1
    for host in "$@"; do
        gives ZXhhbXBsZQ== on h1 kubectl --server "https://${address[$host]}:6443" get secret shop --output 'jsonpath={.data.password}' || return 1
    done
}

two_pods() { # a client on h4, and a server on h3 behind the Service server
    local pod
    for pod in client:h4 server:h3; do
        k run "${pod%:*}" --image test.local/busybox:1 --overrides "{\"spec\": {\"nodeName\": \"${pod#*:}\"}}" --command -- \
            sh -c 'echo served >/www/index.html; exec httpd -f -p 8080 -h /www' || return 1
    done
    k expose pod server --port 80 --target-port 8080 && k wait --for condition=Ready --timeout 2m pod/client pod/server && until_true 60 is_served
}

is_served() { gives served k exec client -- busybox timeout 3 busybox wget -qO- "$(k get service server --output 'jsonpath={.spec.clusterIP}')"; }
received() { on h3 wg show trireme-wg transfer | cut -f2; }

uses_tunnel() {
    local before
    until_true 400 has_defaults h3 && has pod-tunnel wireguard && has hardening default && before=$(received) && is_served &&
        differs_from "$before" received && gives "0 0" k get pod client server --output 'jsonpath={..restartCount}'
}

hosts h1 h2 h3 h4
step "Kubernetes' programs" upstream_files
step "h1: kubeadm init" kubeadm_init
step "helm install" shop first
step "a snapshot of etcd" etcdctl_h1 snapshot save /root/etcd.db

step "a flag that Trireme lacks is reported" refused "goaway-chance of kube-apiserver is not supported" on h1 trireme takeover --check
step "half a snapshot is refused" eval 'on h1 sh -c "head -c 100000 /root/etcd.db >/root/half.db" && refuses "is cut short" --snapshot /root/half.db'
step "another file is refused" refuses "is not a snapshot of etcd" --snapshot /etc/passwd
step "another cluster's pki folder is refused" eval 'on h1 kubeadm init phase certs all --cert-dir /root/other --kubernetes-version 1.34.0 &&
    refuses "is of another cluster than the data" --pki /root/other --snapshot /root/etcd.db &&
    refuses "the pki folder is of another cluster" --pki /root/other'
step "a missing encryption key is refused" eval 'on h1 sh -c "sed s/old/new/ /etc/kubernetes/encryption/config.yaml >/root/new.yaml" &&
    refuses "encrypted by the provider aescbc with the key \"old\"" --encryption-config /root/new.yaml'
step "an unknown kind is refused" eval 'etcdctl_h1 put /registry/podsecuritypolicy/old x && refuses "without podsecuritypolicy"'
takeover+=",podsecuritypolicy"
copies="--from /srv/etc/kubernetes --snapshot /srv/root/etcd.db"
step "h3 is refused while the old API server runs" eval 'on h1 tar -C / -c etc/kubernetes root/etcd.db | on h3 tar -C /srv -x &&
    refused "An API server runs at" on h3 $takeover $copies'
before=$(files)
step "h1: trireme takeover --check changes nothing" eval 'on h1 $takeover --check | tee "$work/report" && [ "$(files)" = "$before" ]'
step "it says that kube-proxy depends on h1" grep "kube-proxy reaches the API only through the master ${address[h1]}" "$work/report"
step "a takeover that fails puts the old control plane back" eval 'on h1 sh -ec "mkdir /var/immutable; chattr +i /var/immutable" &&
    refuses "cannot import the data" --data-dir /var/immutable && old_serves'
step "an interrupted takeover is undone" eval 'interrupt && refused "was undone" on h1 $takeover && [ "$(files)" = "$before" ] && old_serves'
step "so is one that fails after it has replaced the certificates" eval 'on h1 mount --mkdir --types tmpfs --read-only tmpfs /etc/trireme &&
    refuses "ok      certificates and kubeconfigs" && on h1 umount /etc/trireme && old_serves'

step "the objects, containers and tokens before" remember
step "h1: trireme takeover" on h1 $takeover
step "every object is as it was" same_objects
step "no container and no kubelet has restarted" eval 'same_containers && on h1 systemctl show --property MainPID kubelet | diff "$work/kubelet" -'
step "the old tokens are accepted" eval 'accepted h1 "$work/bound" && accepted h1 "$work/legacy"'
step "logs and exec reach the old kubelet" eval 'k logs deployment/web | grep -x first && k exec deployment/web -- cat /tmp/index.html | grep -x first'
step "Secrets are still encrypted" eval 'etcdctl_h1 get /registry/secrets/default/shop | grep -a k8s:enc:aescbc:v1:old:'

step "h1: the way back" on h1 sh -c 'trireme reset --force &&
    tar -C /etc/kubernetes.kubeadm -c . | tar -C /etc/kubernetes -x --keep-directory-symlink &&
    mv /etc/kubernetes.kubeadm /root/ && systemctl restart kubelet'
step "config.yaml keeps the old API server's flags" on h1 grep event-ttl /etc/trireme/config.yaml
step "Kubernetes serves again, with the same containers" eval 'old_serves && same_containers'

step "the old cluster gives up its encryption at rest" decrypt
step "h1: trireme takeover --snapshot, killed at each step" eval 'etcdctl_h1 snapshot save /root/etcd.db && until_done h1 --snapshot /root/etcd.db'
step "no container has restarted" eval 'until_true 90 leads kube-controller-manager && renews h1 && same_containers'
step "helm upgrade" eval 'shop second && k get widget shop | grep second && on h1 helm history shop | grep -c . | grep -x 3'
step "the old node port is still taken" refused "already allocated" k create service nodeport other --tcp 80 --node-port 30080
step "h2: trireme join --master" eval 'with_upstream h2 && join_node h2 $(on h1 trireme token create --master)'
step "h3: trireme join" eval 'with_upstream h3 && join_node h3 $(on h1 trireme token create)'
step "h2 accepts the old token, and reaches the old kubelet" eval 'accepted h2 "$work/bound" && on h2 kubectl logs deployment/web | grep -x second'
step "the app answers on the new worker's node port" until_true 120 greets h3 second
step "the cluster's CA signs the new kubelet's certificate" until_true 30 \
    on h3 openssl verify -CAfile /etc/kubernetes/pki/ca.crt /var/lib/kubelet/pki/kubelet-server-current.pem
step "trireme status and backup" eval 'on h1 trireme status && on h1 trireme backup'
step "doctor names what depends on h1, and h1 cannot leave" eval 'refused "kube-proxy reaches the API only through" on h2 trireme doctor &&
    refused "kube-proxy reaches the API only through" on h1 trireme leave --yes'

step "the safe defaults wait while there is a way back" eval 'privileged_pod && waits_for_way_back'
master=$(on h1 trireme token create --master)
step "without it, the cluster gets the hardening; no request fails" eval 'containers >"$work/containers" &&
    on h1 rm -r /etc/kubernetes.kubeadm && app_polled h3 is_safe'
step "Secrets are encrypted at rest, and both masters read them" is_encrypted_at_rest h1 h2
step "no container has restarted, and the privileged pod's namespace has its label" eval 'same_containers &&
    prints "root on the nodes: agents" diagnosis h1'
step "the tunnel waits for kubeadm's node, and doctor says so" eval 'has pod-tunnel none &&
    refused "nodes of kubeadm are converted or deleted: h1" on h1 trireme doctor'
step "trireme upgrade --finish lists the namespace as trireme apply shows it" prints "^note: .*root on the nodes: agents" on h1 trireme upgrade --finish
step "h4 joins with an earlier command, reads the Secrets, and leaves" eval 'on h4 $master --no-kubelet && is_encrypted_at_rest h4 &&
    on h4 trireme leave --yes'

step "h1: trireme restore keeps kubeadm's kubelet and its pods" eval 'containers >"$work/containers" && on h1 trireme backup /root/saved &&
    k create configmap later && on h1 trireme restore --check /root/saved && on h2 systemctl disable --now trireme &&
    on h1 trireme restore --force /root/saved && refused "not found" k get configmap later && renews h1 && same_containers'
step "h1: the same after a reset" eval 'on h1 trireme reset --force && on h1 trireme restore /root/saved && renews h1 && same_containers'

step "the masters are lost" eval 'on h3 trireme reset --force && lose_power h1 && lose_power h2'
step "h3: trireme takeover from the copies, killed at each step" until_done h3 $copies
step "h3 is a Node" on h3 kubectl get node h3
step "the first state is served at the old endpoint" eval 'accepted h1 "$work/bound" && on h3 kubectl get widget shop | grep first'

observer=h3
step "h4: trireme join, and two pods" eval 'with_upstream h4 && join_node h4 $(on h3 trireme token create) && two_pods'
step "without kubeadm's node and the way back, their traffic takes the tunnel" eval 'k delete node h1 && on h3 rm -rf /etc/kubernetes.kubeadm && uses_tunnel'
