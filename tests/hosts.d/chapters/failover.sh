# A replicated claim whose node is cut off or dead gives up no write, unless a person runs the command, or only those of a lag.
# h1 is the master and cannot hold images, so the volume and its standby are on h2 and h3.

. tests/hosts.d/claims.sh

advice="trireme volume failover data --namespace default on a master"
cost="gives up all writes after [0-9T:-]+Z\. Node h[23] last answered [0-9]+ s after that time"

other() { if [ "$1" = h2 ]; then echo h3; else echo h2; fi; }
has_standby() { gives "True the standby is on node $(other "$(node_of data)")" protection data; }
is_protected() { until_true 120 has_standby && home=$(node_of data) && pod=$(uid_of data) && folder=$(folder_of data); }
is_recorded() { json "[one['standbyLagSeconds'] < $EPOCHREALTIME - $1 for one in it if one['status'] == 'Bound'] == [True]" volume list --output json; }
replicate() { local written; store data "$1" && written=$EPOCHREALTIME && until_true 60 is_recorded "$written"; } # replicate TEXT

application() { k cordon h1 && claim data 100Mi "storageClassName: replicated" && workload h2 data && store data first && is_protected; }

isolate() {
    ip netns exec "$switch" nft "add table bridge faults; add chain bridge faults between { type filter hook forward priority 0; };
        add rule bridge faults between iifname $home drop; add rule bridge faults between oifname $home drop"
}

# The write stands for one that the pod confirms to a client on its side of the cut.
cut_off() { isolate && on "$home" sh -ec "echo confirmed >$folder/file; sync $folder/file"; }

waits() {
    until_true 90 prints "accepts no loss of writes.*$advice.*$cost" events data VolumeUnavailable &&
        until_true 60 prints "^False the volume's node $home is down.*$advice.*$cost" protection data &&
        until_true 60 prints "$advice.*$cost" diagnosis h1 &&
        until_true 60 prints . k get pod data-0 --output 'jsonpath={.metadata.deletionTimestamp}' &&
        gives "$folder" folder_of data && prints_no . events data VolumeFailover && note "$(protection data)"
}

waits_despite_lag() {
    k annotate pvc data trireme.io/standby-max-lag=1m && until_true 60 prints "may still be writing.*$advice" events data VolumeUnavailable &&
        gives "$folder" folder_of data && prints_no . events data VolumeFailover && k annotate pvc data trireme.io/standby-max-lag-
}

has_new_pod() { until_true 120 differs_from "$pod" uid_of data && holds data "$1"; } # has_new_pod TEXT

mended() {
    ip netns exec "$switch" nft delete table bridge faults && is_ready "$home" && has_new_pod confirmed && is_protected &&
        prints_no Released volume list
}

by_hand() {
    replicate second && lose_power "$home" && until_true 120 prints "$advice.*$cost" protection data &&
        refused "s after that time" volume failover data </dev/null && gives "$folder" folder_of data &&
        volume failover data --yes && has_new_pod second && gives "$(other "$home")" node_of data
}

returned() { boot "$home" && is_ready "$home" && until_true 60 prints "^default/data +$home +Released" volume list && is_protected; }

with_lag() { # the pod writes the time for as long as it runs
    local written kept
    k annotate pvc data trireme.io/standby-max-lag=1m && start_fencing "$home" &&
        run_in data 'while date +%s >>/data/times; do sync /data/times; sleep 0.5; done >/dev/null 2>&1 &' && replicate third && isolate &&
        has_new_pod third && gives "$(other "$home")" node_of data && prints "standby's data of" events data VolumeFailover &&
        runs_no "$home" 'date [+]%s' && written=$(on "$home" tail -1 "$folder/times") && kept=$(run_in data 'tail -1 /data/times') &&
        note "$((written - kept)) s of writes lost" && [ $((written - kept)) -gt 10 ] && [ $((written - kept)) -le 60 ]
}

worker() { join_node "$1" $join; }

hosts h1 h2 h3
step "no PostgreSQL outside pods" each prepare_host h1 h2 h3
step "h1 cannot hold images" on h1 rm /sbin/mkfs.btrfs
step "h1: trireme init" join_node h1 trireme init
join=$(on h1 trireme token create)
step "h2 and h3: trireme join" each worker h2 h3
step "a pod on the class replicated" application
step "its node is cut off, and goes on writing" cut_off
step "the pod waits; the event, the condition and doctor name the command and its cost" waits
step "it also waits with a lag, because nothing has stopped the pod" waits_despite_lag
step "the network is whole, and no write is lost" mended
step "the node loses power, and a person fails the claim over" by_hand
step "the node returns, and its data are a Released volume" returned
step "with self-fencing, it fails over, and loses less than its lag" with_lag
