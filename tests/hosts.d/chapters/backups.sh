# Backups run automatically, are checked, and leave free space on their disk; the cluster is restored to a point in time.

. tests/hosts.d/cluster.sh

observer=h1

now() { date -u +%FT%T.%3NZ; }
backups() { on h1 sh -c "ls /var/backups/trireme/${1:-*}/backups"; }
doctor() { diagnosis h1; }
has() { [ "$(on h1 kubectl get secrets --output name | xargs)" = "$*" ]; }
back_to() { on h1 trireme reset --force && on h1 trireme restore --to-time "$1"; }

histories() { on h1 trireme backup --list | awk '/^  / { print $1 }'; }

damage() { # flips bytes in the newest backup, as if the master had been killed before it checked that
    local folder=/var/backups/trireme/$cluster
    on h1 dd of="$folder/backups/$(backups | tail -1)" bs=1 seek=60000 conv=notrunc <<<damage &&
        on h1 sh -c "sed -i 's|\"key\": \"backups/|&earlier-|' $folder/masters/*.json"
}

replace_key() { # replaces the encryption key: the Secrets written so far can no longer be read
    on h1 sed -i -E "s|(secret: ).*|\1$key|" /etc/kubernetes/pki/encryption-config.yaml &&
        on h1 systemctl restart trireme && until_true 30 on h1 kubectl get --raw /readyz
}
key=$(head -c 32 /dev/urandom | base64)

three_are_kept() {
    for _ in 1 2 3 4; do on h1 trireme backup && sleep 1 || return 1; done
    [ "$(backups | wc -l)" = 3 ]
}

with_space() { on h1 rm /var/backups/other && on h1 trireme backup && prints_no "backups fail" doctor; }

delete_original() { on h1 trireme backup --delete-history "$original" && prints_no "$original" histories && prints_no "$original" doctor; }

hosts h1 h2
step "h1: the backups get a disk of 200 MB" on h1 sh -c \
    'mkdir -p /var/backups && mount -t tmpfs -o size=200m tmpfs /var/backups'
step "h1: trireme init" join_node h1 trireme init --service-network 10.43.0.0/16 --backup-keep 3
step "h2: trireme join" eval 'join_node h2 $(on h1 trireme token create)'
step "the first backup comes by itself" until_true 30 eval 'doctor | grep "the newest is .* s old"'
step "it is checked, and doctor says when" until_true 30 eval 'doctor | grep "a restore was last known to be possible .* s ago"'
step "only root can read it" eval '[ "$(on h1 stat -c %a /var/backups/trireme)" = 700 ]'
cluster=$(on h1 ls /var/backups/trireme)
step "three backups are kept" three_are_kept

step "a damaged backup is set aside, and expires nothing" eval 'before=$(backups | head -2) && damage &&
    refused "cannot be restored" on h1 trireme backup --scheduled && [ "$(backups | head -2)" = "$before" ] &&
    on h1 test -s /var/backups/trireme/$cluster/h1.damaged && on h1 trireme backup'

step "the disk is nearly full" on h1 fallocate --length 185M /var/backups/other
step "backups leave the rest of it, and doctor says so" eval 'refused "has less than 20 MB free" on h1 trireme backup &&
    doctor | grep "scheduled backups fail" && writes h1'
step "with space they go on" with_space

on h1 kubectl create secret generic one --from-literal=key=value >/dev/null && first=$(now)
on h1 kubectl create secret generic two >/dev/null && second=$(now)
step "the Secrets are deleted, and their key is replaced" eval 'on h1 kubectl delete secret one two && replace_key'
step "a new key makes a new backup" until_true 30 on h1 grep -rF "$key" "/var/backups/trireme/$cluster/backups"
step "undo finds the old key" eval 'on h1 trireme undo --namespace default --since $second --yes secret/two && has secret/two'
step "h1: trireme reset" on h1 trireme reset --force
step "a time before the archive begins is refused" refused "it begins at" on h1 trireme restore --to-time 24h
step "and one after its end" refused "the last moment before it is" on h1 trireme restore --to-time 0s
step "h1: trireme restore --to-time" on h1 trireme restore --to-time "$first"
step "the cluster is as it was then, with its settings" eval 'has secret/one && on h1 kubectl get secret one --output yaml &&
    on h1 kubectl create service clusterip new --tcp=80 --output yaml | grep "clusterIP: 10.43."'
step "its worker is back" until_true 60 renews h2
original=$(histories | head -1)
step "the new history expires nothing of the first, and doctor names that" eval 'before=$(backups | head -3) &&
    on h1 trireme backup && on h1 trireme backup && [ "$(backups | head -3)" = "$before" ] &&
    doctor | grep "Other histories.*$original" && on h1 trireme backup --list | grep "restored from $original.*this host"'
step "that was too far back: a later moment of the first history" eval 'back_to $second && has secret/one secret/two'
step "another cluster has a folder of its own" eval 'on h1 trireme reset --force && on h1 trireme init --backup-keep 1 &&
    on h1 trireme backup && [ "$(backups $cluster | wc -l)" -ge 3 ] && [ "$(on h1 ls /var/backups/trireme | wc -l)" = 2 ]'
step "the first one can still be restored" eval 'on h1 trireme reset --force &&
    on h1 trireme restore --to-time latest --cluster $cluster && has secret/one secret/two'
step "the present history is not deleted" eval 'on h1 trireme backup &&
    refused "present history" on h1 trireme backup --delete-history "$(histories | tail -1)"'
step "an earlier one is" delete_original
