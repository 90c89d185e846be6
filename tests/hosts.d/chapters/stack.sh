# A team's stack: data from k3s, own DNS names, added CNI plug-ins, the API on loopback, and built-in parts that step aside.

. tests/hosts.d/claims.sh

old=/var/lib/rancher/k3s/storage/pvc-1_shop_data
conflist=/etc/cni/net.d/10-trireme.conflist
from_manual() { manual "$1" "$2" sh | on h1 sh -e; } # from_manual PAGE NUMBER

k3s_files() {
    on h1 sh -ec "mkdir -p /etc/rancher/k3s /var/lib/kubelet $old; cd $old; echo sales >file; ln file link; chown 999:998 . file; chmod 700 ." &&
        refused "Do not uninstall k3s" on h1 trireme init && from_manual k3s 3
}

adopted() {
    k create namespace shop && from_manual k3s 4 && refused "waits for the claim" from_manual k3s 4 &&
        prints 'shop/data +h1 +Reserved' volume list &&
        k config set-context --current --namespace shop && claim data 2Gi "storageClassName: local-path" &&
        k annotate pvc data volume.kubernetes.io/selected-node=h1 && until_true 30 says pvc data "does not fit" && k delete pvc data &&
        claim data 1Gi "storageClassName: local-path" && workload h1 data && holds data sales &&
        gives '999:998 700 999:998 644' run_in data 'echo $(stat -c "%u:%g %a" /data /data/link)' && on h1 test -s $old/file &&
        volume move data --namespace shop --yes && holds data sales && k config set-context --current --namespace default
}

adopted_as_image() {
    claim image 100Mi && volume adopt image --from $old --node h2 && workload h2 image && holds image sales && prints image/mount folder_of image &&
        refused "has a volume already" volume adopt image --from $old && until_true 30 prints_no 'Released|Reserved' volume list
}

new_claim() { claim new 1Mi "storageClassName: local-path" && workload h1 new; }

snapshot_deleted() { # the finalizer is that of the Kubernetes project's controller
    volume enable-snapshots && snapshot noon image && k wait --for 'jsonpath={.status.readyToUse}=true' volumesnapshot/noon &&
        k wait --for 'jsonpath={.spec.volumeSnapshotClassName}=local' volumesnapshot/noon &&
        k patch "$(k get volumesnapshotcontents --output name)" --type json --patch '[{"op": "add", "path": "/metadata/finalizers/-",
            "value": "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection"}]' &&
        k delete volumesnapshot noon && until_true 30 prints_no . k get volumesnapshotcontents --output name
}

resolves() { until_true 30 prints "Address: $2" k exec deployment/web -- nslookup "$1."; } # resolves NAME ADDRESS

own_names() {
    k --namespace kube-system create configmap kube-dns && from_manual dns 1 && resolves nas.example.com 192.168.0.5 && resolves h2 "${address[h2]}" &&
        prints '^web-' k exec deployment/web -- timeout 5 wget -qO- http://a.apps.example.com/
}

chained() {
    on h2 sed -i 's/^  \]/,{"type": "mesh"}]/' $conflist && k label node h2 a=b && on h2 systemctl restart kubelet && renews h2 &&
        until_true 30 doctor_says "does not find the CNI programs mesh" && on h2 cp /usr/lib/cni/tuning /opt/cni/bin/mesh &&
        k delete pod image-0 && holds image sales && on h2 grep mesh $conflist && until_true 30 well
}

balancer() { k get service shop --output 'jsonpath={.status.loadBalancer.ingress[*].ip}'; }
parts() { k get storageclasses,deployments,services --namespace kube-system; }

disabled() {
    k expose deployment web --name shop --type LoadBalancer --port 81 && until_true 30 prints 10.92 balancer &&
        manual replacements 1 | on h1 tee -a /etc/trireme/config.yaml && on h1 trireme config apply &&
        until_true 30 prints_no 'kube-dns|local-path|default' parts && until_true 30 prints_no . balancer &&
        k patch service shop --subresource status --patch '{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}}' &&
        k --namespace kube-system create service clusterip kube-dns --tcp 53 --clusterip 10.96.0.10 && on h1 trireme config apply &&
        gives 192.0.2.9 balancer && k --namespace kube-system delete service kube-dns
}

enabled() {
    set_key h1 disable '[]' && on h1 trireme config apply && resolves nas.example.com 192.168.0.5 && prints 'local \(default\)' parts &&
        prints local-path parts && until_true 30 prints 10.92 balancer
}

hosts h1 h2
step "no PostgreSQL outside pods" each prepare_host h1 h2
step "a host of k3s is refused until its files are set aside" k3s_files
step "h1: trireme init" on h1 trireme init --endpoint $endpoint --kube-apiserver-arg feature-gates=HPAScaleToZero=true
step "h2: trireme join" join_node h2 $(on h1 trireme token create)
step "both have the API on loopback" each has_loopback_api h1 h2
step "k3s's folder becomes a claim's volume, which can move" adopted
step "a waiting claim gets it as an image on another node" adopted_as_image
step "a new claim of the class local-path" new_claim
step "a snapshot with the controller's finalizer is deleted" snapshot_deleted
step "the demo app" demo
step "nodes' names, own records and rewrites" own_names
step "a chained plug-in stays, and is found in /opt/cni/bin" chained
step "disabled parts leave their places to others" disabled
step "and come back" enabled
