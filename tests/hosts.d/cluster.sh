# Sourced, not run. Clusters and checks that several chapters share.

. tests/hosts.d/library.sh
. tests/hosts.d/checks.sh

control_plane=node-role.kubernetes.io/control-plane
observer=h4 # the master on which checks of the whole cluster run

dedicated() { # dedicated [HOST]: prints the join command for a master that runs no ordinary pods
    echo "$(on "${1:-h1}" trireme token create --master) --dedicated"
}

# Dedicated masters h1, h4 and h5 with the endpoint as their virtual IP, and the workers h2 and h3 with an app.
five_hosts() {
    local host
    hosts h1 h2 h3 h4 h5
    step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint --dedicated
    join=$(on h1 trireme token create) master=$(dedicated)
    for host in h2 h3; do step "$host: trireme join" eval 'join_node $host $join'; done
    for host in h4 h5; do step "$host: trireme join --master" eval 'join_node $host $master'; done
    step "an app on both workers" app
    step "the masters are Nodes, and tainted" eval 'master_nodes h1 h4 h5 && [ "$(placed)" = "h2 h3" ]'
    step "trireme doctor finds nothing" until_true 20 well
}

three_masters() { # three_masters [OPTION…]: h1, h2 and h3 run the demo app; the options are for trireme init
    observer=h1
    step "h1: trireme init $*" join_node h1 trireme init "$@"
    master=$(on h1 trireme token create --master)
    step "h2, h3: trireme join --master" eval 'join_node h2 $master && join_node h3 $master'
    step "the demo app, with a pod on each" eval 'demo && spread'
    step "trireme doctor finds nothing" until_true 30 well
}

k() { # kubectl on the observer
    on $observer kubectl "$@"
}

apply() { { echo ---; cat; } | k apply -f -; } # kubectl would take a first brace for JSON

# Kubernetes' kubelet insists on these values, and a host may not change the machine's: it sees files in their place.
kernel_for_kubelet() { # kernel_for_kubelet HOST
    on "$1" bash -e <<'SCRIPT'
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 \
    kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run) && echo "${setting#*=}" >"$file" && mount --bind "$file" "/proc/sys/${setting%=*}"
done
SCRIPT
}

running() { k wait --for condition=Ready --timeout=$((90 * slowness))s "${@/#/pod/}"; } # running POD…

pod_says() { k describe pod "$1" | grep -F "$2"; } # pod_says POD TEXT

manual() { # manual PAGE NUMBER [LANGUAGE]: that code block of a page in docs, counting only YAML by default
    awk -v n="$2" -v fence="\`\`\`${3:-yaml}" '$1 == fence { on = ++count == n; indent = index($0, "`"); next }
        /^ *```/ { on = 0 } on { print substr($0, indent) } END { exit count < n }' "$repository/docs/$1.md"
}

master_nodes() { # master_nodes HOST…: these are the Nodes with the control plane's label, and they are Ready
    [ "$(k get nodes --selector $control_plane --no-headers | awk '{ printf "%s %s ", $1, $2 }')" = "$(printf '%s Ready ' "$@")" ]
}

# deploy/demo.yaml with BusyBox in place of the sandbox's image, and its pods spread evenly over the nodes that are alive.
demo() {
    sed 's|demo.local/web:1|trireme.local/pause:1|' "$repository/deploy/demo.yaml" | sed "/^        image:/a\\
        command: [sh, -c, 'hostname >/www/index.html; trap exit TERM; httpd -f -p 8080 -h /www \& wait']
        /^      containers:/i\\
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,\\
        nodeTaintsPolicy: Honor, labelSelector: {matchLabels: {app: web}}, matchLabelKeys: [pod-template-hash]}]" |
        k apply -f - && rolled_out
}

rolled_out() {
    k rollout status deployment web --timeout=$((90 * slowness))s || { k describe pods --selector app=web; false; }
}

placed() { # the nodes of the demo app's pods that are ready and not being deleted, sorted, on one line
    k get pods --selector app=web --no-headers --output \
        'custom-columns=:.spec.nodeName,:.status.containerStatuses[0].ready,:.metadata.deletionTimestamp' |
        awk '$2 == "true" && $3 == "<none>" { print $1 }' | sort | xargs
}

spread() { # each of the three masters runs a pod of the demo app, after a rolling restart if necessary
    [ "$(placed)" = "h1 h2 h3" ] || { k rollout restart deployment web && rolled_out && [ "$(placed)" = "h1 h2 h3" ]; }
}

moved_from() { # moved_from HOST: the demo app has three ready pods on other hosts
    placed | tee /dev/stderr | grep -vw "$1" | grep -x 'h. h. h.'
}

admin_identity() { # prints the certificate and the key in the observer's kubeconfig
    k config view --raw --output 'jsonpath={.users[0].user.client-certificate-data}{"\n"}{.users[0].user.client-key-data}' |
        base64 --decode
}

# With -tls1_2, a refused client certificate fails the handshake. With TLS 1.3, the client learns of it only afterwards.
handshake() { # handshake PORT OPTION…: connects to a port of h1
    on h1 openssl s_client -connect "${address[h1]}:$1" "${@:2}" </dev/null
}

by_name() { # by_name [DOMAIN]: a pod reaches the demo app by the name of its Service
    k exec deployment/web -- timeout 5 wget -qO- "http://web.default.svc.${1:-cluster.local}/" | grep -E '^(web:1 )?web-'
}

app() {
    on h1 kubectl create deployment web --image=trireme.local/pause:1 --replicas=2 -- /bin/sh -c \
        'mkdir -p /www; hostname >/www/index.html; httpd -f -p 8080 -h /www & trap "kill $!; exit" TERM; wait' &&
        on h1 kubectl expose deployment web --port=80 --target-port=8080 &&
        on h1 kubectl rollout status deployment web --timeout=$((60 * slowness))s && return 0
    on h1 kubectl describe pods -l app=web
    return 1
}

answers() { # answers HOST: a pod on the host resolves the app's Service, and the host reaches that address
    local pod service
    pod=$(on h1 kubectl get pods -l app=web --field-selector "spec.nodeName=$1,status.phase=Running" -o name | head -1)
    service=$(on h1 kubectl exec "$pod" -- nslookup web.default.svc.cluster.local | sed -n '/^Name/,$s/^Address: //p')
    on "$1" timeout 5 bash -c "exec 3<>/dev/tcp/$service/80 && printf 'GET / HTTP/1.0\r\n\r\n' >&3 && grep '^web-' <&3"
}

ready() { # ready NUMBER: that many workers are Ready
    [ "$(on h1 kubectl get nodes --selector "!$control_plane" --no-headers | grep -c ' Ready ')" = "$1" ]
}

well() { # trireme doctor reports no problem
    on $observer trireme doctor
}

has_loopback_api() { # has_loopback_api NODE
    on "$1" kubectl --kubeconfig /etc/kubernetes/kubelet.conf --server https://127.0.0.1:6444 --request-timeout 5s get node "$1"
}

writes() { # writes HOST FLAG…: creates a ConfigMap through the endpoint
    on "$1" kubectl --kubeconfig /etc/kubernetes/admin.conf create configmap "written-$EPOCHREALTIME" "${@:2}"
}

# requests FILE RATE URL [OPTION…]: becomes a client on the hosts' network that sends RATE requests a second, and writes
# the status of each on a line. The URL has a range such as [1-100000].
requests() {
    exec ip netns exec "$switch" stdbuf -oL curl --silent --insecure --rate "$2/s" --max-time 5 --output /dev/null \
        --write-out '%{http_code} %{errormsg}\n' "${@:4}" "$3" >"$work/$1"
}

answered() { # answered FILE RATE URL [OPTION…] -- COMMAND…: no request fails while the command runs
    local request=() client failed=0
    while [ "$1" != -- ]; do request+=("$1") && shift; done
    requests "${request[@]}" &
    client=$!
    "${@:2}" || failed=1
    kill $client || failed=1
    wait $client 2>/dev/null
    echo "${request[0]}: $(grep -c '^20[01] ' "$work/${request[0]}") requests succeeded; failed ones:"
    prints_only '^20[01] ' cat "$work/${request[0]}" | sort | uniq -c && [ $failed = 0 ] &&
        [ "$(wc -l <"$work/${request[0]}")" -gt "${request[1]}" ]
}

polled() { # polled COMMAND…: meanwhile the endpoint answers every request, on one connection and on new ones
    local url="https://$endpoint:6443/version?[1-100000]"
    answered reused 100 "$url" -- answered new 20 "$url" --http1.1 --header 'Connection: close' -- "$@"
}

app_polled() { # app_polled HOST COMMAND…: meanwhile the demo app answers every request to that host's node port
    answered app 20 "http://${address[$1]}:30080/?[1-100000]" -- "${@:2}"
}

renews() { # renews HOST: the host's kubelet renews its Lease
    local before
    before=$(renewal "$1") && until_true 20 eval "renewal $1 | grep -vF $before"
}

renewal() {
    on $observer kubectl --namespace kube-node-lease get lease "$1" --output 'jsonpath={.spec.renewTime}{"\n"}'
}

set_key() { # set_key HOST KEY VALUE, in config.yaml
    on "$1" sh -ec 'mkdir -p /etc/trireme; touch $0; sed -i "/^$1:/d" $0; echo "$1: $2" >>$0; sync $0' /etc/trireme/config.yaml "$2" "$3"
}

# The taint by which an operator states that a machine is off. The API may be failing over meanwhile.
out_of_service() { until_true 30 k taint --overwrite node "$1" node.kubernetes.io/out-of-service:NoExecute; } # out_of_service HOST
in_service() { k taint node "$1" node.kubernetes.io/out-of-service-; }                                        # in_service HOST

state_of() { # state_of HOST: its files and settings, and the starts of its units
    on "$1" sh -c 'find /etc /var/lib/trireme/config/applied.json -type f -printf "%p %T@\n" | sort | sha256sum; sysctl net.ipv4.ip_forward
        trireme config show --output json | grep generation; systemctl show --property MainPID trireme kubelet'
}

private() { # private HOST: only root can access the host's key directories
    [ "$(on "$1" stat -c %a /etc/kubernetes/pki /etc/kubernetes/pki/etcd | sort -u)" = 700 ]
}

json() { # json CONDITION COMMAND…: the Python CONDITION holds for the command's JSON output, named `it`
    python3 -c "import json, sys; it = json.load(sys.stdin); assert $1, it" < <("${@:2}")
}

# Runs on a host, as `SEEN DELAY COMMAND…`. Kills the command's process group DELAY seconds after an `ok` line whose step is not in the
# file SEEN, and adds all steps to that file. With $only, the line must contain that text. The status is 137 after a kill.
killer='
    seen=$1 delay=$2 && shift 2 && rm -f "$seen.output" && mkfifo "$seen.output" || exit 1
    set -m
    "$@" </dev/null >"$seen.output" 2>&1 &
    group=$!
    set +m
    if [ -n "$record" ]; then
        { until [ -e "$record" ]; do sleep 0.01; done; while [ -e "$record" ]; do :; done; kill -KILL -- "-$group"; } &>/dev/null &
        trap "kill $! 2>/dev/null" EXIT
    fi
    while IFS= read -r line; do
        echo "$line"
        [[ $line =~ ^ok\ +(.*[^\ ])\ +[0-9.]+\ s$ ]] && [[ $(<"$seen") != *"<${BASH_REMATCH[1]}>"* ]] || continue
        echo "<${BASH_REMATCH[1]}>" >>"$seen"
        [[ -n $killed || $line != *"$only"* ]] || { killed=1 && sleep "$delay" && kill -KILL -- "-$group"; } 2>/dev/null
    done <"$seen.output"
    wait $group 2>/dev/null'

# Runs the command until a run succeeds. Each run is killed with its children in the step that follows the first step that no
# earlier run has finished. Fails if a run fails by itself, or if none was killed. With `record`, the last run is killed as soon
# as it has removed that file, and must have printed its result by then.
killed_at_each_step() { # [kill_after=SECONDS] [record=FILE] killed_at_each_step HOST COMMAND…
    local kills=0 status last=ok
    on "$1" truncate --size 0 /run/steps || return 1
    while :; do
        on "$1" "record=${record:-}" bash -c "$killer" killer /run/steps "${kill_after:-0.005}" "${@:2}" 2>&1 | tee "$work/killed.log"
        status=${PIPESTATUS[0]}
        [ "$status" = 137 ] || break
        last=$(grep -v '^killer: ' "$work/killed.log" | tail -1)
        echo "--- kill $((++kills))"
    done
    note "kills: $kills"
    # A run that was killed after its final message had finished, so the next run may refuse to do the same again.
    [[ $status = 0 || ! $last =~ ^(ok\ |ok$|\ \ …) ]] && [ $kills -gt 0 ]
}

killed_after() { # [kill_after=SECONDS] killed_after STEP HOST COMMAND…: runs the command once, and kills it in the step after STEP
    on "$2" truncate --size 0 /run/steps && on "$2" "only=$1" bash -c "$killer" killer /run/steps "${kill_after:-0.005}" "${@:3}"
    [ $? = 137 ]
}

ssh="ssh -o BatchMode=yes -o StrictHostKeyChecking=accept-new -l root"
keys() { # h1 can log in as root on the other hosts
    local host
    on h1 ssh-keygen -q -N '' -f /root/.ssh/id_ed25519 -t ed25519 || return 1
    for host in $(booted); do
        on h1 cat /root/.ssh/id_ed25519.pub | on "$host" sh -c 'mkdir -p /root/.ssh && cat >/root/.ssh/authorized_keys' || return 1
    done
}

relabelled() { # relabelled NAME EDIT: the files of $work/files with the package's fields changed, as /shared/NAME.deb
    dpkg-deb --field "$package" | sed "$2" >"$work/files/DEBIAN/control" &&
        dpkg-deb -Znone --root-owner-group --build "$work/files" "$shared/$1.deb"
}

lower_package() { # /shared/lower.deb is this build with a lower version
    dpkg-deb --raw-extract "$package" "$work/files" && relabelled lower 's/^Version: .*/&~lower/'
}

upgraded() { # upgraded NAME: all hosts run /shared/NAME.deb
    local version host
    version=$(on h1 dpkg-deb --field "/shared/$1.deb" Version) && on h1 trireme upgrade --ssh "$ssh" "/shared/$1.deb" || return 1
    for host in $(booted); do
        [ "$(on "$host" dpkg-query -W -f '${Version}' trireme)" = "$version" ] && runs_no_replaced_program "$host" || return 1
    done
    on h1 kubectl --namespace kube-system rollout status deployment kube-dns --timeout=$((60 * slowness))s &&
        until_true 400 has_defaults
}

has_defaults() { # has_defaults [MASTER]: the masters have given the cluster this release's defaults, and its hosts have followed
    prints_no "is not encrypted|lacks the default|no backups by default|change is unfinished|the cluster's .* yet|not finished its restart|needs the API|cannot check" \
        diagnosis "${1:-h1}"
}

encrypted() { # encrypted COMMAND…: meanwhile no packet with a pod's address passes the switch
    local nft=(ip netns exec "$switch" nft) rule='add rule bridge pods seen'
    "${nft[@]}" "add table bridge pods; delete table bridge pods; add table bridge pods; add counter bridge pods clear
        add chain bridge pods seen { type filter hook prerouting priority 0; }
        $rule ip saddr 10.244.0.0/16 counter name clear; $rule ip daddr 10.244.0.0/16 counter name clear
        $rule ip6 saddr fd00:244::/56 counter name clear; $rule ip6 daddr fd00:244::/56 counter name clear" &&
        "$@" && prints 'packets 0 ' "${nft[@]}" list counter bridge pods clear
}

# What an upgrade must not change: the Nodes, their taints and networks, the app's containers, and new pods' tolerations.
shape() {
    k get nodes --output 'jsonpath={range .items[*]}{.metadata.name} {.spec}{"\n"}{end}' &&
        k get pods --selector app=web --output 'jsonpath={..containerID}{"\n"}' &&
        k run new --image=none --dry-run=server --output 'jsonpath={.spec.tolerations}{"\n"}'
}

unchanged() {
    shape | diff "$work/shape" - && by_name && well
}

# Three masters and a worker of the last release get the demo app.
previous_cluster() {
    local host
    observer=h1
    deb=/shared/previous.deb hosts h1 h2 h3 h4
    step "h1: trireme init --endpoint $endpoint" join_node h1 trireme init --endpoint $endpoint
    join=$(on h1 trireme token create) master=$(on h1 trireme token create --master)
    for host in h2 h3; do step "$host: trireme join --master" eval 'join_node $host $master'; done
    step "h4: trireme join" eval 'join_node h4 $join'
    step "the demo app" eval 'demo && until_true 30 by_name && shape >"$work/shape"'
    step "h1 reaches root on the others" keys
}
