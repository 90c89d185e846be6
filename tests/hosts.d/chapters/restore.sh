# The cluster is restored on a running master, is lost and restored, and recovers when most masters are lost for good.
# A restore on a fresh host is given up.

. tests/hosts.d/cluster.sh

five_hosts
step "h1: trireme backup" on h1 trireme backup /root/saved
step "what comes later is not in it" on h1 kubectl create configmap later
on h1 cat /root/saved >"$work/saved"

units="trireme-keepalived trireme-haproxy trireme"
others() { on h4 systemctl "$1" --now $units && on h5 systemctl "$1" --now $units; }
step "--check works while the other masters run" eval 'on h1 trireme restore --check /root/saved | grep -Fx "  systemctl disable --now $units"'
step "a restore beside them is refused" refused "systemctl disable --now $units" on h1 trireme restore --force /root/saved
step "also beside one without a majority" eval 'on h4 systemctl disable --now $units && on h1 systemctl stop trireme &&
    refused "a cluster serves at https://${address[h5]}:6443," on h1 trireme restore --force /root/saved && on h1 systemctl start trireme'
seen=/var/lib/trireme/config/history-seen
ahead=$(((EPOCHSECONDS + 365 * 86400) * 1000)) # the start of a history from a clock that was a year ahead
has_seen() { [ "$(on "$1" cat $seen)" -gt "$2" ]; } # has_seen HOST START: a later one
step "h1 and a worker have seen a history from the future" eval 'for host in h1 h2; do on $host sh -c "echo $ahead >$seen"; done &&
    on h2 systemctl restart kubelet'
step "h1: trireme restore, without a reset" eval 'others disable && on h1 trireme restore --force /root/saved | grep "set aside in"'
step "the later change is not there, and the app answers" until_true 60 eval \
    'refused "not found" on h1 kubectl get configmap later && ready 2 && answers h2'
step "the restored history is newer still" until_true 30 has_seen h2 $ahead
step "h1: trireme restore --roll-back" eval 'on h1 trireme restore --roll-back --force | grep -F "systemctl enable --now $units" && others enable'
step "the three masters have the later change" eval 'until_true 60 k get configmap later && until_true 30 writes h1 &&
    on h2 systemctl restart kubelet && on h3 systemctl restart kubelet'
step "the workers obey them again" until_true 30 eval 'observer=h1 renews h2 && observer=h1 renews h3'

step "h5 leaves, and the other masters stop" eval 'on h5 trireme leave --yes &&
    for host in h1 h4; do on $host systemctl disable --now $units; done'
ahead=$((ahead + 86400000))
step "h5: a trial restore, whose history is further ahead" eval 'on h5 sh -c "cat >/root/saved && mkdir -p ${seen%/*} && echo $ahead >$seen &&
    trireme restore /root/saved --dedicated" <"$work/saved" && until_true 60 has_seen h2 $ahead && until_true 60 has_seen h3 $ahead'
step "it is given up" eval 'refused "trireme recover --keep-history" on h5 trireme restore --roll-back --force && on h5 trireme reset --force &&
    for host in h1 h4; do on $host systemctl enable --now $units; done && until_true 60 writes h1 --request-timeout=2s'
step "doctor, recover and the workers' logs name the command" eval 'until_true 60 refused "trireme recover --keep-history" on h1 trireme doctor &&
    refused "add --keep-history" on h4 trireme recover --yes && until_true 60 prints "recover --keep-history" on h3 journalctl -u kubelet'
step "it needs a master, and consent" eval 'refused "on a master" on h2 trireme recover --keep-history --yes &&
    refused "has seen a newer history" on h4 trireme recover --keep-history'
step "h4: trireme recover --keep-history" on h4 trireme recover --keep-history --yes
step "the workers obey the former masters, which have their data" until_true 30 eval \
    'observer=h1 renews h2 && observer=h1 renews h3 && k get configmap later'
step "doctor no longer reports it" prints_no "newer history" on h1 sh -c 'trireme doctor || true'

step "h1: trireme reset" on h1 trireme reset --force
step "restoring a live cluster is refused" refused "a cluster serves at" eval \
    'on h1 sh -c "cat >/root/saved && trireme restore /root/saved" <"$work/saved"'
step "the last master stays" refused "the last master" on h4 trireme leave --yes
step "h4: trireme reset" on h4 trireme reset --force
step "half a backup is refused" refused "is no whole backup" on h1 sh -c \
    'head -c 100000 /root/saved >/root/half; trireme restore /root/half'
step "another cluster's keys are not replaced" refused "of another cluster" on h1 sh -c 'mkdir -p /etc/kubernetes/pki &&
    echo other >/etc/kubernetes/pki/sa.key && trap "rm -r /etc/kubernetes/pki" EXIT && trireme restore /root/saved'
step "h1: trireme restore" on h1 trireme restore /root/saved --dedicated
step "the workers' history is from the future, so it needs --keep-history too" on h1 trireme recover --keep-history --yes
step "the cluster is as it was" eval 'on h1 kubectl get deployment web && refused "not found" on h1 kubectl get configmap later'
step "its keys lie in folders of mode 0700" private h1
step "its workers are back, and the app" until_true 90 eval 'ready 2 && answers h2'

master=$(dedicated)
step "h4: trireme join --master" on h4 $master
step "recovery is refused where nothing is lost" refused "has its majority" on h4 trireme recover --yes
step "h1 is lost for good" eval 'crash h1 && sleep 3'
step "h4: trireme recover, without a stop that hangs" on h4 timeout 75 trireme recover --yes
step "the cluster goes on with one master" until_true 30 writes h4
step "h5: trireme join --master" eval 'on h5 $(dedicated h4)'

step "h4: a restore to the latest moment, after h5 is stopped" eval 'k create configmap last && on h5 systemctl disable --now $units &&
    on h4 trireme restore --force --to-time latest && k get configmap last'
step "h5 is reset, and joins again" eval 'on h5 trireme reset --force && on h5 $(dedicated h4) && until_true 30 master_nodes h4 h5'

step "h1 is repaired" boot h1
for host in h1 h2 h3 h4 h5; do step "$host: trireme reset" on $host trireme reset --force; done
step "a host with another Kubernetes is refused" refused "is another Kubernetes" on h1 sh -c \
    'mkdir -p /etc/rancher/k3s && trap "rm -r /etc/rancher" EXIT && trireme init'
step "and nothing was changed" on h1 test ! -e /etc/trireme -a ! -e /etc/kubernetes/pki
step "h1 starts another cluster, and is reset" on h1 sh -c 'trireme init && trireme reset --force'
step "the first cluster's backup is refused there" refused "add --other-cluster" on h1 trireme restore /root/saved
