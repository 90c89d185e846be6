# Three masters that run pods, without an endpoint: each host loses power in turn.

. tests/hosts.d/cluster.sh

# unplugged HOST: the demo app's pod there is replaced. Until the node counts as unreachable, requests that are sent to that pod
# fail; the other pods must answer all the time.
unplugged() {
    local client failed=0
    requests outage 10 "http://${address[$observer]}:30080/?[1-100000]" --max-time 0.5 &
    client=$!
    lose_power "$1" && until_true 60 moved_from "$1" || failed=1
    kill $client && grep -q '^200 ' "$work/outage" || failed=1
    note "the app answered $(grep -c '^200 ' "$work/outage") of $(wc -l <"$work/outage") requests"
    [ $failed = 0 ] && cut -c1-3 "$work/outage" | uniq -c | awk '$2 != 200 && $1 > 15 { print "failed in a row:", $1; exit 1 }'
}

hosts h1 h2 h3
three_masters
for host in h1 h2 h3; do
    [ $host = h1 ] && observer=h2 || observer=h1
    target=40 step "$host loses power: its pod is replaced" unplugged $host
    step "no request fails any more, and DNS answers" app_polled $observer eval 'until_true 20 by_name && sleep 2'
    step "$host comes back" eval 'boot $host && until_true 60 master_nodes h1 h2 h3 && until_true 30 well'
    step "and runs a pod again" spread
done
