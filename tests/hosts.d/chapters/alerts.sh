# Prometheus fires each shipped rule for its fault, and none on a healthy cluster. The rules only lose their waiting times.
# Needs SeaweedFS's weed in the PATH.

. tests/hosts.d/claims.sh

query() { # query EXPRESSION: prints the labels of its series
    ip netns exec "$switch" promtool query instant "http://$gateway:9090" "$1"
}

start_prometheus() {
    install_packages "$work/packages.log" prometheus && manual monitoring 2 | k apply -f - && k create serviceaccount prometheus &&
        k create clusterrolebinding prometheus --clusterrole metrics-reader --serviceaccount default:prometheus &&
        k create token prometheus >"$work/token" && manual alerts 2 sh | on h1 sh -e && on h1 sed '/ for: /d' trireme-rules.yaml >"$work/rules.yaml" &&
        echo "{global: {scrape_interval: 3s, evaluation_interval: 3s}, rule_files: [rules.yaml], scrape_configs: [{job_name: controllers,
            scheme: https, tls_config: {insecure_skip_verify: true}, authorization: {credentials_file: token},
            static_configs: [{targets: [$(printf "'%s:10257', " 10.92.0.{1,2,3})]}]},
            {job_name: store, authorization: {credentials_file: token},
            static_configs: [{targets: [$(printf "'%s:2381', " 10.92.0.{1,2,3})]}]}]}" >"$work/prometheus.yaml" &&
        serve prometheus --config.file "$work/prometheus.yaml" --storage.tsdb.path "$work/tsdb" --web.listen-address "$gateway:9090"
}

backed_up() { claim db 100Mi && workload h1 db && store db first && k annotate pvc db trireme.io/backup-interval=1h && volume backup db; }

is_quiet() { # all masters have reported, and the rules have been evaluated since
    until_true 90 prints . query 'count(trireme_doctor_run_timestamp_seconds offset 6s) == 3' &&
        prints_no . query '{__name__=~"ALERTS|trireme_doctor_problem_info"}'
}

faults() { # the folder of h2's backups is read-only, restic fails, and a certificate ends tomorrow
    on h2 find /var/backups/trireme -ignore_readdir_race -type d -exec chattr -f +i {} \; &&
        each break_restic h1 h2 h3 && k annotate --overwrite pvc db trireme.io/backup-interval=5s &&
        on h1 openssl req -x509 -nodes -days 1 -subj /CN=old -keyout /dev/null -out /etc/kubernetes/pki/old.crt && lose_power h3
}

break_restic() { on "$1" ln -sf false /usr/bin/restic; }
fires() { until_true 150 prints "${2:-.}" query "ALERTS{alertname='Trireme$1', alertstate='firing'}"; } # fires ALERT [PATTERN]

large_write() { # through h1, whose member does not lag
    head -c 400000 /dev/urandom | writes h1 --server "https://${address[h1]}:6443" --from-file data=/dev/stdin
}

uses_most() { json 'all(host["space"]["usedBytes"] > host["space"]["quotaBytes"] * 0.8 for host in it["hosts"])' on h1 trireme status -o json; }
fill() { large_write && uses_most; }
ends() { until_true 60 prints_no . query "ALERTS{alertname='Trireme$1'}"; } # ends ALERT

quota_fires() {
    until_true 90 fill && fires QuotaNearlyUsed && doctor_says "quota" && k delete configmaps --all && ends QuotaNearlyUsed
}

follower() { on h1 trireme status | awk '/ follower / && $1 != "h1" { print $1; exit }'; }

member_lags() { # large packets are lost on the way to its member, and heartbeats are not
    slow=$(follower) && on "$slow" nft "add table inet lost; add chain inet lost input { type filter hook input priority -10; };" \
        "add rule inet lost input tcp dport 2380 meta length gt 1000 drop" &&
        large_write && fires MemberLags "name=\"$slow\"" && doctor_says "$slow: its store member lags"
}

caught_up() { on "$slow" nft delete table inet lost && ends MemberLags; }
small_quota() { set_key "$1" store-arg '[--quota-backend-bytes=8388608]'; }

has_panels() {
    local all expression
    mapfile -t all < <(on h1 grep -oP '"expr": "\K[^"]*' /usr/share/trireme/dashboard.json)
    for expression in "${all[@]}"; do prints '=>' query "$expression" || return 1; done
    [ ${#all[@]} -gt 0 ]
}

options+=(--backup-interval 20s)
hosts h1 h2 h3
step "an S3 server" start_bucket
step "its credentials" each prepare_host h1 h2 h3
step "a quota of 8 MiB" each small_quota h1 h2 h3
step "h1: trireme init" join_node h1 trireme init --endpoint $endpoint "${options[@]}"
for host in h2 h3; do step "$host: trireme join --master" join_node $host $(on h1 trireme token create --master) "${options[@]}"; done
step "a claim with a verified backup" backed_up
step "each master has one too" until_true 90 prints "known to be possible" on h3 trireme doctor
step "Prometheus, with the package's rules" start_prometheus
step "no alert fires" is_quiet
step "the claim's backup is not damaged" prints default/db query 'trireme_volume_backup_damaged == 0'
step "status has each member's lag and space" json 'all(host["lag"]["seconds"] < 10 and host["space"]["usedBytes"] > 0 for host in it["hosts"])' \
    on h1 trireme status -o json
step "TriremeQuotaNearlyUsed" quota_fires
step "TriremeMemberLags, of a member that answers" member_lags
step "meanwhile no other master leaves" refused "because $slow lags" on h1 trireme leave --yes
step "the member catches up, and the alert ends" caught_up
step "four faults" faults
step "TriremeProblem" fires Problem 'at="h3"'
step "TriremeMemberDown" fires MemberDown
step "TriremeMemberLags" fires MemberLags 'name="h3"'
step "TriremeCertificateExpiresSoon" fires CertificateExpiresSoon old.crt
step "TriremeBackupTooOld" fires BackupTooOld 'host="h2"'
step "TriremeVolumeBackupTooOld" fires VolumeBackupTooOld default/db
step "each panel of the dashboard has data" has_panels
step "the quorum still counts" prints_no Quorum query ALERTS
step "a second master loses power" lose_power h2
step "TriremeQuorumLost" fires QuorumLost
step "the last one does" lose_power h1
step "TriremeMetricsMissing" fires MetricsMissing
