# All masters lose power and return far apart, each loses power under a writer, and all hosts reboot.

. tests/hosts.d/cluster.sh

# outage MASTER: it loses its power and comes back, while a client on another master writes and one on a worker polls the app.
outage() {
    local other=h1 service writer poller
    [ "$1" != h1 ] || other=h4
    service=$(on h1 kubectl get service web --output 'jsonpath={.spec.clusterIP}') || return 1
    for _ in {1..600}; do writes $other --request-timeout=2s --output=name; sleep 0.1; done >"$work/written" &
    writer=$!
    ip netns exec "$switch-h2" stdbuf -oL curl --silent --rate 20/s --max-time 5 --output /dev/null --write-out '%{http_code}\n' \
        "http://$service/?[1-2400]" >"$work/app" &
    poller=$!
    until_true 10 test -s "$work/written" && lose_power "$1" && until_true 20 writes $other --request-timeout=2s &&
        boot "$1" && until_true 60 well
    local done=$?
    kill $writer $poller
    cp "$work/written" "$work/acknowledged" && on "$1" kubectl get configmaps --output=name >"$work/stored" &&
        [ $done = 0 ] && ! grep -vxFf "$work/stored" "$work/acknowledged" && [ "$(sort -u "$work/app")" = 200 ]
}

# All masters lose power, and h1 waits for a majority. After 55 s, a backoff that doubles without a limit sleeps for up to half a minute.
alone() {
    cut=$EPOCHSECONDS
    each lose_power h1 h4 h5 && boot h1 && sleep 55 || return 1
    on h1 journalctl --since "@$cut" >"$work/alone" && on h2 journalctl --since "@$cut" >"$work/worker" &&
        grep -m1 'waiting for the server.*kube-proxy' "$work/alone" && grep -m1 'waiting for the server.*kubelet' "$work/worker" &&
        ! grep ClusterRole "$work/alone"
}

late_objects() { # a Service, a pod for the scheduler, and a pod on h1
    local container='containers: [{name: c, image: "trireme.local/pause:1"}], terminationGracePeriodSeconds: 0'
    on h1 kubectl apply --validate=false --request-timeout=2s --filename - <<END
---
{apiVersion: v1, kind: Service, metadata: {name: late, labels: {late: a}}, spec: {clusterIP: 10.96.0.77, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: scheduled, labels: {late: a}}, spec: {$container}}
---
{apiVersion: v1, kind: Pod, metadata: {name: on-h1, labels: {late: a}}, spec: {nodeName: h1, $container}}
END
}

leases_renewed() { # since the others were started
    on h1 kubectl --namespace kube-node-lease get lease h1 h2 h3 --output 'jsonpath={range .items[*]}{.spec.renewTime}{"\n"}{end}' |
        awk -v since="$started" '$1 > since { renewed++ } END { exit renewed != 3 }'
}

rules_changed() {
    on h1 nft list ruleset | grep -F 10.96.0.77 && on h2 nft list ruleset | grep -F 10.96.0.77
}

pods_started() {
    on h1 kubectl wait pod scheduled on-h1 --for=condition=Ready --timeout=40s
}

timed() { # timed CHECK: writes the time at which it passes to a file of its name
    until_true 40 "$1" && echo "$EPOCHREALTIME" >"$work/$1"
}

# The other masters return. The times count from the store's election, and include creating the objects. The target is 5 s; the
# limit allows for the two hosts that boot on the same processors.
majority_returns() {
    local booting elected check seconds failed=0
    started=$(date --utc +%FT%T)
    each boot h4 h5 &
    booting=$!
    until_true 60 late_objects && each timed leases_renewed rules_changed pods_started && wait $booting || return 1
    elected=$(on h1 journalctl --since "@$cut" --output short-unix | awk '/leadership changed.*Some/ && !found++ { print $1 }')
    [ -n "$elected" ] || { echo "the journal of h1 has no election"; return 1; }
    for check in leases_renewed rules_changed pods_started; do
        seconds=$(printf %.1f "$(echo "$(<"$work/$check") - $elected" | bc)")
        note "${check/_/ } after $seconds s"
        [ "${seconds%.*}" -lt 12 ] || failed=1
    done
    [ $failed = 0 ] && on h1 kubectl delete pods,services --selector late
}

app_pods() {
    on h1 kubectl get pods --selector app=web --output name
}

same_pods() { well && gives "$before" app_pods; }

five_hosts
before=$(app_pods)
step "all masters lose power, h1 returns alone and says that it waits" alone
step "h4 and h5 return, and everything is at work at once" majority_returns
step "no pod was evicted" until_true 60 same_pods
step "h1 crashes" crash h1
step "the others go on" until_true 20 writes h4
step "trireme doctor misses h1" refused "h1: not ready" on h4 trireme doctor
step "and says since when" until_true 30 eval 'refused "h1: not ready" on h4 trireme doctor | grep -F "(since 2"'
step "and the same as JSON" json "'h1' in str(it)" on h4 trireme doctor -o json
step "h1 comes back" boot h1
step "the cluster goes on" until_true 60 eval 'ready 2 && answers h3 && well'
for host in h1 h4 h5; do step "$host: power off and on, no write lost, the app answers" outage $host; done
step "h2: kubelet is in the journal" on h2 sh -c 'journalctl -u kubelet | grep -q kubelet::'
step "and among the processes" on h2 sh -c 'ps -eo args | grep "^kubelet --"'
step "all hosts reboot" each reboot_host h1 h2 h3 h4 h5
step "the app answers again" until_true 90 eval 'well && ready 2 && by_name'
# The shutdown has ended the app's pods, and the worker that was ready first may have both of the new ones.
step "also on each worker" eval 'k rollout restart deployment web && rolled_out && until_true 30 eval "answers h2 && answers h3"'
