# A join token, a laptop, a worker and a master are stolen, and lose their access by the steps of the manual.

. tests/hosts.d/credentials.sh

api=https://$endpoint:6443

requests_name() { # requests_name STATUS NODE: the join token asks for that node's certificate
    local request
    request=$(openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null \
        -subj "/O=system:nodes/CN=system:node:$2" | base64 --wrap 0) &&
        gets "$1" join "$api/apis/certificates.k8s.io/v1/certificatesigningrequests" --json '{"metadata": {"generateName": "t-"},
            "spec": {"signerName": "kubernetes.io/kube-apiserver-client-kubelet", "usages": ["digital signature", "client auth"],
            "request": "'"$request"'"}}'
}

only_new_names() { requests_name 403 h1 && requests_name 403 h4 && requests_name 201 new; }

has_no_token() { greps_none h4 -rF "$(<"$work/join.token")" /etc/kubernetes /etc/trireme /var/lib/trireme; }

watches() { # watches NAME MASTER: opens a watch in the background
    { as "$1" "https://${address[$2]}:6443/api/v1/services?watch=1"; echo ended; } >"$work/$1.watch" 2>&1 &
    until_true 10 grep ADDED "$work/$1.watch" && ! grep 'ended$' "$work/$1.watch"
}

has_access() { gets 200 "$1" "$api/api"; }

is_locked_out() { # is_locked_out NAME…: at every master, and their watches have ended
    local name host
    for name in "$@"; do
        for host in "${masters[@]}"; do until_true 2 gets 401 "$name" "https://${address[$host]}:6443/api" || return 1; done
        [ ! -e "$work/$name.watch" ] || until_true 2 grep 'ended$' "$work/$name.watch" || return 1
    done
}

issued() { on h1 trireme kubeconfig alice --group system:masters "${@:2}" | keep_certificate "$1" && has_access "$1"; }

expires() { # curl keeps its connection, and then resumes its TLS session.
    issued brief --ttl 10s || return 1
    as brief "https://${address[h4]}:10250/healthz?[1-18]" --rate 1/s --output /dev/null --write-out '%{http_code} ' >"$work/codes"
    grep -Ex '(200 )+(000 ){6,}' "$work/codes" && refused 000 has_access brief
}

laptop() {
    local id
    issued laptop && id=$(on h2 trireme kubeconfig list | awk '$2 == "alice" { print $1 }') && issued desktop --ttl 30d &&
        watches laptop h3 && on h2 trireme kubeconfig revoke "$id" && is_locked_out laptop && has_access desktop &&
        gets 200 desktop "https://${address[h4]}:10250/pods" && gets 403 laptop "https://${address[h4]}:10250/pods" &&
        on h1 trireme kubeconfig list | grep "^$id .* revoked "
}

user() {
    local shell
    on h1 trireme kubeconfig alice --group system:masters --out /root/alice.conf || return 1
    k --kubeconfig /root/alice.conf exec near -- sh -c 'echo entered; sleep 120' >"$work/shell" &
    shell=$!
    until_true 20 grep entered "$work/shell" && refused "nothing was revoked" on h1 trireme kubeconfig revoke alcie &&
        on h1 trireme kubeconfig revoke alice && issued replacement && is_locked_out desktop && until_true 5 test ! -e /proc/$shell
}

admin() {
    keep_admin && watches admin h2 && on h1 trireme kubeconfig revoke kubernetes-admin && is_locked_out admin && k get nodes &&
        until_true 60 on h2 kubectl get nodes && until_true 60 on h3 kubectl get nodes
}

has_peers() { on h1 wg show trireme-wg peers | gives "$1" wc -l; }

worker() { # The finalizers keep the pod and the Node, and with them the token and the tunnel.
    local hold='{"metadata": {"finalizers": ["example.com/hold"]}}'
    keep_node h4 worker && k exec near -- cat /var/run/secrets/kubernetes.io/serviceaccount/token >"$work/pod.token" &&
        k create clusterrolebinding pod --clusterrole view --serviceaccount default:default &&
        k patch pod near --patch "$hold" && k patch node h4 --patch "$hold" && watches worker h2 && watches pod h3 && has_peers 3 &&
        manual stolen 3 sh | sed s/NAME/h4/ | on h1 sh -e && on h1 grep 'secretName: near' pods.yaml &&
        is_locked_out worker pod && until_true 5 has_peers 2 && refused NotFound k get node h4
}

joins_again() { on h4 trireme reset --force && join_node h4 $join && is_locked_out worker; }

list_comes_back() {
    local list=(--namespace kube-system configmap trireme-revocations)
    k delete "${list[@]}" && is_locked_out worker laptop && until_true 30 k get "${list[@]}" &&
        k get "${list[@]}" --output yaml | grep system:node:h4
}

master() {
    on h3 cat /etc/kubernetes/admin.conf | keep_certificate master && k create token default >"$work/signed.token" &&
        has_access master && has_access signed && on h1 trireme remove h3 --force | grep rotate-ca && destroy h3 && keys &&
        on h1 trireme certs rotate-ca --ssh "$ssh" && on h1 trireme certs rotate-ca --finish --ssh "$ssh" &&
        refused 000 has_access master && manual stolen 5 sh | sed "s|\$| --ssh '$ssh'|" | on h1 sh -e || return 1
    masters=(h1 h2)
    is_locked_out signed && manual stolen 6 sh | on h1 sh -e && k --namespace kube-system rollout status deployment kube-dns --timeout 120s
}

restored() {
    local valid revoked
    valid=$(on h1 trireme token create) && revoked=$(on h1 trireme token create) || return 1
    on h1 trireme backup /root/backup && issued late && on h1 trireme kubeconfig revoke alice &&
        on h1 trireme token revoke "$(cut -d' ' -f5 <<<"$revoked")" && destroy h2 &&
        on h1 trireme restore /root/backup --force && masters=(h1) && is_locked_out late &&
        keep_join_token "$revoked" && gets 401 join "$api/api" && keep_join_token "$valid" && gets 200 join "$api/api"
}

masters=(h1 h2 h3)
hosts h1 h2 h3 h4
step "h1: trireme init" join_node h1 trireme init --endpoint $endpoint
join=$(on h1 trireme token create) as_master=$(on h1 trireme token create --master)
keep_join_token "$join"
for host in h2 h3; do step "$host: trireme join --master" join_node $host $as_master; done
step "h4: trireme join" join_node h4 $join
step "a pod on the worker" restricted_pod default near h4
step "a token takes no running node's name" only_new_names
step "the worker does not keep the token" has_no_token
step "a kubeconfig expires" expires
step "one kubeconfig is revoked, also for watches and kubelets" laptop
step "a user is revoked, loses a shell, and gets a new kubeconfig" user
step "a copy of admin.conf is revoked, and the masters go on" admin
step "a removed worker loses certificate, watches, tokens and tunnel" worker
step "its name can join again, and the old certificate stays revoked" joins_again
target=15 step "after a reset, it joins again at once" joins_again
step "the masters bring a deleted list back" list_comes_back
step "trireme doctor finds nothing" until_true 60 well
step "a removed master's keys are replaced" master
step "a restore does not bring a revoked user back" restored
