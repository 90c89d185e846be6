# Sourced, not run. The shared steps of the chapters that run tests/extremes. Only a debug binary panics on an overflow.

. tests/hosts.d/claims.sh

processes() { on h1 systemctl show --property MainPID trireme kubelet; }

extremes() { # extremes PART: it passes, and no process restarts
    local before line log="$output/extremes-$1.log"
    before=$(processes) && on h1 cat /etc/kubernetes/admin.conf >"$work/admin.conf" &&
        ip netns exec "$switch" python3 -Bu tests/extremes/main.py "$work/admin.conf" "$1" 2>&1 | tee "$log" &&
        diff <(echo "$before") <(processes) || return 1
    while read -r line; do note "$line"; done <"$log"
}

new_app() { app && until_true 30 answers h1; }
