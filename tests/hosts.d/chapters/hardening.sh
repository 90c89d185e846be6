# A cluster goes from no hardening to the default and to the CIS checks. Its listeners outlast 10,000 silent connections.

. tests/hosts.d/credentials.sh

api=https://$endpoint:6443
audit=/var/log/trireme/audit.log

hardened() { # hardened LEVEL
    echo "hardening: $1" | on h1 tee /etc/trireme/config.yaml && on h1 trireme config apply && on h2 trireme config apply
}

advised() { # An upgraded cluster may have no such line in its file.
    on h1 sed -i /hardening/d /etc/trireme/config.yaml && until_true 60 prints '"hardening: default"' well && on h1 test ! -e $audit
}

is_quiet() { until_true 60 prints_no hardening well; }

audited() {
    restricted_pod default near h2 && k exec near -- true && gets 403 nobody "$api/api/v1/namespaces" --json '{}' &&
        on h1 grep -E '"verb":"create".*"username":"kubernetes-admin".*"resource":"secrets"' $audit &&
        on h1 grep -F '"subresource":"exec"' $audit && greps_none h1 -E 'marker|"username":"system:|"verb":"list"' $audit
}

limited() { on h2 sh -c 'find /sys/fs/cgroup -path "*pod*" -name pids.max | xargs cat' | grep -x 4096; }

external_ip() { # external_ip [FLAG…]
    k expose pod near --port 80 --external-ip 192.0.2.1 --labels a=b --selector a=b --dry-run=server "$@"
}

only_for_admins() {
    k create rolebinding edit --clusterrole edit --user edit && external_ip && until_true 5 refused external-ips external_ip --as edit
}

confined() {
    local unit
    on h1 systemctl restart trireme-haproxy trireme-keepalived && until_true 30 k get nodes || return 1
    for unit in trireme kubelet trireme-haproxy trireme-keepalived; do
        on h1 grep -E '^NoNewPrivs:\s+1' "/proc/$(on h1 systemctl show --value --property MainPID $unit)/status" &&
            note "$(on h1 systemd-analyze security $unit | grep -o 'exposure level for .*: [0-9.]*')" || return 1
    done
}

silent() { outside python3 tests/hosts.d/threats/silent.py "$@"; }

all_ports() { silent 2 "${address[h1]}" 2379 2380 2381 6443 10249 10250 10256 10257 10259; }

served_beside() { # served_beside ADDRESS PORT PATH: an open connection and new ones, from the address of the silent ones
    local url="https://$1:$2$3?[1-100000]" admin=(--cert "$work/admin.pem" --noproxy '*')
    answered reused 5 "$url" "${admin[@]}" -- answered new 5 "$url" "${admin[@]}" --http1.1 --header 'Connection: close' -- \
        silent 10000 "$1" "$2"
}

cis_admission() {
    refused 'violates PodSecurity "restricted' k run root --image trireme.local/pause:1 && refused "is denied" external_ip &&
        k --namespace kube-system run pulled --image example.test/app:1 --dry-run=server --output yaml | grep 'imagePullPolicy: Always' &&
        k create clusterrolebinding mistake --clusterrole view --user system:anonymous && gets 401 nobody "$api/api/v1/pods" &&
        k get secret near && on h1 grep -E '"verb":"get".*"resource":"secrets"' $audit
}

cis_hosts() {
    local port
    for port in 10249 10257 10259; do on h1 ss --no-header --listening --numeric --tcp "sport = $port" | grep 127.0.0.1 || return 1; done
    [ "$(on h3 stat --format %a /etc/systemd/system/kubelet.service /var/lib/kubelet/config.yaml /etc/cni/net.d/10-trireme.conflist |
        sort --unique)" = 600 ] &&
        k --namespace kube-system run plain --image trireme.local/pause:1 &&
        k --namespace kube-system wait --for condition=Ready --timeout 60s pod/plain &&
        k --namespace kube-system exec plain -- grep -E '^Seccomp:\s+2' /proc/1/status
}

without_its_log() {
    on h1 sh -c 'rm -r /var/log/trireme && touch /var/log/trireme && trireme config apply' && k create configmap logged &&
        until_true 10 on h1 journalctl --unit trireme --grep '"name":"logged"'
}

hosts h1 h2 h3
step "h1: trireme init --hardening none" join_node h1 trireme init --endpoint $endpoint --hardening none
join=$(on h1 trireme token create)
keep_admin
step "h2: trireme join" join_node h2 $join
step "trireme doctor says what is open" advised
step "hardening: default" hardened default
step "trireme doctor finds nothing" is_quiet
step "people's writes are in the audit log, and nothing else" audited
step "a pod's processes are limited" limited
step "externalIPs are for administrators" only_for_admins
step "the units are confined" confined
step "every listener closes a silent connection" all_ports
step "the API server works beside 10,000 of them" served_beside "${address[h1]}" 6443 /api
step "also through the relay" served_beside $endpoint 6443 /api
step "and so does a kubelet" served_beside "${address[h2]}" 10250 /healthz
step "hardening: cis" hardened cis
step "h3: trireme join" join_node h3 $join
step "its admission, authentication and audit rules hold" cis_admission
step "its listeners, file modes and seccomp default hold" cis_hosts
step "trireme doctor finds nothing" is_quiet
step "a master starts although its audit log cannot be opened" without_its_log
