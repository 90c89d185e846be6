# The volumes, backups and snapshots of the last release (TRIREME_PREVIOUS) work after an upgrade, and after going back.
# Needs SeaweedFS's weed in the PATH.

. tests/hosts.d/claims.sh

pages() { on "$(node_of db)" /shared/workload pages "$(folder_of db)" "$@"; }
has_backup() { prints id last_backup db; }

first_data() {
    claim db 150Mi && workload h2 db && store db first && k annotate pvc db trireme.io/backup-interval=1h && until_true 90 has_backup &&
        k annotate --overwrite pvc db trireme.io/backup-interval=0 && store db second && volume enable-snapshots && snapshot noon db &&
        k wait --for 'jsonpath={.status.readyToUse}=true' volumesnapshot/noon --timeout 60s
}

restored() { volume restore db --yes && holds db first && former=$(k get pv --output name | grep -o 'pvc-.*-former-.*'); }
worn() { pod=$(uid_of db) && pages fill 135 && pages work 20; }
overwrites() { until_true 30 prints ' Bound ' volume list && pages work 20 && [ "$(uid_of db)" = "$pod" ]; }
moved() { volume move db --yes && holds db first && pages work 10; }
old_backup() { store db third && until_true 60 prints verified volume backups db && volume restore db --yes && holds db first; }
old_former() { volume restore db --from-volume "$former" --yes && holds db second; }

old_snapshot() {
    claim copy 150Mi 'dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: noon}' && workload h1 copy &&
        holds copy second && drop copy
}

wants_standby() { k annotate --overwrite pvc db "trireme.io/standby=$1"; }

restored_cluster() { # by the previous release, and its worker has reported since
    on h1 trireme backup /root/cluster.backup && join_node h1 trireme restore /root/cluster.backup --force && until_true 60 renews h2 && holds db first
}

# Without a history, no kubelet waits for a check that a leader of the previous release would not make.
has_no_history() { until_true 60 renews h1 && absent h1 /var/lib/trireme/config/history-seen; }

mixed() { on h1 dpkg --install /shared/trireme.deb && on h1 trireme upgrade --here && wants_standby true; }
protected() { until_true 90 prints ^True protection db; }
given_up() { wants_standby false && until_true 60 prints_no . protection db; }
new_data() { volume move db --yes && holds db second && volume backup db && store db fourth; }
works_before() { k delete pod db-0 && holds db fourth && volume restore db --yes && holds db second && store db fifth; }
works_again() { until_true 30 prints ' Bound ' volume list && k delete pod db-0 && holds db fifth && volume move db --yes && holds db fifth; }

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
step "a program that overwrites" cp tests/volumes/workload "$shared"
deb=/shared/previous.deb hosts h1 h2
step "an S3 server" start_bucket
step "its credentials" each prepare_host h1 h2
step "h1: trireme init" join_node h1 trireme init "${options[@]}"
join=$(on h1 trireme token create)
step "h2: trireme join" join_node h2 $join
step "h1 reaches root on h2" keys
step "a claim with a backup and a snapshot" first_data
step "it is restored" restored
step "so is the cluster" restored_cluster
step "a file takes 90 % of it" worn
step "only the master is upgraded, and the claim asks for a standby" mixed
step "that has begun no history" has_no_history
step "it gets one from a node of the other release" protected
step "trireme upgrade" upgraded trireme
step "the old image has its standby" protected
step "it gives that up" given_up
step "the running pod's file can be overwritten" overwrites
step "the volume moves" moved
step "the old backup is verified, and restores" old_backup
step "the old former data are the way back" old_former
step "the old snapshot fills a claim" old_snapshot
step "another move, and a new backup" new_data
step "back to the previous release" upgraded previous
step "it mounts the moved volume, and restores the new backup" works_before
step "trireme upgrade again" upgraded trireme
step "the claim keeps the data of that restore" works_again
