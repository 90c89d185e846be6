# Every number, quantity and time of the API gets its extremes, on one host. All components work afterwards.

. tests/hosts.d/extremes.sh

containers_of() { on h1 ctr --namespace k8s.io containers list --quiet "labels.\"io.kubernetes.pod.namespace\"==$1"; } # containers_of NAMESPACE
no_containers_of() { prints_no . containers_of "$1"; }

# Its program ignores SIGTERM, as any process 1 without a handler does.
forced_deletion() {
    until_true 30 k run patient --image trireme.local/pause:1 --overrides '{"spec": {"terminationGracePeriodSeconds": 9223372036854775807}}' \
        --command -- sleep 9999 && running patient && k delete pod patient --wait=false && k delete pod patient --force &&
        containers_of default | grep .
}

hosts h1
step "trireme init" join_node h1 trireme init
step "a pod with the longest grace period is deleted by force" forced_deletion
step "the extremes of all fields and parameters" extremes fields
step "no container of those pods is left" until_true 90 each no_containers_of default pods
step "a new app answers at its Service" new_app
