# The security cases that depend on a host's default layout: TLS, the kubelet's access, files, and a tenant's storage.

. tests/hosts.d/claims.sh

pki=/etc/kubernetes/pki
kubelet=https://${address[h1]}:10250
proxy=https://${address[h1]}:6443/api/v1/nodes/h1/proxy
stream=(--header 'Connection: Upgrade' --header 'Upgrade: websocket' --header 'Sec-WebSocket-Version: 13'
    --header 'Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==' --header 'Sec-WebSocket-Protocol: v4.channel.k8s.io')

gets() { # gets CODE URL [OPTION…]: the response to a machine on the LAN
    local code
    code=$(ip netns exec "$switch" curl --silent --insecure --noproxy '*' --http1.1 --path-as-is --max-time 10 \
        --output /dev/null --write-out '%{http_code}' "${@:2}")
    [ "$code" = "$1" ] || { echo "$2: $code instead of $1"; return 1; }
}

start_pod() { plain_class && claim data 10Mi "storageClassName: plain" && workload h1 data && store data noon; }

only_strong_tls() {
    local port version identity
    for port in 2379 2380 6443 10250 10257 10259; do
        identity=()
        [ $port -gt 2380 ] || identity=(-cert "$pki/etcd/peer.crt" -key "$pki/etcd/peer.key")
        handshake $port -tls1_2 "${identity[@]}" || return 1
        for version in -tls1 -tls1_1 -tls1_2; do
            refused "Cipher is (NONE)" handshake $port $version -cipher 'ALL:eNULL:!AESGCM:!CHACHA20:@SECLEVEL=0' "${identity[@]}" &&
                grep "SSL alert number" "$work/refused" || return 1
        done
    done
}

store_has_its_own_ca() {
    local port name
    for port in 2379 2380; do
        refused "SSL alert number" handshake $port -tls1_2 || return 1
        for name in apiserver-kubelet-client front-proxy-client; do
            refused "unknown ca" handshake $port -tls1_2 -cert $pki/$name.crt -key $pki/$name.key || return 1
        done
    done
}

kubelet_needs_permission() {
    local path token
    token=$(k create token default) || return 1
    for path in pods metrics stats/summary configz healthz logs/ debug/pprof/ local-volumes {exec,run,checkpoint,containerLogs}/default/data-0/main; do
        gets 401 "$kubelet/$path" && gets 403 "$kubelet/$path" --oauth2-bearer "$token" || return 1
    done
    [ "$(on h1 ss --no-header --listening --tcp --numeric 'sport = 10248 or sport = 10255' | awk '{ print $4 }')" = 127.0.0.1:10248 ]
}

monitoring_only_reads() {
    local base as folder
    k create serviceaccount monitor && k create clusterrole monitor --verb get --resource nodes/proxy &&
        k create clusterrolebinding monitor --clusterrole monitor --serviceaccount default:monitor &&
        as=(--oauth2-bearer "$(k create token monitor)") && folder=local-volumes/$(volume_of data) || return 1
    for base in "$proxy" "$kubelet"; do
        gets 200 "$base/$folder" "${as[@]}" && gets 404 "$base/debug/pprof/" "${as[@]}" &&
            gets 403 "$base/exec/default/data-0/main?command=touch&command=/data/marker&output=1" "${as[@]}" "${stream[@]}" &&
            gets 405 "$base/$folder/export?live=true" "${as[@]}" && gets 403 "$base/$folder/export?live=true" "${as[@]}" --request POST &&
            gets 405 "$base/$folder/transfer/send" "${as[@]}" || return 1
    done
    gets 404 "$kubelet/containerLogs/default/data-0/..%2f.." "${as[@]}" && run_in data "test ! -e /data/marker"
}

on_disk() { # on_disk TEXT: the host's files that have it, plain or in Base64
    on h1 grep --recursive --files-with-matches -e "$1" -e "$(printf %s "$1" | base64)" /var/lib/trireme /var/backups /var/log
}

secrets_are_encrypted() { # the later ConfigMap shows that the search finds plain values
    k create secret generic marker --from-literal a=zq8Hidden4Value7xw && k create configmap marker --from-literal a=kj3Visible9Text2pm &&
        until_true 10 on_disk kj3Visible9Text2pm && [ -z "$(on_disk zq8Hidden4Value7xw | tee /dev/stderr)" ]
}

keys_are_private() {
    local keys
    mapfile -t keys < <(on h1 grep --recursive --files-with-matches -e 'PRIVATE KEY' -e client-key-data -e 'secret:' \
        /etc/kubernetes /var/lib/kubelet/pki)
    [ ${#keys[@]} -gt 10 ] && private h1 && prints_no . on h1 find "${keys[@]}" /var/lib/trireme/store -maxdepth 0 -perm /077
}

start_writer() { # its file belongs to another user than the kubelet, whose unit is confined
    apply <<'END'
{apiVersion: v1, kind: Pod, metadata: {name: writer}, spec: {securityContext: {runAsUser: 1000}, volumes: [{name: v, emptyDir: {}}],
  containers: [{name: main, image: 'trireme.local/pause:1', volumeMounts: [{name: v, mountPath: /v}], resources: {limits: {ephemeral-storage: 5Mi}},
    command: [sh, -ec, 'exec >/v/file; rm /v/file; head -c 3000000 /dev/zero | tee /dev/termination-log; sleep 600']}]}}
END
}

is_taken() { k wait --for 'jsonpath={.status.readyToUse}=true' "volumesnapshot/$1" --timeout 90s; }

snapshots_have_a_quota() {
    volume enable-snapshots && k delete statefulset data && k create quota storage --hard requests.storage=20Mi &&
        snapshot first data && is_taken first && snapshot second data &&
        until_true 30 says volumesnapshot second "10Mi by claims and 10Mi by snapshots" &&
        claim more 10Mi && k delete pvc/more volumesnapshot/first && is_taken second
}

hosts h1
step "h1: trireme init" join_node h1 trireme init
step "a pod with a claim" start_pod
step "a pod writes a termination message and a deleted file" start_writer
step "no port accepts old TLS or weak ciphers" only_strong_tls
step "the store refuses the certificates of other CAs" store_has_its_own_ca
step "the kubelet serves nothing without a permission" kubelet_needs_permission
step "get nodes/proxy opens no stream and exports no volume" monitoring_only_reads
step "no file has a Secret's value" secrets_are_encrypted
step "only root can read keys and the store" keys_are_private
step "snapshots count against the quota, and stop no claim" snapshots_have_a_quota
step "the writer is evicted" until_true 90 pod_says writer "ephemeral local storage usage exceeds"
