# A sandbox on a host, under sudo: closed, it cannot pull; open, it pulls through the host and publishes ports there.

. tests/hosts.d/registries.sh

program=${TRIREME_SANDBOX:-${CARGO_TARGET_DIR:-target}/debug/sandbox}
clone=/var/lib/clone # containerd's snapshots cannot be on the overlay that is the host's root
variables=HTTP_PROXY,HTTPS_PROXY,NO_PROXY,http_proxy,https_proxy,no_proxy
local_registry=localhost:5002

as_user() { on h1 runuser --user user -- env --chdir $clone "$@"; } # as_user [NAME=VALUE…] COMMAND…
k() { as_user KUBECONFIG=.sandbox/default/admin.conf kubectl "$@"; }
sandbox() { as_user sudo deploy/sandbox "$@"; }
up=(deploy/sandbox up --binary /usr/bin/trireme --masters 1 --one-process)

checkout() {
    cp "$program" "$shared/sandbox" && put h1 "$shared/sandbox" $clone/target/debug/sandbox &&
        tar --create deploy/{sandbox,down,demo.yaml,addons} | on h1 tar --extract --directory $clone &&
        on h1 sh -ec "useradd --create-home user; chown -R user: $clone; echo 'user ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/user"
}

# Only h1 knows the name registry.test. It trusts both CAs, and has a registry on its loopback address.
more_registries() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=named -days 1 \
        -addext subjectAltName=DNS:registry.test -keyout "$work/named.key" -out "$shared/named.crt" || return 1
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $work/registry}},
        http: {addr: ':443', tls: {certificate: $shared/named.crt, key: $work/named.key}}}" >"$work/named.yaml"
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: /var/lib/registry}}, http: {addr: '127.0.0.1:5002'}}" >"$shared/local.yaml"
    serve docker-registry serve "$work/named.yaml" && cp "$(command -v docker-registry)" "$shared" &&
        on h1 sh -ec "echo '$gateway registry.test' >>/etc/hosts; cp /shared/*.crt /usr/local/share/ca-certificates
            update-ca-certificates; systemd-run /shared/docker-registry serve /shared/local.yaml" &&
        until_true 10 fetch 5002/v2/ && push direct:1 proxied:1 bypassed:1 &&
        on h1 ctr images push --plain-http $local_registry/local:1 "$gateway:5001/direct:1"
}

fetch() { as_user timeout 5 busybox wget -qO- "http://127.0.0.1:$1"; } # fetch PORT[/PATH]

network_of_host() {
    on h1 sh -ec 'ip -brief link; ip route show table all; nft list ruleset; sysctl --all --pattern "^net.*(forward|localnet|bridge)"'
}

network_is_unchanged() { network_of_host | diff "$work/network" -; }

deploy() { # deploy NAME IMAGE
    k create deployment "$1" --image "$2" && k rollout status "deployment/$1" --timeout=$((60 * slowness))s && return 0
    k describe pods --selector "app=$1"
    on h1 tail $clone/.sandbox/default/lb/gateway.log
    return 1
}

pull_fails() { # pull_fails NAME IMAGE TEXT
    k run "$1" --image "$2" && until_true 30 pod_says "$1" "$3" && k delete pod "$1" --wait=false
}

only_the_kubeconfig_is_readable() {
    k create secret generic planted --from-literal password=planted-secret && k config set-context --current --namespace default &&
        gives "user 600" on h1 stat --format '%U %a' $clone/.sandbox/default/admin.conf &&
        gives .sandbox/default/admin.conf as_user sh -c 'find .sandbox/default -type f -readable -size -20M 2>/dev/null |
            xargs grep -lE -e "^-+BEGIN .*PRIVATE KEY|client-key-data|planted-|Basic |$0" || true' "$(gateway_password)"
}

gateway_password() { on h1 grep -oP '"password": "\K\w+' $clone/.sandbox/default/lb/gateway.json; }

# The balancer has no route back to an ordinary pod, so that one gets no answer at all.
pod_is_refused() { # pod_is_refused NAME HOST-NETWORK TEXT
    k run "$1" --image demo.local/web:1 --overrides "{\"spec\": {\"hostNetwork\": $2}}" --command -- sleep 999 && running "$1" &&
        refused "$3" k exec "$1" -- env http_proxy=http://10.90.0.2:3128 timeout 3 wget -O- http://127.0.0.1:5002/v2/ &&
        refused "unreachable" k exec "$1" -- timeout 5 wget -O- "http://$gateway:5001/v2/" &&
        prints_no "$(gateway_password)" k exec "$1" -- env
}

balanced() {
    k expose deployment web --name public --type LoadBalancer --port 8080 && until_true 20 prints '^web:1 ' fetch 8080 &&
        prints '^127.0.0.1:8080 leads to the Service default/public' sandbox status &&
        prints_only ' 127\.0\.0\.1:' on h1 ss --no-header --listening --tcp --numeric 'sport = 8080 or sport = 30080' &&
        k delete service public && until_true 10 refused "Connection refused" fetch 8080
}

taken_port() {
    k expose deployment web --name taken --type LoadBalancer --port 5002 --target-port 8080 &&
        until_true 20 prints '^127.0.0.1:5002 cannot be opened for the Service default/taken' sandbox status && k delete service taken
}

with_proxy() {
    prints "with the proxy $gateway:3128" as_user "https_proxy=http://node:planted-proxy-password@$gateway:3128" no_proxy=.test \
        sudo --preserve-env=$variables "${up[@]}" --open &&
        k create secret docker-registry far --docker-server $outside:5000 --docker-username puller --docker-password $password &&
        k patch serviceaccount default --patch '{"imagePullSecrets": [{"name": "far"}]}'
}

nothing_is_left() {
    absent h1 $clone/.sandbox/default /sys/fs/cgroup/{,'*/'}trireme-default '/run/netns/*' && runs_no h1 'containerd-shim|\.sandbox' &&
        prints_no 'trireme-default|\.sandbox' on h1 cat /proc/mounts && refused "Connection refused" fetch 30080 && network_is_unchanged
}

with_packages sudo
hosts h1
step "a user with sudo and a checkout" checkout
step "registries and a proxy" servers
step "a registry with a name, and one on the host's loopback" more_registries
network_of_host >"$work/network"
step "up, closed" prints "The sandbox is closed" as_user sudo "${up[@]}"
step "nodes cannot pull" pull_fails closed registry.test/direct:1 "Failed to pull"
step "no port is published" refused "Connection refused" fetch 30080
step "up --open says how to keep a proxy" prints "sudo --preserve-env=$variables " as_user sudo "${up[@]}" --open
step "the demo app answers on 127.0.0.1" prints '^web:1 ' fetch 30080
step "nodes pull with the host's names and CAs" deploy direct registry.test/direct:1
step "nodes pull from the host's loopback" deploy local $local_registry/local:1
step "a failed pull says why" pull_fails far $outside:5000/proxied:1 "the machine cannot reach $outside:5000 without a proxy"
step "a pod cannot use the gateway" pod_is_refused plain false "exit code 143"
step "nor can one in its node's network" pod_is_refused near true " 407 "
step "a LoadBalancer's port opens and closes, on loopback only" balanced
step "status names a port that is taken" taken_port
step "up --open again, with a proxy" with_proxy
step "the user reads the kubeconfig, and no other secret" only_the_kubeconfig_is_readable
step "the balancer loses power" sandbox poweroff lb
step "and returns, without the proxy's variables" sandbox poweron lb
step "the API answers" until_true 20 k get nodes
step "nodes pull through the proxy" deploy proxied $outside:5000/proxied:1
step "and around it, by NO_PROXY" deploy bypassed registry.test/bypassed:1
step "the first node loses power" sandbox poweroff w1
step "the port still answers" until_true 30 prints '^web:1 ' fetch 30080
step "the host's links, routes, firewall and sysctls are unchanged" network_is_unchanged
step "up without --open closes it again" prints "The sandbox is closed" as_user sudo "${up[@]}"
step "nodes cannot pull" pull_fails again registry.test/proxied:1 "Failed to pull"
step "no port is published" refused "Connection refused" fetch 30080
step "up --open" as_user sudo "${up[@]}" --open
step "deploy/down" as_user sudo deploy/down
step "nothing is left" nothing_is_left
