# A cluster of the last release (TRIREME_PREVIOUS) is upgraded and goes back and forth. Pods keep their containers and volumes,
# and gangs are still scheduled together.

. tests/hosts.d/cluster.sh

writable=(/claim /part /disk /memory)

database() { # a pod on h4 with a volume of each kind
    k apply -f - <<'EOT' && k wait --for=condition=Ready pod/db --timeout=90s
apiVersion: v1
kind: ConfigMap
metadata: {name: db}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: db}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db}
spec:
  nodeSelector: {kubernetes.io/hostname: h4}
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 999, fsGroup: 999}
  volumes:
  - {name: claim, persistentVolumeClaim: {claimName: db}}
  - {name: disk, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory}}
  - {name: settings, configMap: {name: db}}
  containers:
  - name: main
    image: trireme.local/pause:1
    command: [sleep, "9999"]
    volumeMounts:
    - {name: claim, mountPath: /claim}
    - {name: claim, mountPath: /part, subPath: part}
    - {name: disk, mountPath: /disk}
    - {name: memory, mountPath: /memory}
    - {name: settings, mountPath: /settings}
EOT
}

static_pod() {
    on h4 install -D --mode 600 /dev/stdin /etc/kubernetes/manifests/agent.yaml <<'EOT' &&
apiVersion: v1
kind: Pod
metadata: {name: agent}
spec:
  containers: [{name: main, image: "trireme.local/pause:1", command: [sleep, "9999"]}]
EOT
        until_true 60 k wait --for=condition=Ready pod/agent-h4 --timeout=1s
}

gang_scheduling() { # in the file of flags, which the upgrade moves
    local host
    for host in h1 h2 h3; do
        printf '%s\n' 'kube-scheduler --feature-gates=GangScheduling=true' 'kube-apiserver --runtime-config=scheduling.k8s.io/v1alpha1=true' |
            on $host tee /etc/trireme/flags && on $host trireme upgrade --here || return 1
    done
}

has_moved_flags() { on "$1" test ! -e /etc/trireme/flags && on "$1" grep -x kube-scheduler-arg: /etc/trireme/config.yaml; }

old_pod_is_refused() { # Such a pod has the downward API's files on the disk.
    local volume
    volume=$(pod_folder)/volumes/kubernetes.io~downward-api/old
    on h4 mkdir -p "$volume" && on h4 ln -s ..now "$volume/..data" &&
        refused "that release 0.1.0 has started" on h4 trireme upgrade --here /shared/trireme.deb && on h4 rm -r "${volume%/*}"
}

gang() { # gang NAME REPLICAS: a Deployment whose pods start only if there are two
    apply <<<"{apiVersion: scheduling.k8s.io/v1alpha1, kind: Workload, metadata: {name: $1},
        spec: {podGroups: [{name: workers, policy: {gang: {minCount: 2}}}]}}" &&
        apply <<<"{apiVersion: apps/v1, kind: Deployment, metadata: {name: $1}, spec: {replicas: $2, selector: {matchLabels: {gang: $1}},
        template: {metadata: {labels: {gang: $1}}, spec: {workloadRef: {name: $1, podGroup: workers}, terminationGracePeriodSeconds: 0,
            containers: [{name: main, image: 'trireme.local/pause:1', command: [sleep, '9999']}]}}}}"
}

gang_runs() { # gang_runs NAME: one pod waits, and runs together with the second
    gang "$1" 1 && until_true 30 eval "k describe pods --selector gang=$1 | grep FailedScheduling" &&
        prints_no . k get pods --selector "gang=$1" --output 'jsonpath={..nodeName}' &&
        gang "$1" 2 && k rollout status deployment "$1" --timeout=60s
}

reports_its_version() { # the API reports the version of Kubernetes that h1's program has
    local version
    version=$(on h1 trireme --version | grep -o 'v1\.[0-9.]*') && k get --raw /version | grep -F "$version"
}

fill() {
    k exec db -- sh -ec 'for folder; do echo kept >$folder/file; done' fill "${writable[@]}"
}

holds() { # holds FOLDER…: the database finds its file in each, and can write there
    k exec db -- sh -ec 'for folder; do grep -x kept $folder/file; touch $folder/new; rm $folder/new; done' holds "$@"
}

containers() {
    local each='jsonpath={range .items[*]}{.metadata.name} {.status.containerStatuses[*].containerID} {..state.running}{"\n"}{end}'
    k get pods db agent-h4 --output "$each" && k get pods,replicasets --selector gang=train --output "$each"
}

refreshed() { # the kubelet brings a change of the ConfigMap into the running container
    local now=$EPOCHREALTIME
    k patch configmap db --patch "{\"data\": {\"time\": \"$now\"}}" && until_true 90 k exec db -- grep -xF "$now" /settings/time
}

as_before() {
    until_true 30 unchanged && refreshed && holds "${writable[@]}" && containers | diff "$work/containers" - &&
        k exec db -- grep -q . /var/run/secrets/kubernetes.io/serviceaccount/token && reports_its_version &&
        gang_runs later && k delete deployment,workload later --cascade=foreground
}

pod_folder() {
    k get pod db --output 'jsonpath=/var/lib/kubelet/pods/{.metadata.uid}'
}

found_by_agents() {
    local volume
    volume=$(k get pvc db --output 'jsonpath={.spec.volumeName}') &&
        on h4 grep -x kept "$(pod_folder)/volumes/kubernetes.io~local-volume/$volume/file"
}

replaced() {
    local folder
    folder=$(pod_folder) && k delete pod db --timeout=60s && until_true 30 on h4 test ! -e "$folder" && database && holds /claim /part
}

namespaces() { # one with a pod that reaches its node, and one with an ordinary pod
    local name
    for name in true false; do
        k create namespace "privileged-$name" &&
            until_true 30 k --namespace "privileged-$name" run pod --image trireme.local/pause:1 --privileged="$name" || return 1
    done
}

labelled() {
    local names
    names=$(k get namespaces --selector pod-security.kubernetes.io/enforce=privileged --output name) &&
        grep -x namespace/privileged-true <<<"$names" && [[ $names != *privileged-false* ]]
}

step "the previous package" cp "${TRIREME_PREVIOUS:?names the package of the last release}" "$shared/previous.deb"
previous_cluster
step "a gang" eval 'gang_scheduling && gang_runs train'
step "a pod with volumes, and a static pod" eval 'database && fill && static_pod && containers >"$work/containers"'
step "two namespaces with pods" namespaces
step "a host with a pod of 0.1.0 refuses the package" old_pod_is_refused
step "trireme upgrade, no request fails" polled app_polled h4 upgraded trireme
step "the relay has replaced HAProxy" each runs_relay h1 h2 h3
step "the masters' flags are in config.yaml" each has_moved_flags h1 h2 h3
step "the cluster is as it was" as_before
step "back to the previous release, no request fails" polled app_polled h4 upgraded previous
step "the cluster is as it was" as_before
step "trireme upgrade again, no request fails" polled app_polled h4 upgraded trireme
step "only the one with a privileged pod has got a label" labelled
step "the cluster is as it was" as_before
step "the running pod's claim lies where backup agents look" found_by_agents
step "the pod is replaced: its folder goes, the claim's data stays" replaced
