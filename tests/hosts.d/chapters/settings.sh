# Hosts follow the cluster's settings by themselves; dry runs; a restore from before WireGuard.

. tests/hosts.d/network.sh

slice=/etc/systemd/system/trireme.slice

has() { prints "^$2 +cluster .* $3\$" on "$1" trireme config show; } # has HOST KEY VALUE

plans() { # plans HOST PATTERN COMMAND…: with --dry-run, it prints that action and changes nothing
    local before
    before=$(state_of "$1") && prints "^ +$2" on "$1" "${@:3}" --dry-run && gives "$before" state_of "$1"
}

dry_runs() {
    plans h4 'drain the node' trireme leave && plans h2 'disable and stop trireme.service' trireme reset &&
        plans h2 'remove /etc/kubernetes/admin.conf' trireme reset &&
        plans h1 'remove its member' trireme remove h3 --force && plans h1 'restart h4, so that it runs' trireme upgrade --ssh "$ssh" /shared/trireme.deb &&
        plans h1 'restart h4, so that it has only vxlan' trireme change --pod-tunnel vxlan &&
        plans h1 'restart h2, so that it uses the new CAs' trireme certs rotate-ca --ssh "$ssh" &&
        plans h2 'publish the address' trireme move && plans h4 'restart kubelet' trireme move && plans h1 'issue .*/admin.conf' trireme certs renew &&
        plans h1 'write /etc/saved' trireme backup /etc/saved && plans h1 'write /etc/user' trireme kubeconfig user --out /etc/user &&
        plans h1 'revoke all' trireme kubeconfig revoke kubernetes-admin && plans h1 'delete the token' trireme token revoke "${join[4]}" &&
        prints "${join[4]%.*}" on h1 trireme token list && json "it[0]['isOwn']" on h1 trireme backup --list --output json && until_true 30 well
}

refuses_endpoint() {
    set_key h2 endpoint other.test && refused 'see trireme change' on h2 trireme config apply && set_key h2 endpoint $endpoint &&
        refused 'the pool may have only' on h1 trireme change --endpoint 10.92.0.201
}

repairs() {
    on h1 rm $slice && has_problem "h1: differs from its description in $slice" &&
        plans h1 "write $slice" trireme config apply && on h1 trireme config apply && until_true 30 well
}

is_unconfined() { gives no on "$1" systemctl show --value --property NoNewPrivileges kubelet; } # is_unconfined HOST

has_followed() { is_unconfined "$1" && prints_no 'yet to change' on "$1" trireme config show; } # has_followed HOST

masters_follow() {
    set_key h1 hardening none && set_key h1 tls-san a.test,b.test && plans h1 "change the cluster's hardening from default to none" trireme config apply &&
        on h1 trireme config apply && until_true 120 each has_followed h2 h3
}

keeps_newer_value() {
    prints 'Only an edited key is applied' on h2 trireme config apply && has h2 tls-san a.test,b.test &&
        plans h2 "change the cluster's tls-san from a.test,b.test to a.test" trireme config apply --force
}

catches_up() { boot h4 && until_true 90 has_followed h4 && until_true 60 well; }

processes() {
    local host
    for host in h2 h3 h4; do on $host systemctl show --property MainPID trireme || return 1; done
}

# The kubelets of h2 and h3 cannot start again, so the first of them keeps its turn.
stops_at_failure() {
    local host before
    for host in h2 h3; do
        on $host install -D --mode 644 /dev/stdin /run/systemd/system/kubelet.service.d/broken.conf <<<$'[Service]\nExecStartPre=/bin/false' &&
            on $host systemctl daemon-reload || return 1
    done
    set_key h1 pod-failover 1m && on h1 trireme config apply && until_true 90 has_problem 'h[23]: the unit kubelet does not run' &&
        failed=$(grep -oP '^h[23](?=: has not finished its restart)' "$work/answer") && waiting=$(tr 23 32 <<<"$failed") &&
        diagnoses "$waiting: does not have the cluster's pod-failover" && before=$(processes) && sleep 15 && gives "$before" processes
}

goes_on() {
    local host
    for host in h2 h3; do on $host rm -r /run/systemd/system/kubelet.service.d && on $host systemctl daemon-reload || return 1; done
    on "$failed" trireme config apply && until_true 120 prints '"podFailoverSeconds": 60' on h4 cat /var/lib/trireme/config/applied.json &&
        until_true 60 well
}

refuses_port() {
    on h4 sh -ec 'wireguard-go vpn; wg set vpn listen-port 51820; ip link set vpn up' &&
        refused 'UDP port 51820 is in use' on h1 trireme change --pod-tunnel wireguard && on h4 ip link delete vpn
}

gains_wireguard() {
    on h3 trireme leave --yes && on h2 trireme leave --yes && on h1 trireme backup /root/saved &&
        on h1 trireme change --pod-tunnel wireguard
}

keeps_tunnel() { on h1 trireme restore --yes /root/saved && has h1 pod-tunnel wireguard && until_true 90 reaches h1 h4 1; }

keeps_encrypting() {
    on h1 trireme restore --yes --pod-tunnel none /root/saved && until_true 120 has_problem 'h4: keeps WireGuard' && on h4 ip link show trireme-wg &&
        on h4 trireme config apply && until_true 60 reaches h1 h4 1
}

hosts h1 h2 h3 h4
init=(trireme init --pod-tunnel none --endpoint "$endpoint" --tls-san a.test --load-balancer-addresses 10.92.0.200-10.92.0.209)
step "h1: trireme init --dry-run" plans h1 'write /etc/trireme/keepalived.conf' "${init[@]}"
step "h1: trireme init" on h1 "${init[@]}"
read -ra master < <(on h1 trireme token create --master)
read -ra join < <(on h1 trireme token create)
step "h2's file has a cluster option" set_key h2 tls-san a.test
step "h2: trireme join --dry-run" plans h2 'add the store member' "${master[@]}"
for host in h2 h3; do step "$host: trireme join --master" on $host "${master[@]}"; done
step "h4: trireme join" on h4 "${join[@]}"
step "an app" web_everywhere
step "h1 reaches root on the others" keys
step "dry runs change nothing" dry_runs
step "another endpoint in the file, or one in the pool, is refused" refuses_endpoint
step "doctor names differences, and config apply removes them" repairs
step "h4 loses power" lose_power h4
step "the other masters follow h1, and no request fails" polled masters_follow
step "h2's file does not revert h1's change" keeps_newer_value
step "h4 comes back, and catches up" catches_up
step "the rollout stops at a master that does not come back" stops_at_failure
step "it goes on after the repair" goes_on
step "a VPN on WireGuard's port is named" refuses_port
step "a backup, and then WireGuard" gains_wireguard
step "its restore keeps WireGuard" keeps_tunnel
step "a worker gives up WireGuard only on a command" keeps_encrypting
