# Each role's permissions, and the hosts' listeners and readable files, are those of the threat model, with all add-ons on.

. tests/hosts.d/credentials.sh

table=tests/hosts.d/threats/reach.txt

has_pod() { k --namespace kube-system get pods --field-selector "spec.nodeName=$2" --output name | grep "^pod/$1-"; }

add_ons() { # Traefik has no image here. A node gets a pod's token without it.
    on h1 trireme volume enable-snapshots && until_true 60 k get volumesnapshots && until_true 60 has_pod traefik h1 &&
        until_true 60 has_pod kube-dns h2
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

listeners() { # listeners HOST: the runtime picks its port for streams at random
    printf '\n## Listeners on %s\n' "$1"
    on "$1" ss --no-header --listening --numeric --tcp --udp --processes |
        awk '/"containerd"/ { sub(/:[0-9]+$/, ":containerd", $5) } $1 == "tcp" || !/"(trireme|kubelet)"/ { print $1, $5 }' |
        LC_ALL=C sort --unique
}

open_files() { # open_files HOST
    printf '\n## Files that a local user on %s can read or write\n' "$1"
    on "$1" setpriv --reuid nobody --regid nogroup --clear-groups sh -c 'find /etc/kubernetes /etc/trireme /run/trireme* \
        /var/lib/trireme /var/lib/kubelet /var/log/pods /var/log/trireme ! -type l \
        \( -writable -printf "write %p\n" -o -type f -readable -printf "read %p\n" \) 2>/dev/null; true' | LC_ALL=C sort
}

is_as_in_table() {
    outside python3 tests/hosts.d/threats/reach.py "$work" "${address[h1]}" "${address[h2]}" >"$output/reach.txt" &&
        { listeners h1 && listeners h2 && open_files h1 && open_files h2; } >>"$output/reach.txt" || return 1
    diff --unified=1 --show-function-line '^##' $table "$output/reach.txt" && return 0
    echo "If this is intended, update docs/threat-model.md, and copy $output/reach.txt to $table."
    return 1
}

with_packages wireguard-go wireguard-tools
hosts h1 h2
step "h1: trireme init with all add-ons" join_node h1 trireme init --endpoint $endpoint --pod-tunnel wireguard --ingress traefik \
    --load-balancer-addresses 10.92.0.200
join=$(on h1 trireme token create)
step "h2: trireme join" join_node h2 $join
step "two tenants, with a pod and a Secret each" tenants
step "snapshots, Traefik and cluster DNS" add_ons
step "credentials for each role" credentials
step "the roles reach what the table says, and no more" is_as_in_table
