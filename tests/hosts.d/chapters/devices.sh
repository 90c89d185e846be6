# A device plugin and a DRA driver on Kubernetes' libraries hand /dev/fuse to containers; random claims beside Kubernetes' allocator.
# The hosts run Debian 13, whose containerd has CDI. h2 has a stand-in for NVIDIA's runtime. Needs go.
# As a control, TRIREME_KUBELET=FILE makes h2 run Kubernetes' own kubelet, for the steps in which the two do not differ.

export TRIREME_DEBIAN=trixie
. tests/hosts.d/cluster.sh

variables() { k exec "$1" "${@:2}" -- env | grep ^FUSE | sort | xargs; } # variables POD [OPTION…]
opens() { k exec "$1" -- sh -c 'exec 3<>/dev/fuse'; }
counts() { [ "$(k get node h2 --output "jsonpath={.status['capacity','allocatable'].example\.com/$1}")" = "$2" ]; }
journal() { on h2 journalctl --output cat --unit "$1"; }

run() { # run UNIT ARGUMENT…: the judge's program as a service of h2
    on h2 sh -c '[ -e /dev/fuse ] || mknod /dev/fuse c 10 229' &&
        on h2 systemd-run --collect --unit "$1" --setenv KUBECONFIG=/shared/admin.conf /shared/devices "${@:2}"
}

container() { echo "{name: $1, image: 'trireme.local/pause:1', command: [sleep, '${3:-9999}'], resources: {$2}}"; }

pod() { # pod NAME RESOURCES [SPEC]
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0,
        containers: [$(container c "$2")], ${3:-}}}"
}

claiming() { pod "$1" 'claims: [{name: fuse}]' "resourceClaims: [{name: fuse, $2}]"; } # claiming POD SOURCE

claim() { # claim NAME REQUEST
    apply <<<"{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: $1}, spec: {devices: {requests: [{name: own, $2}]}}}"
}

ours() { [ -n "${TRIREME_KUBELET:-}" ] || "$@"; }

control() { # h2 changes to Kubernetes' kubelet
    cp "$TRIREME_KUBELET" "$shared/kubelet" && kernel_for_kubelet h2 &&
        on h2 tee -a /var/lib/kubelet/config.yaml <<<$'cgroupsPerQOS: false\nenforceNodeAllocatable: [none]\nfailCgroupV1: false\nfailSwapOn: false' &&
        on h2 install -D /dev/stdin /etc/systemd/system/kubelet.service.d/control.conf <<EOT &&
[Service]
ExecStart=
ExecStart=/shared/kubelet --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml --node-ip=${address[h2]}
EOT
        on h2 sh -c 'systemctl daemon-reload && systemctl restart kubelet' &&
        until_true 90 eval "k get node h2 --no-headers | grep -v trireme | grep -w Ready"
}

endless=true
for name in a b c d e f g; do endless="[0, 1, 2, 3, 4, 5, 6, 7, 8, 9].all($name, $endless)"; done

unprepared_last() {
    on h1 systemctl restart trireme && on h2 systemctl restart kubelet && until_true 60 opens one && k delete pod one &&
        until_true 30 prints_no ^one on h2 /shared/devices resources && opens two && prints_no "unprepare shared" journal driver &&
        k delete pod two && until_true 30 prints "unprepare shared" journal driver
}

kill_driver() { on h2 systemctl kill --signal KILL driver && until_true 60 prints_no h2 k get resourceslices; }

lose_node() {
    lose_power h2 && k delete node h2 && until_true 120 prints_no 'fuse|allocated' k get resourceclaims,resourceslices --no-headers
}

allocator_agrees() {
    local summary
    summary=$(prints allocated: on h1 KUBECONFIG=/shared/admin.conf /shared/devices oracle 300) && note "$summary" ||
        { echo "$summary"; return 1; }
}

observer=h1
step "the judge's program" env -C "$repository/tests/devices" CGO_ENABLED=0 sh -c 'go vet . && go build -o "$0" .' "$shared/devices"
hosts h1 h2
step "h2 has NVIDIA's runtime" on h2 install /dev/stdin /usr/bin/nvidia-container-runtime <<<$'#!/bin/sh\n: >/run/nvidia-ran; exec runc "$@"'
step "h1: trireme init" eval 'join_node h1 trireme init && on h1 cat /etc/kubernetes/admin.conf >$shared/admin.conf'
step "h2: trireme join" eval 'join_node h2 $(on h1 trireme token create)'
step "a pod of the RuntimeClass nvidia runs with it" eval 'until_true 30 k get runtimeclass nvidia &&
    pod gpu "" "runtimeClassName: nvidia, nodeSelector: {trireme.io/nvidia-runtime: \"true\"}" && running gpu && on h2 test -e /run/nvidia-ran &&
    k delete pod gpu'
[ -z "${TRIREME_KUBELET:-}" ] || step "h2 runs Kubernetes' kubelet" control

one='limits: {example.com/fuse: 1}'
step "plugins register in both ways" eval 'run plugin plugin example.com/fuse && run other plugin example.com/other registry &&
    until_true 30 counts fuse "2 2" && until_true 30 counts other "2 2"'
step "a pod gets the preferred device, which its init container had" eval 'pod first "$one" "initContainers: [$(container init "$one" 0)]" &&
    running first && [ "$(variables first)" = FUSE=b ] && opens first && k exec first -- grep h2 /node && [ "$(journal plugin | grep -c "start b")" = 2 ]'
step "the pod resources API shows it" eval 'on h2 /shared/devices resources >$work/resources && grep -x "first c example.com/fuse b" $work/resources &&
    grep -x "allocatable example.com/fuse a numa 1" $work/resources'
step "a device is unhealthy, and a pod waits for it" eval 'on h2 touch /run/broken-a && until_true 20 counts fuse "2 1" && pod second "$one" &&
    until_true 20 pod_says second "Insufficient example.com/fuse"'
step "the kubelet restarts, and gives only the free device" eval 'on h2 rm /run/broken-a && on h2 systemctl restart kubelet && running second &&
    [ "$(variables second)" = FUSE=a ]'
ours step "after a reboot, the pods wait for the plugin" eval 'lose_power h2 && boot h2 && until_true 90 pod_says first "waiting for the device plugin" &&
    until_true 20 counts fuse "2 0"'
ours step "it returns, and they have their devices again" eval 'run plugin plugin example.com/fuse && until_true 60 opens first &&
    until_true 60 opens second && [ "$(variables first) $(variables second)" = "FUSE=b FUSE=a" ]'
step "the pods are deleted" k delete pod first second

step "a DRA driver publishes its devices" eval 'run driver driver h2 && until_true 30 eval "k get resourceslices | grep h2"'
step "the manual's class, template and pod" eval 'manual dynamic-resources 1 | apply && manual dynamic-resources 2 | sed "s|image: .*|image: trireme.local/pause:1|" | apply &&
    running user && [ "$(variables user)" = FUSE_1=fuse ] && opens user && on h2 /shared/devices resources | grep "^user .* fuse-1 example.com/fuse="'
step "two pods share a claim, which gets its second choice" eval 'claim shared "firstAvailable: [{name: all, deviceClassName: fuse, count: 3},
    {name: two, deviceClassName: fuse, count: 2}]" && claiming one "resourceClaimName: shared" && claiming two "resourceClaimName: shared" &&
    running one two && [ "$(variables two)" = "FUSE_0=own/two FUSE_2=own/two" ]'
step "a pod waits while no device is free" eval 'claiming late "resourceClaimTemplateName: fuse" && until_true 20 pod_says late "cannot allocate all claims"'
step "a selector that never ends holds up only its pod" eval 'claim endless "exactly: {deviceClassName: fuse, allocationMode: All,
    selectors: [{cel: {expression: \"$endless\"}}]}" && claiming endless "resourceClaimName: endless" &&
    until_true 30 pod_says endless "exceeded the cost limit" && pod plain "" && running plain && k delete pod endless plain'
step "a quota counts the devices" eval 'k create quota devices --hard fuse.deviceclass.resource.k8s.io/devices=5 &&
    until_true 30 refused "exceeded quota" claim more "exactly: {deviceClassName: fuse, count: 9}" && k delete quota devices'
step "everything restarts; the claim is unprepared after its last pod" unprepared_last
step "the waiting pod gets a freed device" eval 'running late && [ "$(variables late)" = FUSE_2=fuse ]'
step "the manual's taint evicts a device's pod, and keeps the next away" eval 'manual dynamic-resources 3 | apply &&
    k wait --for=condition=EvictionInProgress=False devicetaintrule/repair && k wait --for=delete --timeout 30s pod/user && opens late &&
    k patch devicetaintrule repair --type merge --patch "{\"spec\": {\"deviceSelector\": {\"device\": null}, \"taint\": {\"effect\": \"NoSchedule\"}}}" &&
    manual dynamic-resources 2 | sed "s|image: .*|image: trireme.local/pause:1|" | apply && until_true 20 pod_says user "cannot allocate all claims" &&
    k delete devicetaintrule repair && running user'
step "the driver is killed, and its slices go" kill_driver
ours step "after a reboot, the pods wait for the driver" eval 'lose_power h2 && boot h2 && until_true 90 pod_says late "waiting for the DRA driver"'
ours step "it returns with the service v1beta1" eval 'run driver driver h2 v1beta1 && until_true 60 opens late && until_true 60 opens user'
step "the node is lost, and its claims and slices go" lose_node

ours step "Kubernetes' allocator agrees on random claims" allocator_agrees
