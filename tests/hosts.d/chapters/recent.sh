# Features of Kubernetes 1.36 and 1.37 as the manual describes them, defaults for Pod Security, and huge pages.

. tests/hosts.d/cluster.sh

pages=/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages

running() { k wait --for condition=Ready --timeout 90s "pod/$1"; }
bundle() { k exec client -- cat /tls/bundle.pem; }
open_request() { k get podcertificaterequests --no-headers | awk '$NF == "Pending" { print $1; found = 1; exit } END { exit !found }'; }
time_of() { date --utc --date "$(openssl x509 -in "$work/leaf.pem" -noout "-$1" | cut -d= -f2) ${2:-}" +%FT%TZ; } # time_of FIELD [OFFSET]

sign() { # sign REFRESH: issues a certificate for the open request, to be renewed after that time
    local name
    until_true 60 open_request && name=$(open_request) &&
        k get podcertificaterequest "$name" --output 'jsonpath={.spec.stubPKCS10Request}' | base64 -d >"$work/stub.der" &&
        openssl x509 -req -inform DER -in "$work/stub.der" -subj /CN=client -days 1 -CA "$work/ca.pem" -CAkey "$work/ca.key" -outform PEM -out "$work/leaf.pem" &&
        k patch podcertificaterequest "$name" --subresource status --type merge --patch "{\"status\": {
            \"certificateChain\": \"$(awk '{ printf "%s\\n", $0 }' "$work/leaf.pem")\",
            \"notBefore\": \"$(time_of startdate)\", \"notAfter\": \"$(time_of enddate)\", \"beginRefreshAt\": \"$(time_of startdate "$1")\",
            \"conditions\": [{\"type\": \"Issued\", \"status\": \"True\", \"reason\": \"Signed\", \"message\": \"\",
                \"lastTransitionTime\": \"$(time_of startdate)\"}]}}"
}

has_last_certificate() { # with its key
    bundle | openssl x509 | diff - "$work/leaf.pem" && bundle | openssl pkey -pubout | diff - <(openssl x509 -in "$work/leaf.pem" -noout -pubkey)
}

definition() { # definition STORED-IN-V1 STORED-IN-V2
    local schema='schema: {openAPIV3Schema: {type: object}}'
    apply <<<"{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: cups.example.com},
        spec: {group: example.com, scope: Cluster, names: {plural: cups, kind: Cup},
            versions: [{name: v1, served: true, storage: $1, $schema}, {name: v2, served: true, storage: $2, $schema}]}}"
}

migrate() { # migrate GROUP RESOURCE CONDITION
    apply <<<"{apiVersion: storagemigration.k8s.io/v1, kind: StorageVersionMigration, metadata: {name: $2}, spec: {resource: {group: $1, resource: $2}}}" &&
        k wait --for "condition=$3" "storageversionmigration/$2"
}

version_of() { k get "$@" --output 'jsonpath={.metadata.resourceVersion}'; }

policy() {
    apply <<'EOT'
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: label}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]}
  reinvocationPolicy: Never
  mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: 'Object{metadata: Object.metadata{labels: {"seen": "yes"}}}'}}]
---
{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingAdmissionPolicyBinding, metadata: {name: label}, spec: {policyName: label}}
EOT
}

huge_pages() { # with four pages, which all hosts of this machine share
    echo 4 >$pages && on h1 systemctl restart kubelet &&
        until_true 30 eval "k get node h1 --output 'jsonpath={.status.allocatable.hugepages-2Mi}' | grep -x 8Mi" &&
        apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: huge}, spec: {terminationGracePeriodSeconds: 0,
            volumes: [{name: pages, emptyDir: {medium: HugePages}}], containers: [{name: c, image: 'trireme.local/pause:1', command: [sleep, '9999'],
            volumeMounts: [{name: pages, mountPath: /pages}], resources: {limits: {memory: 64Mi, hugepages-2Mi: 4Mi}}}]}}" &&
        running huge && k exec huge -- fallocate -l 4M /pages/fits && refused "No space left" k exec huge -- fallocate -l 2M /pages/more &&
        k delete pod huge && until_true 30 eval '! on h1 grep kubernetes.io~empty-dir/pages /proc/mounts'
}

with_huge_pages() {
    local before status
    before=$(cat $pages)
    huge_pages
    status=$?
    echo "$before" >$pages && return $status
}

observer=h1
hosts h1
step "h1: trireme init" join_node h1 trireme init

step "a pod waits for its signer" eval 'until_true 30 k get serviceaccount default &&
    manual pod-certificates 1 | sed "s|image: .*|image: trireme.local/pause:1|" | apply && until_true 30 pod_says client "waits for the signer example.com/pods"'
step "OpenSSL signs, and the pod has its key, its certificate and the cluster's CA" eval 'openssl req -x509 -newkey ed25519 -nodes -subj /CN=pods \
    -keyout $work/ca.key -out $work/ca.pem && sign "1 second" && running client && has_last_certificate &&
    k exec client -- cat /tls/ca.pem | diff - <(on h1 cat /etc/kubernetes/pki/ca.crt)'
step "the certificate is renewed" eval 'sign "12 hours" && until_true 60 has_last_certificate'
step "the kubelet restarts with log queries, and the pod keeps its certificate" eval 'on h1 tee -a /var/lib/kubelet/config.yaml <<<"enableSystemLogQuery: true" &&
    on h1 systemctl restart kubelet && until_true 60 pod_says client FailedCertificateRefresh && has_last_certificate'
step "a node's files and journal" eval 'k get --raw /api/v1/nodes/h1/proxy/logs/ | grep -x pods/ && on h1 ln -s /etc/passwd /var/log/outside &&
    refused NotFound k get --raw /api/v1/nodes/h1/proxy/logs/outside &&
    [ "$(k get --raw "/api/v1/nodes/h1/proxy/logs/?query=kubelet&pattern=Started&tailLines=1" | grep -c kubelet.service)" = 1 ]'

step "the manual's migration of Secrets" eval 'k create secret generic one && manual security 5 sh | on h1 sh -e'
step "a custom resource moves to its new version" eval 'definition true false && k wait --for condition=Established crd/cups.example.com &&
    apply <<<"{apiVersion: example.com/v1, kind: Cup, metadata: {name: a}}" && before=$(version_of cup a) && definition false true &&
    migrate example.com cups Succeeded && [ "$(version_of cup a)" -gt "$before" ] &&
    k get crd cups.example.com --output "jsonpath={.status.storedVersions}" | grep -xF "[\"v2\"]" && migrate example.com plates Failed'
step "a mutating policy in v1" eval 'policy && until_true 10 eval "k create configmap new --dry-run=server --output yaml | grep seen:"'
step "metrics.k8s.io in v1" until_true 30 eval 'k get --raw /apis/metrics.k8s.io/v1/nodes/h1 | grep -F metrics.k8s.io/v1\" && k top node'
step "the manual's defaults for Pod Security" eval 'manual admission 1 | on h1 tee /etc/trireme/admission.yaml &&
    manual admission 2 | on h1 tee -a /etc/trireme/config.yaml && on h1 trireme config apply &&
    refused "violates PodSecurity" k run open --image none --privileged && k run open --image none --privileged --namespace kube-system --dry-run=server'
step "huge pages" with_huge_pages
