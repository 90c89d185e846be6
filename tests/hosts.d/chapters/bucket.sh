# Backups go to an S3 bucket, encrypted, beside those of copies; a fresh host restores from it. Needs SeaweedFS's weed in the PATH.
# The bucket outlives the master that has named it. With TRIREME_PREVIOUS, a cluster of the last release is upgraded too.

. tests/hosts.d/s3.sh

doctor() { diagnosis h1; }

request() { # request PATH [OPTION…]
    ip netns exec $switch curl --silent --fail-with-body --noproxy '*' --cacert "$shared/ca.crt" --user "backup:$secret" \
        --aws-sigv4 aws:amz:us-east-1:s3 --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "https://$gateway:8334/$1"
}
objects() { request "backups?list-type=2" | grep -oP '(?<=<Key>)[^<]*' | grep -e "$1"; } # objects PATTERN
own() { on "$1" trireme backup --list | awk '/this host/ { print $1 }'; } # own HOST: the ID of its history
option() { on "$1" sed -i "/s3-age-recipients/d; /^backup:/a\\  $2" /etc/trireme/config.yaml; } # option HOST 'KEY: VALUE'
isolated() { bridge -n $switch link set dev h1 isolated "$1" && bridge -n $switch link set dev h2 isolated "$1"; }

large() { # makes the store larger than one part of an upload
    local name
    for name in a b c d e f; do
        head -c 900000 /dev/urandom | on h1 kubectl create secret generic $name --from-file=key=/dev/stdin || return 1
    done
}

all_encrypted() { on h1 trireme backup | grep 's3://.*age$' && until_true 20 prints_only '\.age$|/masters/' objects /; }

suffixes() { objects '\.age$' | grep -o '\.[^.]*\.age$' | sort -u | wc -l; }

original_is_kept() {
    local before
    before=$(objects "/$original/") && on h2 trireme backup && on h2 trireme backup && gives "$before" objects "/$original/" &&
        differs_from "$original" own h2 && refused "add --force" on h2 trireme backup --delete-history "$original"
}

hosts h1 h2
step "an S3 server" s3
step "a bucket without a password is refused" eval 'credentials h1 $secret && refused "needs a password" on h1 trireme init "${bucket[@]}"'
step "h1: trireme init" eval 'password h1 && join_node h1 trireme init --endpoint $endpoint --backup-keep 2 "${bucket[@]}"'
step "doctor names a bucket that is missing" until_true 30 eval 'doctor | grep "uploads to the bucket fail.*NoSuchBucket"'
step "uploads begin once it exists" eval 'shell "s3.bucket.create -name backups" &&
    until_true 30 eval "doctor | grep \"brought up to date\""'
step "wrong credentials are named" eval 'credentials h1 wrong && refused "check the credentials" on h1 trireme backup &&
    credentials h1 $secret'
step "so is a full bucket" eval 'shell "fs.configure -locationPrefix /buckets/backups/ -readOnly -apply" &&
    until_true 30 refused "cannot upload" on h1 trireme backup && doctor | grep "uploads to the bucket fail" &&
    shell "fs.configure -locationPrefix /buckets/backups/ -delete -apply"'
step "the credentials and the password are in no log" prints_no "${secret//+/[+]}|X-Amz|correct horse" on h1 journalctl

head -c 400000 /dev/urandom | on h1 kubectl create secret generic one --from-file=key=/dev/stdin >/dev/null
first=$(date -u +%FT%T.%3NZ)
on h1 kubectl create secret generic two >/dev/null
step "uploads go on" until_true 30 eval 'sleep 2 && on h1 trireme backup'
step "a large backup is uploaded in parts" eval 'large && on h1 trireme backup | tee $work/saved &&
    request "$(grep -oP "(?<=s3://).*" $work/saved)" --head | grep -i "etag.*-[0-9]"'
original=$(own h1)
step "nothing is plain" all_encrypted
step "another password file changes nothing, and is named" eval 'password h1 other && refused "is not the cluster" on h1 trireme backup &&
    doctor | grep "is not the cluster" && password h1'

on h1 age-keygen 2>/dev/null >"$shared/identity"
on h1 age-keygen 2>/dev/null >"$shared/other"
recipient=$(on h1 age-keygen -y /shared/identity)
step "a wrong recipient stops the uploads" eval 'option h1 "s3-age-recipients: ${recipient:0:40}" &&
    refused "age rejects" on h1 trireme backup'
step "so does a missing program" eval 'option h1 "s3-age-recipients: $recipient" && on h1 mv /usr/bin/age /root &&
    refused "apt-get install age" on h1 trireme backup && on h1 mv /root/age /usr/bin'
step "objects for both keys replace the others" eval 'all_encrypted && until_true 20 gives 1 suffixes'
step "h2: the password alone opens them" eval 'credentials h2 $secret && password h2 &&
    on h2 trireme restore --check --to-time latest "${bucket[@]}" && on h2 rm /etc/trireme/backup.password'

drill=("${bucket[@]}" --identity /shared/identity)
step "h2: a restore needs the password or the right identity" eval 'isolated on &&
    refused "is encrypted" on h2 trireme restore --to-time latest "${bucket[@]}" &&
    refused "another password or key" on h2 trireme restore --to-time latest "${bucket[@]}" --identity /shared/other'
step "h2: a drill in another network, with the same bucket" on h2 trireme restore --to-time latest "${drill[@]}" --backup-keep 1
step "it has the cluster's password" gives "correct horse" on h2 cat /var/lib/trireme/bucket/password-file
step "the original takes a last write" eval 'on h2 trireme backup &&
    on h1 kubectl create secret generic last && on h1 trireme backup && until_true 20 eval "[ \$(objects $original/backups | wc -l) = 2 ]"'
step "h1 is lost with its disk" lose_power h1
step "the copy leaves the original's objects alone" original_is_kept
step "h2: trireme reset" eval 'on h2 trireme reset --force && isolated off'
step "the copy does not pass for the original" eval 'refused "choose one with --history" on h2 trireme restore --to-time latest "${drill[@]}" &&
    grep "restored from $original" $work/refused'
step "h2: a time before the archive begins is refused" refused "trireme restore s3://backups/site-1/" \
    on h2 trireme restore --to-time 24h "${drill[@]}"
saved=$(grep -o 's3://[^ ]*age' "$work/refused")
step "h2: trireme restore --history has the last write" eval 'on h2 trireme restore --to-time latest --history $original "${drill[@]}" &&
    on h2 kubectl get secret last'
step "h2: a time from before the copy needs no choice" eval 'on h2 trireme reset --force && on h2 trireme restore --to-time "$first" "${drill[@]}"'
step "the cluster is as it was then" eval 'on h2 kubectl get secret one && refused "not found" on h2 kubectl get secret two'
step "h2: a backup in the bucket is restored" eval 'on h2 trireme reset --force && on h2 trireme restore $saved "${drill[@]}" &&
    on h2 kubectl get secret two && refused "not found" on h2 kubectl get secret last'

disk="/var/lib/trireme/store /var/backups/trireme"
stopped() { # stopped COMMAND…: runs it on h2 while the control plane is stopped
    on h2 systemctl stop trireme && on h2 "$@" && on h2 systemctl start trireme && until_true 30 on h2 kubectl get --raw /readyz
}
begins() { # begins: h2's next backup is in a new history, which began as a copy of the last
    on h2 trireme backup && on h2 trireme backup --list | grep "copy or a snapshot of a master of $last.*this host" && last=$(own h2)
}
step "a restart keeps the history" eval 'on h2 trireme backup && last=$(own h2) && stopped tar cPf /root/snapshot $disk &&
    on h2 trireme backup && [ "$(own h2)" = $last ]'
step "a snapshot of the disk begins another" eval 'stopped sh -c "rm -r $disk && tar xPf /root/snapshot" && begins'
step "so does another machine" eval 'on h2 ip link set eth0 address 02:00:00:00:00:42 && begins'

hosts h4
uploads() { on "$1" trireme backup | grep "s3://backups/$2/.*-$1.tar.*age$"; } # uploads HOST PREFIX
edit() { set_key h4 backup "{$1}" && on h4 trireme config apply; }             # edit KEYS
follows() { until_true 30 prints "$1" on h2 cat /var/lib/trireme/bucket/options.json; }
step "h4 joins without any file, and has the bucket" eval 'join_node h4 $(on h2 trireme token create --master) && uploads h4 site-1'
step "its edit reaches h2, whose file reverts nothing" eval 'edit "volumes-retention: 9w, s3-interval: 3s" && follows 9w &&
    on h2 trireme config apply && uploads h2 site-1 && follows 3s && diagnosis h2 | grep "other values than this master for: s3-interval"'
step "the store has no plain password" greps_none h2 -rlsF -e "correct horse" -e "$secret" /var/lib/trireme/store /var/backups/trireme
step "h2 leaves, and the uploads go on" eval 'on h2 trireme leave --yes && uploads h4 site-1 && on h4 trireme restore --check --to-time latest --history "$(own h4)"'
before_change=$(date -u +%FT%T.%3NZ)
step "the password is changed" eval 'password h4 "battery staple" && on h4 trireme backup --change-password && password h2 &&
    refused "another password" on h2 trireme restore --check --to-time latest --history "$(own h4)" "${bucket[@]}" &&
    password h2 "battery staple" && on h2 trireme restore --check --to-time latest --history "$(own h4)" "${bucket[@]}"'
step "h2: a restore of an earlier time keeps the new one" eval 'history=$(own h4) && on h4 systemctl stop trireme{-keepalived,-haproxy,} &&
    on h2 trireme restore --to-time "$before_change" --history "$history" "${bucket[@]}" &&
    on h2 grep -x "battery staple" /var/lib/trireme/bucket/password-file && on h2 trireme reset --force &&
    on h4 systemctl start trireme{-keepalived,-haproxy,} && until_true 60 on h4 kubectl get --raw /readyz'
step "h4's kubelet has seen that restore, which is given up" on h4 trireme recover --keep-history --yes
step "a typo in h4's file reverts nothing" eval 'set_key h4 backup "{volumes-retention: 8w}" && uploads h4 site-1 &&
    on h4 sh -c "echo { >>/etc/trireme/config.yaml" && uploads h4 site-1 && on h4 grep -F 8w /var/lib/trireme/bucket/options.json &&
    on h4 sed -i "\$d" /etc/trireme/config.yaml'
new_account_key() { # as the manual of 1.0.0 says. The cluster gets another ID.
    local saved
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 | on h4 install --mode 600 /dev/stdin /etc/kubernetes/pki/sa.key &&
        on h4 trireme config apply && saved=$(uploads h4 site-1 | grep -o 's3://.*') && credentials h2 "$secret" &&
        password h2 "battery staple" && on h2 trireme restore --check --other-cluster "$saved" "${bucket[@]}"
}
step "with a new sa.key, the password opens the uploads" new_account_key
step "the bucket is turned off" eval 'edit "s3-bucket: none" && prints_no s3:// on h4 trireme backup && absent h4 /var/lib/trireme/bucket/password-file'
step "h4 is lost" lose_power h4

[ -n "${TRIREME_PREVIOUS:-}" ] || exit 0
cp "$TRIREME_PREVIOUS" "$shared/previous.deb"
deb=/shared/previous.deb hosts h3 h5
earlier=(--backup-s3-bucket backups/site-2 "${bucket[@]:2:6}" --backup-keep 2)
replaced() { # the bucket has two backups of each master, and none of the last release
    objects 'site-2/.*tar' | tee "$work/present" && ! grep -Ff "$work/earlier" "$work/present" &&
        [ "$(grep -o 'h[23].tar' "$work/present" | sort | xargs)" = "h2.tar h2.tar h3.tar h3.tar" ]
}
earlier_expire() {
    local host
    for host in h3 h2 h3 h2; do on $host trireme backup || return 1; done
    until_true 20 replaced
}
one_history() { gives "$(own h2)" own h3 && [ "$(on h3 trireme backup --list | tee /dev/stderr | wc -l)" = 2 ]; }
asks_for_password() {
    local before
    before=$(state_of h3 && on h3 trireme --version) && refused "base64 >/etc/trireme/backup.password" on h3 trireme upgrade /shared/trireme.deb &&
        gives "$before" eval 'state_of h3 && on h3 trireme --version'
}
step "h3: the last release uploads" eval 'credentials h3 $secret && join_node h3 trireme init "${earlier[@]}" &&
    on h3 trireme backup && sleep 1 && on h3 trireme backup && objects "site-2/.*tar$" >$work/earlier'
step "h2: its plain bucket needs no password" eval 'on h2 rm -f /etc/trireme/{config.yaml,backup.password} &&
    on h2 trireme restore --check --to-time latest --other-cluster --cluster "$(on h3 ls /var/backups/trireme)" "${earlier[@]}"'
step "h3: trireme upgrade asks for one, and changes nothing" asks_for_password
step "h5, a master without the bucket, is upgraded first" eval 'join_node h5 $(on h3 trireme token create --master) &&
    on h5 trireme upgrade --here /shared/trireme.deb'
step "h3 then asks before it restarts" eval 'running=$(on h3 systemctl show --property MainPID trireme) &&
    refused "needs a password" on h3 trireme upgrade --here /shared/trireme.deb &&
    gives "$running" on h3 systemctl show --property MainPID trireme && on h5 trireme leave --yes'
step "h3: trireme upgrade" eval 'password h3 && on h3 trireme upgrade /shared/trireme.deb && until_true 120 has_defaults h3'
step "encrypted objects replace the plain ones" until_true 60 prints_only '\.age$|/masters/' objects site-2/
step "h2 joins it as a master" eval 'join_node h2 $(on h3 trireme token create --master) --backup-keep 2'
step "the earlier backups expire, and each master keeps its own" earlier_expire
step "both have the same history, and there is no other" one_history
