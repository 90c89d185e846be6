# A pool of addresses and Traefik from config.yaml. The application is polled through a moving address during rollouts, a drain,
# restarts, an upgrade and losses of power. At the end, a hook moves the addresses in a mock cloud.

. tests/hosts.d/cluster.sh
. tests/hosts.d/traefik.sh

site=10.92.0.200 plain=10.92.0.210 taken=10.92.0.211

configure() { # configure POOL INGRESS: h1's file
    printf 'load-balancer-addresses: [%s]\ningress: %s\n' "$1" "$2" | on h1 install -D --mode 600 /dev/stdin /etc/trireme/config.yaml &&
        on h1 sync /etc/trireme/config.yaml
}

routes() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -keyout "$shared/tls.key" -out "$shared/tls.crt" \
        -addext subjectAltName=DNS:shop.example.com,DNS:gateway.example.com &&
        k create secret tls shop --cert /shared/tls.crt --key /shared/tls.key &&
        k create ingress shop --rule 'shop.example.com/*=web:80,tls=shop' && k apply -f - <<'END'
---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: shop}, spec: {gatewayClassName: traefik, listeners: [
  {name: http, protocol: HTTP, port: 80}, {name: https, protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: shop}]}}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: shop}, spec: {parentRefs: [{name: shop}],
  hostnames: [gateway.example.com], rules: [{backendRefs: [{name: web, port: 80}]}]}}
END
}

page() { # page URL: a client outside the cluster, for which all names have the site's address
    ip netns exec "$switch" curl --silent --show-error --fail --max-time 3 --cacert "$shared/tls.crt" --connect-to "::$site:" "$1" | grep '^web-'
}

answer() { # answer PATH [OPTION…]: the status and the redirect of a plain request to the shop
    ip netns exec "$switch" curl --silent --max-time 3 --connect-to "::$site:" --output /dev/null \
        --write-out '%{http_code} %{redirect_url}' "${@:2}" "http://shop.example.com$1"
}
redirected() { gives "301 https://shop.example.com/a?b" answer '/a?b' && gives "404 " answer /.well-known/acme-challenge/a; }

plain_page() { ip netns exec "$switch" curl --silent --show-error --fail --max-time 3 "http://$1/" | grep '^web-'; }
has_address() { k get "${@:2}" --output yaml | grep -E "(ip|value): $1$"; }
traefik_ready() { k --namespace kube-system rollout status daemonset traefik --timeout=120s; }

holders() { # holders ADDRESS: the hosts that answer ARP requests for it
    local host card
    ip netns exec "$switch" busybox arping -b -w 1 -I br0 "$1" >"$work/arping"
    grep -q '^Sent [1-9]' "$work/arping" || return 1
    for host in $(booted); do
        if is_off "$host"; then continue; fi
        card=$(on "$host" cat /sys/class/net/eth0/address) || return 1
        if grep -qF "[$card]" "$work/arping"; then echo "$host"; fi
    done | xargs
}

one_holder() { holder=$(holders "$1") && [[ $holder == h? ]]; }

site_polled() { # site_polled COMMAND…: meanwhile no request fails, on new connections or on one that stays open
    answered open 10 "https://shop.example.com/?[1-100000]" --connect-to "::$site:" -- \
        answered new 10 "http://shop.example.com/?[1-100000]" --connect-to "::$site:" --header 'Connection: close' -- \
        answered plain 10 "http://$plain/?[1-100000]" -- "$@"
}

drained() { # the site's holder is drained, and the address leaves it
    local before=$holder
    k drain "$before" --ignore-daemonsets --timeout=90s && until_true 10 eval 'one_holder $site && [ $holder != $before ]' &&
        rolled_out && k uncordon "$before"
}

restarted() {
    local host
    for host in h1 h2 h3; do on $host trireme config apply || return 1; done
}

# outage LIMIT HOST: the host loses power while both addresses get ten requests a second, each with a second to succeed. No
# request fails that begins more than LIMIT seconds later.
outage() {
    python3 - "$switch" "$2" "$1" $site $plain <<'END' >"$work/outage"
import concurrent.futures, ctypes, http.client, subprocess, sys, time
switch, host, limit, *addresses = sys.argv[1:]
assert ctypes.CDLL(None).setns((namespace := open(f"/run/netns/{switch}")).fileno(), 0) == 0
def request(address):
    begun, connection = time.monotonic(), http.client.HTTPConnection(address, timeout=1)
    try:
        connection.request("GET", "/", headers={"Host": "shop.example.com"})
        return address, begun, connection.getresponse().status == 200
    except OSError:
        return address, begun, False
with concurrent.futures.ThreadPoolExecutor(40) as pool:
    sent = []
    for step in range(110):
        if step == 10:
            subprocess.run(["ip", "link", "set", host, "down"], check=True)
            cut = time.monotonic()
        sent += [pool.submit(request, address) for address in addresses]
        time.sleep(0.1)
for address in addresses:
    results = [(begun - cut, ok) for to, begun, ok in (one.result() for one in sent) if to == address]
    first, last = min(at for at, ok in results if ok and at > 0), max([0] + [at for at, ok in results if not ok])
    print(f"{address} answers after {first:.1f} s; the last failed request began after {last:.1f} s")
    assert last <= float(limit), results
END
    local status=$?
    while read -r line; do note "$line"; done <"$work/outage"
    crash "$2" && return $status
}

cloud() { # the switch routes an address to the node that the hook has named last
    local host
    mkfifo "$shared/cloud" && serve bash -c "$(declare -p address)"'
        while read -r ip node; do ip route replace "$ip" via "${address[$node]}"; done <>"$0"' "$shared/cloud" || return 1
    for host in h1 h2 h3; do
        on $host install /dev/stdin /usr/local/bin/assign-address <<<$'#!/bin/sh\necho "$1 $2" >/shared/cloud' &&
            on $host tee -a /etc/trireme/config.yaml <<<"load-balancer-hook: /usr/local/bin/assign-address" &&
            on $host trireme config apply || return 1
    done
}

routed_to() { # the host to which the mock cloud routes the site's address
    for holder in h1 h2 h3; do ip -n "$switch" route show $site | grep -wF "${address[$holder]}" && return; done
    return 1
}

traefik_on() { # traefik_on HOST…
    [ "$(k --namespace kube-system get pods --selector app.kubernetes.io/name=traefik --sort-by .spec.nodeName \
        --output 'jsonpath={.items[*].spec.nodeName}')" = "$*" ]
}

worker_gets_page() { on h4 timeout 3 busybox wget -qO- --header 'Host: shop.example.com' http://$site/; }

plain_worker() {
    local join
    read -ra join <<<"$(on h1 trireme token create)"
    join_node h4 "${join[@]}" && until_true 30 worker_gets_page && traefik_on h1 h2 h3
}

trusted_worker() {
    on h4 ctr --namespace k8s.io images import /shared/traefik.tar && k label node h4 node-restriction.kubernetes.io/ingress=true &&
        until_true 30 traefik_on h1 h2 h3 h4 && traefik_ready
}

without_worker() { destroy h4 && k delete node h4 && until_true 90 traefik_on h1 h2 h3 && until_true 30 page http://shop.example.com/; }

without_traefik() {
    on h1 trireme config apply && until_true 60 prints_no traefik k get daemonsets,services,ingressclasses --all-namespaces &&
        k get httproute shop && until_true 60 well
}

only_routed() {
    cloud && until_true 30 routed_to && until_true 30 page http://shop.example.com/ && until_true 10 prints_no . holders $site && routed_to
}

observer=h1
hosts h1 h2 h3
step "Traefik's image" traefik_image
configure 10.92.0.1-10.92.0.9 traefik
step "a pool with a host's address is refused" refused "line 1: load-balancer-addresses" on h1 trireme init
configure 10.92.0.99-10.92.0.101 traefik
step "so is one with the API's" refused "the API's endpoint" on h1 trireme init --endpoint $endpoint
configure "$site, shop=$plain-$taken" traefik
three_masters --endpoint $endpoint
step "Traefik runs on each master" eval 'traefik_ready && has_address $site --namespace kube-system service traefik'
step "an Ingress, a Gateway and an HTTPRoute" routes
for url in https://shop.example.com/ {http,https}://gateway.example.com/; do step "$url answers" until_true 30 page "$url"; done
step "a host with a certificate is redirected, except for ACME" until_true 30 redirected
step "an annotation allows plain HTTP" eval 'k annotate ingress shop trireme.io/allow-http=true && until_true 30 page http://shop.example.com/'
step "large headers are refused" gives "431 " answer / --header "X-Large: $(printf %080000d 0)"
step "Traefik's token reads only the site's Secret" eval 'k create secret generic other &&
    gives secret/shop k get secrets --all-namespaces --output name --as system:serviceaccount:kube-system:traefik'
hosts h4
step "a worker runs no Traefik, and reaches the site" plain_worker
step "with the label, it runs one" trusted_worker
step "the worker is deleted" without_worker
step "their status has the address" until_true 20 eval 'has_address $site ingress shop && has_address $site gateway shop'
step "requests reach all pods" until_true 20 eval '[ "$(for _ in {1..20}; do page http://shop.example.com/; done | sort -u | wc -l)" = 3 ]'
step "a route that Traefik could not read is refused" refused "must be of type integer" k patch httproute shop --type json \
    --patch '[{"op": "replace", "path": "/spec/rules/0/backendRefs/0/port", "value": "80"}]'
step "the pool is used up" eval 'k expose deployment web --name plain --type LoadBalancer --port 80 --target-port http &&
    until_true 20 eval "k describe service plain | grep \"has no free address\""'
step "a Service names another pool" eval 'k annotate service plain metallb.io/address-pool=shop && until_true 20 plain_page $plain'
step "no port of a host is open at the address" exits_with '7|28' ip netns exec $switch curl --noproxy '*' --insecure --max-time 2 https://$plain:10250/
step "another machine's address is left to it" eval 'ip -n $switch address add $taken/32 dev br0 &&
    k expose deployment web --name taken --type LoadBalancer --port 80 --load-balancer-ip $taken &&
    until_true 30 eval "k describe service taken | grep AddressInUse" && k delete service taken'

step "one node answers" until_true 10 one_holder $site
step "the application rolls, no request fails" site_polled eval 'k rollout restart deployment web && rolled_out'
step "Traefik rolls with another setting, no request fails" site_polled eval \
    'k --namespace kube-system create configmap traefik --from-literal TRAEFIK_ACCESSLOG=true &&
    k --namespace kube-system rollout restart daemonset traefik && traefik_ready'
step "it logs the clients' own addresses" eval 'one_holder $site &&
    k --namespace kube-system logs --selector app.kubernetes.io/name=traefik | grep "^$gateway "'
step "$holder is drained, no request fails" site_polled drained
step "each host restarts its components, no request fails" site_polled restarted
step "h1 reaches root on the others, and has another package" eval 'keys && lower_package'
step "trireme upgrade, no request fails" site_polled upgraded lower
step "a pod on each node again" until_true 30 eval 'spread && one_holder $site'
first=$holder
step "$first has the address and loses power" outage 5 "$first"
step "it returns, and one node answers" eval 'boot $first && until_true 120 eval "traefik_ready && well" && spread && one_holder $site'

configure "$site, shop=$plain-$taken" none
step "ingress: none removes Traefik, and keeps the routes" without_traefik
configure "$site, shop=$plain-$taken" traefik
step "ingress: traefik brings it back" eval 'on h1 trireme config apply && until_true 120 traefik_ready &&
    until_true 30 page https://gateway.example.com/ && one_holder $site'
second=$(printf '%s\n' h1 h2 h3 | grep -v "$holder" | head -1)
step "$second loses power" outage 5 "$second"
step "the next holder too: the address moves without a quorum" eval 'one_holder $site && outage 5 $holder'

step "both return" eval 'boot $second && boot $holder && until_true 120 eval "traefik_ready && well" && spread'
step "a hook routes the addresses, and no node answers ARP" only_routed
step "$holder has the route and loses power" outage 5 "$holder"
