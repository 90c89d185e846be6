# Masters that run pods get new CAs, leave, are lost and removed, and are restored from a backup.

. tests/hosts.d/cluster.sh

issuer() { # issuer HOST FILE
    on "$1" openssl x509 -noout -issuer -in "$2" | sed 's/.*= *//'
}

rotated() { # rotated [FLAG]: the kubelets of masters have certificates of the new CA, and the old CA is no longer trusted
    local new host
    on h1 trireme certs rotate-ca --ssh "$ssh" "$@" && on h1 trireme certs rotate-ca --finish --ssh "$ssh" &&
        new=$(issuer h1 /etc/kubernetes/pki/ca.crt) && [ "$new" != kubernetes ] || return 1
    for host in h1 h2 h3; do
        [ "$(issuer $host /var/lib/kubelet/pki/kubelet-client-current.pem)" = "$new" ] && renews $host || return 1
    done
}

share_ca() { # share_ca HOST: the cluster's CA signs the kubelets' certificates, as after a takeover
    on "$1" sh -ec 'cd /etc/kubernetes/pki; cp ca.crt kubelet-ca.crt; cp ca.key kubelet-ca.key'
}

has_own_ca() { # has_own_ca HOST: clients of the API do not accept its kubelet's certificate
    local pki=/etc/kubernetes/pki certificate=/var/lib/kubelet/pki/kubelet-server-current.pem
    until_true 30 on "$1" openssl verify -CAfile $pki/kubelet-ca.crt $certificate &&
        refused "verification failed" on "$1" openssl verify -CAfile $pki/ca.crt $certificate
}

logs() { # the API server reaches every kubelet
    local pod pods
    pods=$(k get pods --selector app=web --output name | grep .) || return 1
    for pod in $pods; do k logs "$pod" || return 1; done
}

leads() { prints "^$1_" k get lease kube-controller-manager --namespace kube-system --output 'jsonpath={.spec.holderIdentity}'; } # leads HOST

# Runs as `ENDPOINT FILE TIMEOUT`. Keeps connections to the endpoint busy until the file exists, and prints how they have ended.
busy='
import http.client, os, ssl, sys, time
from concurrent.futures import ThreadPoolExecutor
def ask(connection):
    connection.request("GET", "/version")
    connection.getresponse().read()
    return connection
def use(connection):
    try:
        while not os.path.exists(sys.argv[2]):
            time.sleep(0.2)
            ask(connection)
        return "answered"
    except TimeoutError:
        return "hung"
    except (OSError, http.client.HTTPException):
        return "closed"
tls = ssl._create_unverified_context()
connections = [ask(http.client.HTTPSConnection(sys.argv[1], 6443, timeout=int(sys.argv[3]), context=tls)) for _ in range(30)]
print("connected", flush=True)
print(*sorted(set(ThreadPoolExecutor(30).map(use, connections))))'

connect_before_reload() { # the relay's former process on h1 has busy connections to every master
    serve python3 -c "$busy" $endpoint "$work/enough" $((10 * slowness)) && until_true 20 grep -x connected "$work/served.log" &&
        prints "inet $endpoint/" on h1 ip address && on h1 systemctl reload trireme-haproxy &&
        until_true 10 eval '[ "$(on h1 pgrep --count --full "trireme relay")" -ge 2 ]'
}

only_lost_ones_closed() { # none of these connections has hung, and those to the other masters still work
    touch "$work/enough" && until_true 20 grep -x 'answered closed' "$work/served.log" || { cat "$work/served.log"; false; }
}

clean() { # clean HOST: no unit, container or Node of it is left
    on "$1" sh -c '! systemctl cat trireme && ! systemctl cat kubelet && ! pgrep -x httpd' && refused "not found" k get node "$1"
}

hosts h1 h2 h3
three_masters --endpoint $endpoint
step "h1 reaches root on the others" keys
step "the CAs are rotated, no request fails" polled app_polled h2 rotated
step "logs and DNS work afterwards" until_true 30 eval 'logs && by_name'

step "h3: trireme leave, no request fails" polled app_polled h1 on h3 trireme leave --yes
step "its pod has moved" until_true 20 moved_from h3
step "nothing of it is left" clean h3
master=$(on h1 trireme token create --master)
# The join reloads the relay. Its former process has the standbys' connections to h2 when h2 is lost.
step "h2 leads the controllers" eval 'on h1 systemctl restart trireme && until_true 30 leads h2'
step "h3 joins again, and gets a pod" eval 'join_node h3 $master && spread'

step "a client connects, and the relay reloads" connect_before_reload
step "a master that answers is not removed" refused "still answers" on h1 trireme remove h2
step "h2 is lost: trireme remove" eval 'lose_power h2 && until_true 60 on h1 trireme remove h2'
step "its Node is deleted, and its pod replaced" until_true 30 eval 'master_nodes h1 h3 && moved_from h2'
step "only the client's connections to h2 were closed" only_lost_ones_closed
step "h2 is repaired and reset" eval 'boot h2 && on h2 trireme reset --force && clean h2'
step "h2 joins again, and gets a pod" eval 'join_node h2 $master && spread && until_true 30 well'

step "h1: trireme backup" on h1 trireme backup /root/saved
step "a later change" k create configmap later
for host in h1 h2 h3; do step "$host: trireme reset" on $host trireme reset --force; done
step "h1: trireme restore" join_node h1 trireme restore /root/saved
step "the later change is not there" refused "not found" k get configmap later
step "h1 alone runs the app again" until_true 90 eval '[ "$(placed)" = "h1 h1 h1" ] && by_name'
master=$(on h1 trireme token create --master)
step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
step "the cluster is whole again" eval 'spread && master_nodes h1 h2 h3 && until_true 30 well'

step "the cluster's CA signs for kubelets" each share_ca h1 h2 h3
step "trireme certs rotate-ca --own-kubelet-ca" rotated --own-kubelet-ca
step "the kubelets have their own CA, and logs work" eval 'has_own_ca h1 && has_own_ca h2 && has_own_ca h3 && until_true 30 logs'
