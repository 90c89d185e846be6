# Each of Trireme's annotations gets extreme values, on one host. All components and the backups of volumes work afterwards.

. tests/hosts.d/extremes.sh

backed_up() { claim "$1" 10Mi && workload h1 "$1" && volume backup "$1"; } # backed_up CLAIM

objects() {
    k create cronjob yearly --image none --schedule @yearly && k create deployment idle --image none --replicas 0 &&
        volume enable-snapshots && backed_up odd && snapshot odd odd &&
        k wait --for 'jsonpath={.status.readyToUse}=true' --timeout 60s volumesnapshot/odd
}

hosts h1
step "an S3 server" start_bucket
step "its credentials" prepare_host h1
step "trireme init" join_node h1 trireme init "${options[@]}"
step "workloads, and a volume with a backup and a snapshot" objects
step "the extremes of all annotations" extremes annotations
step "a new app answers at its Service" new_app
step "a new volume gets a backup" backed_up new
