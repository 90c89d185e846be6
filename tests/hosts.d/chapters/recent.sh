# Features of Kubernetes 1.36 and 1.37 as the manual describes them, defaults for Pod Security, and huge pages.
# It has the conformance tests of 1.37 that need a node; tests/operator has the others.

. tests/hosts.d/cluster.sh

pages=/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages

bundle() { k exec client -- cat /tls/bundle.pem; }
asks() { until_true 60 open_request && k get podcertificaterequest "$(open_request)" --output "jsonpath={.spec.$1}" | grep -xF "$2"; } # asks FIELD VALUE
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

mounting() { # mounting POD SOURCE…: a pod with a projected volume for each source, at /1, /2 and so on
    local i volumes='' mounts=''
    for ((i = 2; i <= $#; i++)); do
        volumes+="{name: v$i, projected: {sources: [{${!i}}]}}," mounts+="{name: v$i, mountPath: /$((i - 1))},"
    done
    apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 0, volumes: [$volumes],
        containers: [{name: c, image: 'trireme.local/pause:1', command: [sleep, '9999'], volumeMounts: [$mounts]}]}}"
}

anchors() { echo "clusterTrustBundle: {path: ca.pem, $1}"; }
subjects() { k exec "$1" -- cat "/$2/ca.pem" | openssl storeutl -noout -text /dev/stdin | sed -n 's/^ *Subject: CN *= *//p' | sort | xargs; } # subjects POD VOLUME

publish() { # publish NAME COLOR [FILE]: a bundle of the signer example.com/pods with that CA, or with a new one
    local file=${3:-$work/$1.pem}
    [ -e "$file" ] || openssl req -x509 -newkey ed25519 -nodes -subj "/CN=$1" -keyout /dev/null -out "$file" || return 1
    apply <<<"{apiVersion: certificates.k8s.io/v1, kind: ClusterTrustBundle, metadata: {name: 'example.com:pods:$1', labels: {color: $2}},
        spec: {signerName: example.com/pods, trustBundle: \"$(awk '{ printf "%s\\n", $0 }' "$file")\"}}"
}

selected_bundles() {
    local signer='signerName: example.com/pods' volume found=''
    publish a red && publish b red && publish pods blue "$work/ca.pem" &&
        mounting bundles "$(anchors "name: 'example.com:pods:b'")" "$(anchors "$signer, labelSelector: {}")" \
            "$(anchors "$signer, labelSelector: {matchLabels: {color: red}}")" \
            "$(anchors "$signer, labelSelector: {matchLabels: {color: green}}, optional: true")" "$(anchors "$signer, optional: true")" &&
        running bundles || return 1
    for volume in 1 2 3 4 5; do found+="$(subjects bundles $volume)|"; done
    echo "$found" | tee /dev/stderr | grep -xF 'b|a b pods|a b|||'
}

missing_bundles() {
    mounting unnamed "$(anchors 'name: none')" && mounting unmatched "$(anchors 'signerName: example.com/none, labelSelector: {}')" &&
        until_true 30 pod_says unnamed FailedMount && until_true 30 pod_says unmatched FailedMount &&
        [ "$(k get pods unnamed unmatched --output 'jsonpath={..phase}')" = "Pending Pending" ] && k delete pod unnamed unmatched
}

many_bundles() {
    local sources=()
    while [ ${#sources[@]} -lt 120 ]; do sources+=("$(anchors "name: 'example.com:pods:a'")"); done
    mounting many "${sources[@]}" && running many && [ "$(subjects many 1) $(subjects many 120)" = "a a" ] && k delete pod many
}

mutual_tls() { # OpenSSL connects with the files of the pods client and server
    k exec server -- cat /1/bundle.pem >"$work/server.pem" && k exec server -- cat /2/ca.pem >"$work/trusted.pem" && bundle >"$work/client.pem" || return 1
    local trust=(-CAfile "$work/trusted.pem" -verify_return_error)
    timeout 20 openssl s_server "${trust[@]}" -accept 127.0.0.1:0 -cert "$work/server.pem" -Verify 1 -naccept 1 -rev >"$work/listening" &
    until_true 10 grep ^ACCEPT "$work/listening" && printf 'olleh\nCLOSE\n' |
        openssl s_client "${trust[@]}" -connect "$(sed -n 's/^ACCEPT //p' "$work/listening")" -cert "$work/client.pem" -quiet | grep -x hello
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
        k delete pod huge && until_true 30 greps_none h1 kubernetes.io~empty-dir/pages /proc/mounts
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
step "it asks for a day" asks maxExpirationSeconds 86400
step "OpenSSL signs, and the pod has its key, its certificate and the cluster's CA" eval 'openssl req -x509 -newkey ed25519 -nodes -subj /CN=pods \
    -keyout $work/ca.key -out $work/ca.pem && sign "1 second" && running client && has_last_certificate &&
    k exec client -- cat /tls/ca.pem | diff - <(on h1 cat /etc/kubernetes/pki/ca.crt)'
step "the certificate is renewed" eval 'sign "12 hours" && until_true 60 has_last_certificate'
step "bundles are selected by name, signer and labels" selected_bundles
step "a pod waits for a bundle that is not optional" missing_bundles
step "a pod with 120 bundles" many_bundles
step "the signer gets a pod's lifetime and annotations" eval 'mounting server "podCertificate: {signerName: example.com/pods, keyType: ED25519,
    credentialBundlePath: bundle.pem, maxExpirationSeconds: 172800, userAnnotations: {example.com/path: web}}" "$(anchors "name: \"example.com:pods:pods\"")" &&
    asks maxExpirationSeconds 172800 && asks "unverifiedUserAnnotations.example\.com/path" web && cp $work/leaf.pem $work/first.pem &&
    sign "12 hours" && running server && mv $work/first.pem $work/leaf.pem'
step "the two pods' files make a mutual TLS connection" eval 'mutual_tls && k delete pod server bundles'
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
