# A host's ordinary life under a polled app: restarts of its services as package upgrades cause them, DHCP leases, and fstrim.
# The master h1 has systemd-networkd and the virtual IP, and the worker h2 has NetworkManager. Pods use WireGuard.

. tests/hosts.d/network.sh

export loop_devices=1
pods=10.244.0.0/16
other_address=10.92.0.12
size=333 # tells the pods' pings from kube-proxy's, also if they are masqueraded

# Network managers

idle_manager() { # new hosts get a file with which NetworkManager leaves their first boot alone
    install -D --mode 644 /dev/stdin "$work/layer/etc/tmpfiles.d/idle.conf" \
        <<<'f /run/NetworkManager/conf.d/idle.conf - - - - [keyfile]\nunmanaged-devices=*' && layers+=":$work/layer"
}

serve_leases() { # starts a DHCP server, in place of the last one, that gives each host its address
    local host card
    [ ! -e "$work/dhcp.pid" ] || { kill "$(<"$work/dhcp.pid")" && until_true 10 test ! -e "/proc/$(<"$work/dhcp.pid")/fd/0"; } || return 1
    printf '%s\n' "interface br0" "start 10.92.0.50" "end 10.92.0.59" "lease_file /dev/null" "pidfile $work/udhcpd.pid" \
        "option subnet 255.255.255.0" "option router $gateway" >"$work/dhcp.conf"
    for host in h1 h2; do
        card=$(on $host cat /sys/class/net/eth0/address) && echo "static_lease $card ${address[$host]}" >>"$work/dhcp.conf" || return 1
    done
    serve busybox udhcpd -f "$work/dhcp.conf" && echo $! >"$work/dhcp.pid"
}

has_lease() { prints "inet ${address[$1]}/24 .*dynamic" on "$1" ip address show dev eth0; } # has_lease HOST
leases() { grep -c "sending ACK to ${address[$1]}$" "$work/served.log"; }                   # leases HOST

without_udev() { # without_udev HOST UNIT: a container has no udev, and neither manager waits for it if /sys is read-only
    is_guest || {
        on "$1" install -D --mode 644 /dev/stdin "/etc/systemd/system/$2.service.d/sys.conf" <<<$'[Service]\nReadOnlyPaths=/sys' &&
            on "$1" systemctl daemon-reload
    }
}

use_networkd() {
    on h1 install --mode 644 /dev/stdin /etc/systemd/network/50-eth0.network <<<$'[Match]\nName=eth0\n[Network]\nDHCP=ipv4' &&
        without_udev h1 systemd-networkd &&
        on h1 sh -ec 'systemctl disable --now NetworkManager; ip -4 address flush dev eth0; systemctl restart systemd-networkd' &&
        until_true 30 has_lease h1
}

use_network_manager() {
    without_udev h2 NetworkManager && on h2 sh -ec 'systemctl mask --now systemd-networkd.socket systemd-networkd
        nmcli connection add type ethernet con-name lan ifname eth0 ipv6.method link-local
        rm /run/NetworkManager/conf.d/idle.conf; ip -4 address flush dev eth0; systemctl restart NetworkManager' &&
        until_true 30 on h2 nmcli connection up lan && has_lease h2
}

start_firewall() { on "$1" grep -x 'flush ruleset' /etc/nftables.conf && on "$1" systemctl enable --now nftables; } # start_firewall HOST

# Observers

connected() { reaches h1 h2 1 && reaches h2 h1 1; }
tasks() { on h1 ctr --namespace k8s.io tasks list | sort && on h2 ctr --namespace k8s.io tasks list | sort; }

dns_has_spread() { # the master deletes one of its DNS pods some time after the second node is Ready, and that pod stops slowly
    gives "h1 h2" k --namespace kube-system get pods --selector k8s-app=kube-dns --sort-by .spec.nodeName --output 'jsonpath={.items[*].spec.nodeName}' &&
        k --namespace kube-system rollout status deployment kube-dns --timeout=10s
}

ping_from() { # ping_from HOST OTHER: the host's pod keeps pinging the other host and its pod, each 50 times a second
    in_pod "$1" sh -ec 'for to; do ping -c 1 $to; ping -qs $0 -i 0.02 $to </dev/null >/dev/null 2>&1 & done' $size "${address[$2]}" "$(pod_addresses "$2")"
}

observe() { # $work/beside lists the pods' packets that pass beside the tunnel
    install_packages "$work/packages.log" tcpdump && until_true 60 connected && until_true 60 well && until_true 90 dns_has_spread &&
        serve sh -c 'exec tcpdump -Z root --immediate-mode -lni br0 "$1" >"$0"' "$work/beside" \
            "ip and ((icmp and ip[2:2] = $size + 28) or dst net $pods or (src net $pods and dst net 10.92.0.0/28))" &&
        until_true 10 grep 'listening on' "$work/served.log" && ping_from h1 h2 && ping_from h2 h1 && started=$(tasks)
}

pods_are_unharmed() { until_true 30 connected && gives "$started" tasks && prints_no . head "$work/beside"; }

has_settled() { # has_settled CLIENT COUNT: it has sent 30 requests after the first COUNT, and the last 30 have succeeded
    tail -n "+$(($2 + 1))" "$work/$1.requests" | tail -30 | gives 30 grep -c '^200 '
}

within() { # within CLIENT SECONDS: no request has failed, or no time without an answer was longer than this
    local summary status
    summary=$(awk -v limit=$(($2 * slowness)) '
        { gap += $2 < 0.1 ? 0.1 : $2; if (gap > longest) longest = gap; if ($1 == 200) gap = 0; else failed++ }
        END { printf "%d of %d failed, longest gap %.1f s", failed, NR, longest; exit failed && longest > limit }' "$work/$1.requests")
    status=$?
    note "$1: $summary"
    return $status
}

# gaps APP API COMMAND…: runs it while each node port and the virtual IP get ten requests a second. The numbers are the allowed gaps in
# seconds; with 0, no request may fail. No container restarts, and no packet of a pod passes beside the tunnel.
gaps() {
    local -A urls=([h1]="http://${address[h1]}:30080/" [h2]="http://${address[h2]}:30080/" [api]="https://$endpoint:6443/version")
    local -A allowed=([h1]=$1 [h2]=$1 [api]=$2)
    local -A sent
    local name clients=() failed=0
    for name in h1 h2 api; do
        : >"$work/$name.requests"
        requests $name.requests 10 "${urls[$name]}?[1-100000]" --max-time $((3 * slowness)) --write-out '%{http_code} %{time_total}\n' &
        clients+=($!)
        until_true 10 test -s "$work/$name.requests" || failed=1
    done
    "${@:3}" || failed=1
    for name in h1 h2 api; do sent[$name]=$(wc -l <"$work/$name.requests"); done
    for name in h1 h2 api; do until_true 60 has_settled $name "${sent[$name]}" || failed=1; done
    kill "${clients[@]}" || failed=1
    wait "${clients[@]}" 2>/dev/null
    for name in h1 h2 api; do within $name "${allowed[$name]}" || failed=1; done
    pods_are_unharmed && return $failed
}

stop_pings() { in_pod "$1" pidof ping | gives 2 wc -w && in_pod "$1" killall ping; } # stop_pings HOST
would_show() { on h1 busybox ping -c 1 -s $size "${address[h2]}" && until_true 10 grep "echo request" "$work/beside"; }

# Events

restart() { on "$1" systemctl is-active "$2" && on "$1" systemctl restart "$2"; } # restart HOST UNIT
restart_firewall() { restart "$1" nftables; }                                     # restart_firewall HOST

upgrade() { # upgrade PROGRAM: on each host its file is replaced, and the unit of that name restarts
    local host
    for host in h1 h2; do
        on $host sh -ec 'file=$(command -v $0); cp -a $file $file.new; mv $file.new $file' "$1" && restart $host "$1" || return 1
    done
}

slow_reload() { # systemd answers nobody while a generator runs
    local generator=/etc/systemd/system-generators/slow
    on h1 install -D /dev/stdin $generator <<<$'#!/bin/sh\nexec sleep 3' && on h1 systemctl daemon-reload && on h1 rm $generator
}

new_lease() { # new_lease HOST COMMAND…
    local before
    before=$(leases "$1") && on "$@" && until_true 30 differs_from "$before" leases "$1" && until_true 30 has_lease "$1"
}

readdressed() {
    address[h2]=$other_address
    serve_leases && on h2 nmcli connection up lan && has_lease h2 && until_true 90 prints " Ready .* $other_address " k get node h2 --output wide &&
        until_true 60 connected && pods_are_unharmed
}

volume() {
    apply <<'END' && running files && k exec files -- sh -ec 'cd /data; head -c 20m /dev/urandom >file; md5sum file >sum; sync file sum'
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: files}, spec: {nodeSelector: {kubernetes.io/hostname: h2},
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
  containers: [{name: main, image: 'trireme.local/pause:1', volumeMounts: [{name: data, mountPath: /data}]}]}}
END
}

is_reserved() { on h2 stat --format '%b %B %s' "$1" | awk '{ print; exit $1 * $2 < $3 }'; } # is_reserved IMAGE

# fstrim --all in a container would also reach this machine's disk. dd drops the file from the cache.
trim() {
    local folder
    folder=$(k get pv --output 'jsonpath={.items[0].spec.local.path}') && is_reserved "$folder/../../image" &&
        on h2 fstrim --verbose "$folder" && on h2 fstrim --verbose /var && until_true 30 is_reserved "$folder/../../image" &&
        on h2 dd "if=$folder/file" iflag=nocache count=0 && k exec files -- sh -ec 'cd /data; md5sum -c sum; cp file copy; sync copy'
}

with_packages network-manager
idle_manager
hosts h1 h2
step "a DHCP server" serve_leases
step "h1 has systemd-networkd" use_networkd
step "h2 has NetworkManager" use_network_manager
step "both load Debian's nftables.conf" each start_firewall h1 h2
step "h1: trireme init" join_node h1 trireme init --endpoint $endpoint
step "h2: trireme join" join_node h2 $(on h1 trireme token create)
step "an app on every node" web_everywhere
step "a pod with a local volume" volume
step "pods ping each other, and the link is watched" observe
step "systemd takes 3 s to reload" gaps 0 0 slow_reload
step "containerd is upgraded" gaps 0 0 upgrade containerd
step "the relay reloads" gaps 0 0 on h1 systemctl reload trireme-haproxy
step "the relay restarts, as with needrestart" gaps 0 8 restart h1 trireme-haproxy
step "NetworkManager restarts" gaps 0 0 restart h2 NetworkManager
step "systemd-networkd renews its lease" gaps 0 0 new_lease h1 networkctl renew eth0
step "fstrim leaves the volume its space and its data" gaps 0 0 trim
step "systemd-networkd restarts, and may drop the virtual IP" gaps 0 8 restart h1 systemd-networkd
step "nftables.service restarts, and flushes all rules" gaps 8 0 each restart_firewall h1 h2
step "NetworkManager drops its address for a new lease" gaps 8 0 new_lease h2 nmcli connection up lan
step "so does systemd-networkd, with all routes and rules" gaps 8 8 new_lease h1 networkctl reconfigure eth0
step "trireme doctor finds nothing" until_true 30 well
step "the pods have pinged all the time" each stop_pings h1 h2
step "the worker's next lease has another address" readdressed
step "the capture would have shown a pod's packet" would_show
