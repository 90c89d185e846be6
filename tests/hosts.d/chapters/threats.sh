# Each role's permissions, and the hosts' listeners, are those of the threat model, with all add-ons on.

. tests/hosts.d/credentials.sh

table=tests/hosts.d/threats/reach.txt

has_pod() { k --namespace kube-system get pods --field-selector "spec.nodeName=$2" --output name | grep "^pod/$1-"; }

add_ons() { # Traefik has no image here. A node gets a pod's token without it.
    on h1 trireme volume enable-snapshots && until_true 60 k get volumesnapshots && until_true 60 has_pod traefik h1 &&
        until_true 60 has_pod kube-dns h2 && until_true 60 on h1 wg show trireme-wg && until_true 60 on h2 wg show trireme-wg
}

tenants() {
    k create namespace tenant && k create namespace other && k label namespace tenant pod-security.kubernetes.io/enforce=restricted &&
        restricted_pod tenant near h2 && restricted_pod other far h1
}

credentials() {
    local role
    for role in view edit; do
        on h1 trireme kubeconfig $role | keep_certificate $role &&
            k --namespace tenant create rolebinding $role --clusterrole $role --user $role || return 1
    done
    manual monitoring 2 | apply && k create serviceaccount monitoring && k create token monitoring >"$work/monitoring.token" &&
        k create clusterrolebinding monitoring --clusterrole metrics-reader --serviceaccount default:monitoring &&
        keep_admin && keep_node h2 worker && keep_join_token "$join"
}

stays_off_the_node() { # in a namespace without a label
    local pod=(run reader --image trireme.local/pause:1 --privileged --dry-run=server)
    k create rolebinding edit --clusterrole edit --user edit && k "${pod[@]}" &&
        until_true 5 refused 'namespace default pod-security.kubernetes.io/enforce=privileged' k "${pod[@]}" --as edit
}

keeps_to_its_names() {
    local ingress=(--namespace tenant --as edit create ingress site --dry-run=server --rule)
    k --namespace other create ingress shop --rule 'shop.example.com/*=shop:80' && k "${ingress[@]}" 'blog.example.com/*=site:80' &&
        refused 'belongs to another namespace' k "${ingress[@]}" 'shop.example.com/orders*=site:80'
}

keeps_its_log() { # Each refused write has 15 kB, and all together more than the user's share.
    local url="https://${address[h1]}:6443/api/v1/namespaces/tenant/secrets"
    as view "$url?$(printf %015000d 0)=[1-4000]" --request DELETE --output /dev/null --write-out '%{http_code}\n' >"$work/codes"
    gives "403 429" eval 'sort --unique "$work/codes" | xargs' && gets 200 view "${url%/*}/pods" &&
        on h1 grep -rq '"resource":"namespaces","name":"tenant"' /var/log/trireme && k create namespace later
}

joins_without_legacy() { # joins_without_legacy JOIN…: kube-proxy finds the program again by itself
    local program=/usr/sbin/iptables-legacy
    on h2 mv $program /root && join_node h2 "$@" && on h2 mv /root/iptables-legacy $program && until_true 30 has_switch
}

has_switch() { on h2 grep src /proc/net/xt_recent/trireme-ip; }

goes_back_open() { # dpkg runs this script of the installed package when it has unpacked another
    local script=/var/lib/dpkg/info/trireme.postrm
    on h2 $script upgrade 1.1.1 && has_switch && on h2 $script upgrade 1.0.0 && greps_none h2 src /proc/net/xt_recent/trireme-ip &&
        absent h2 /etc/systemd/system/trireme-boot.service && on h2 systemctl restart trireme && until_true 30 has_switch
}

is_private() { # A pod asks the pods of cluster DNS on both hosts. A neighbor has a route to them.
    local pod pods
    pods=$(k --namespace kube-system get pods --selector k8s-app=kube-dns --output 'jsonpath={..podIP}' | grep ' ') || return 1
    for pod in $pods; do encrypted k --namespace tenant exec near -- nslookup kubernetes.default.svc.cluster.local "$pod" || return 1; done
    for pod in $pods; do
        ip -n "$switch" route replace "$pod" via "${address[h2]}" && exits_with 124 ip netns exec "$switch" timeout 1 bash -c "</dev/tcp/$pod/53" || return 1
    done
}

listeners() { # listeners HOST: ports that are picked at random get a name, and UDP clients are left out
    local health
    health=$(k --namespace kube-system get service traefik --output 'jsonpath={.spec.healthCheckNodePort}') || return 1
    printf '\n## Listeners on %s\n' "$1"
    on "$1" ss --no-header --listening --numeric --tcp --udp --processes | awk -v health="$health" '
        { port = $5; sub(/.*:/, "", port); port += 0 }
        /"containerd"/ { sub(/[0-9]+$/, "(streams of containerd)", $5) }
        port == health { sub(/[0-9]+$/, "(health of the Service traefik)", $5) }
        $1 == "tcp" || port < 32768 || port == 51820 { print $1, $5 }' | LC_ALL=C sort --unique
}

local_user() { # local_user HOST
    local nobody=(on "$1" setpriv --reuid nobody --regid nogroup --clear-groups) folders
    mapfile -t folders < <(on "$1" bash -c 'ls -d /etc/kubernetes /etc/trireme /run/trireme* /var/lib/trireme /var/lib/kubelet /var/log/{pods,trireme}')
    "${nobody[@]}" find "${folders[@]}" ! -type l -writable -printf 'writable %p\n' -o -type f -readable -print >"$work/$1.files"
    "${nobody[@]}" grep -rIlE "PRIVATE KEY|key-data|marker|$(<"$work/join.token")" "${folders[@]}" | sed 's/^/secret /' >>"$work/$1.files"
    grep -x /etc/trireme/host.json "$work/$1.files" &&
        ! grep -E '^(writable|secret|/var/log)|/(pki|pods|store|backups|local-volumes)/' "$work/$1.files"
}

is_as_in_table() {
    outside python3 tests/hosts.d/threats/reach.py "$work" "${address[h1]}" "${address[h2]}" >"$output/reach.txt" &&
        { listeners h1 && listeners h2; } >>"$output/reach.txt" || return 1
    diff --unified=1 --show-function-line '^##' $table "$output/reach.txt" && return 0
    echo "If this is intended, update docs/threat-model.md, and copy $output/reach.txt to $table."
    return 1
}

hosts h1 h2
step "h1: trireme init with all add-ons" join_node h1 trireme init --endpoint $endpoint --ingress traefik \
    --load-balancer-addresses 10.92.0.200
join=$(on h1 trireme token create)
step "h2: trireme join, without iptables-legacy" joins_without_legacy $join
step "two tenants, with a pod and a Secret each" tenants
step "snapshots, Traefik, cluster DNS and WireGuard" add_ons
step "credentials for each role" credentials
step "the roles reach what the table says, and no more" is_as_in_table
step "pods' traffic is encrypted, and a neighbor reaches no pod" until_true 30 is_private
step "an editor makes no pod that reaches its node" stays_off_the_node
step "a tenant takes no other site's host name" keeps_to_its_names
step "a local user reads no key, log or pod data, and writes nothing" each local_user h1 h2
step "a user's flood gets 429, and pushes nothing out of the audit log" keeps_its_log
step "only the way back to 1.0.0 ends the drop after a flush" goes_back_open
