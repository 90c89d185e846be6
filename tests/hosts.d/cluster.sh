# Sourced, not run. Clusters and checks that several chapters share.

# Masters h1, h4 and h5, which carry the endpoint's address, and the workers h2 and h3 with an app.
five_hosts() {
    local host
    hosts h1 h2 h3 h4 h5
    step "h1: trireme init --endpoint $endpoint" on h1 trireme init --endpoint $endpoint
    join=$(on h1 trireme token create) master=$(on h1 trireme token create --master)
    for host in h2 h3; do step "$host: trireme join" join_node $host $join; done
    for host in h4 h5; do step "$host: trireme join --master" on $host $master; done
    step "an app on both workers" app
    step "trireme doctor finds nothing" until_true 20 well
}

app() {
    on h1 kubectl create deployment web --image=trireme.local/pause:1 --replicas=2 -- /bin/sh -c \
        'mkdir -p /www; hostname >/www/index.html; httpd -f -p 8080 -h /www & trap "kill $!; exit" TERM; wait' &&
        on h1 kubectl expose deployment web --port=80 --target-port=8080 &&
        on h1 kubectl rollout status deployment web --timeout=60s && return 0
    on h1 kubectl describe pods -l app=web
    return 1
}

answers() { # answers HOST: the app, to that host at the address that DNS gives a pod there
    local pod service
    pod=$(on h1 kubectl get pods -l app=web --field-selector "spec.nodeName=$1" -o name | head -1)
    service=$(on h1 kubectl exec "$pod" -- nslookup web.default.svc.cluster.local | sed -n '/^Name/,$s/^Address: //p')
    on "$1" timeout 5 bash -c "exec 3<>/dev/tcp/$service/80 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && grep '^web-' <&3"
}

ready() { # ready NUMBER: so many nodes are Ready
    [ "$(on h1 kubectl get nodes --no-headers | grep -c ' Ready ')" = "$1" ]
}

well() { # nothing is wrong with the cluster
    on h4 trireme doctor
}

writes() { # writes HOST FLAG…: something new, through the endpoint
    on "$1" kubectl --kubeconfig /etc/kubernetes/admin.conf create configmap "written-$EPOCHREALTIME" "${@:2}"
}

# Asks at the endpoint a hundred times a second, on one connection and on new ones, while a command runs: each must be answered.
polled() {
    local ask=(ip netns exec $switch stdbuf -oL curl --silent --insecure --rate 100/s --max-time 5 --output /dev/null --write-out '%{http_code} %{errormsg}\n')
    "${ask[@]}" "https://$endpoint:6443/version?[1-100000]" >"$work/reused" &
    local reused=$!
    "${ask[@]}" --header 'Connection: close' "https://$endpoint:6443/version?[1-100000]" >"$work/new" &
    local new=$! done=0
    "$@" || done=1
    kill $reused $new
    wait $reused $new 2>/dev/null
    echo "answered: $(grep -c ^200 "$work/reused") on one connection, $(grep -c ^200 "$work/new") on new ones; others:"
    ! grep -hv '^200' "$work/reused" "$work/new" | sort | uniq -c | grep . && [ $done = 0 ] &&
        [ "$(grep -c ^200 "$work/reused")" -gt 100 ] && [ "$(grep -c ^200 "$work/new")" -gt 100 ]
}

renews() { # renews HOST: its node's Lease
    local before
    before=$(renewal "$1") && until_true 20 eval "renewal $1 | grep -vF $before"
}

renewal() {
    on h4 kubectl --namespace kube-node-lease get lease "$1" --output 'jsonpath={.spec.renewTime}{"\n"}'
}

private() { # private HOST: only root enters the folders with its keys
    [ "$(on "$1" stat -c %a /etc/kubernetes/pki /etc/kubernetes/pki/etcd | sort -u)" = 700 ]
}

json() { # json CONDITION COMMAND…: its output is JSON, of which that is true in Python as `it`
    python3 -c "import json, sys; it = json.load(sys.stdin); assert $1, it" < <("${@:2}")
}

ssh="ssh -o BatchMode=yes -o StrictHostKeyChecking=accept-new -l root"
keys() { # h1 can log in as root on the other hosts
    local host
    on h1 ssh-keygen -q -N '' -f /root/.ssh/id_ed25519 -t ed25519 || return 1
    for host in $(booted); do
        on h1 cat /root/.ssh/id_ed25519.pub | on $host sh -c 'mkdir -p /root/.ssh && cat >/root/.ssh/authorized_keys' || return 1
    done
}
