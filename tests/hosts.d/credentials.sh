# Sourced, not run. Credentials of a cluster, and their use from another machine on the hosts' network.

. tests/hosts.d/cluster.sh

observer=h1

outside() { ip netns exec "$switch" "$@"; }

keep_certificate() { # keep_certificate NAME: saves the credentials of the kubeconfig on standard input as $work/NAME.pem
    awk '/client-(certificate|key)-data:/ { print $2 }' | base64 --decode >"$work/$1.pem" && [ -s "$work/$1.pem" ]
}

keep_admin() { on h1 cat /etc/kubernetes/admin.conf | keep_certificate admin; }

keep_node() { # keep_node HOST NAME
    on "$1" cat /var/lib/kubelet/pki/kubelet-client-current.pem >"$work/$2.pem"
}

keep_join_token() { # keep_join_token JOIN_COMMAND: as $work/join.token
    grep -oE '[a-z0-9]{6}\.[a-z0-9]{16}' <<<"$1" >"$work/join.token"
}

as() { # as NAME URL [OPTION…]: a request with $work/NAME.pem or NAME.token, or without credentials as "nobody"
    local credentials=()
    [ "$1" = nobody ] || credentials=(--cert "$work/$1.pem")
    [ ! -e "$work/$1.token" ] || credentials=(--header "Authorization: Bearer $(<"$work/$1.token")")
    outside curl --silent --insecure --no-buffer --noproxy '*' --max-time 300 "${credentials[@]}" "${@:2}"
}

gets() { # gets STATUS NAME URL [OPTION…]
    as "${@:2}" --max-time 10 --write-out '\n%{http_code}\n' | tee /dev/stderr | tail -1 | grep -x "$1"
}

# A pod that meets the restricted Pod Security Standard, with a Secret of its own name.
restricted_pod() { # restricted_pod NAMESPACE NAME NODE
    until_true 30 k --namespace "$1" get serviceaccount default && apply <<END &&
{apiVersion: v1, kind: Secret, metadata: {namespace: $1, name: $2}, stringData: {key: marker}}
---
apiVersion: v1
kind: Pod
metadata: {namespace: $1, name: $2}
spec:
  nodeName: $3
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: secret, secret: {secretName: $2}}]
  containers:
  - name: main
    image: trireme.local/pause:1
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts: [{name: secret, mountPath: /secret}]
END
        k --namespace "$1" wait --for condition=Ready --timeout=$((90 * slowness))s "pod/$2"
}
