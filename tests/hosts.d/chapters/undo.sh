# A namespace is changed and deleted by mistake; trireme history shows that, and trireme undo brings it back. In a second one, undo
# meets claims that are being deleted, finished work and a leader's lock.

. tests/hosts.d/cluster.sh

namespace=shop
k() { on h1 kubectl --namespace $namespace "$@"; }
k_yaml() { { echo ---; cat; } | k "$@" --filename -; } # kubectl reads text that begins with a brace as JSON
undo() { on h1 trireme undo --namespace $namespace "$@"; }
past() { on h1 trireme history --namespace $namespace "$@"; }
field() { k get "$1" --output "jsonpath={$2}"; }
is() { gives "$3" field "$1" "$2"; }

operator() { # gives each Database that it sees without a primary a new one, at once, and notes that in /root/elected
    on h1 systemd-run --property Restart=always --setenv KUBECONFIG=/etc/kubernetes/admin.conf sh -c '
        kubectl --namespace shop get databases --watch --output "jsonpath={.metadata.name} {.status.primary}{\"\n\"}" |
            while read -r name primary; do
                [ -z "$$primary" ] || continue
                echo "$$name" >>/root/elected
                kubectl --namespace shop patch database "$$name" --subresource status --type merge \
                    --patch "{\"status\": {\"primary\": \"db-$$(wc -l </root/elected)\", \"observedGeneration\": 1}}"
            done'
}

shop() {
    local pause='{name: main, image: "trireme.local/pause:1", command: [/bin/sh, -c, "trap exit TERM; sleep 9999 & wait"]'
    k_yaml apply <<<"
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: databases.example.com}, spec: {
  group: example.com, scope: Namespaced, names: {kind: Database, plural: databases}, versions: [{name: v1, served: true,
  storage: true, subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}" &&
        k wait --for=condition=Established crd/databases.example.com && operator && k_yaml apply --server-side <<EOF &&
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {team: a}}}
---
{apiVersion: example.com/v1, kind: Database, metadata: {name: orders}, spec: {size: 3}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {colour: red}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: frozen}, immutable: true, data: {colour: red}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: quota}, spec: {hard: {pods: 20}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: other}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: long}, spec: {template: {spec: {restartPolicy: Never, containers: [$pause}]}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, template: {
  metadata: {labels: {app: web}}, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],
  containers: [$pause, volumeMounts: [{name: data, mountPath: /data}]}]}}}}
EOF
        until_true 30 is database/orders .status.primary db-1 && k_yaml create <<<"{apiVersion: v1, kind: Secret, stringData: {password: swordfish}, metadata: {name: orders,
            ownerReferences: [{apiVersion: example.com/v1, kind: Database, name: orders, controller: true,
            uid: $(field database/orders .metadata.uid)}]}}" &&
        until_true 20 k run bare --image=trireme.local/pause:1 --command -- /bin/sh -c 'trap exit TERM; sleep 9999 & wait' &&
        k create job "done" --image=trireme.local/pause:1 -- /bin/sh -c true && k wait --for=condition=Complete job/done &&
        k rollout status deployment/web --timeout=60s && k exec deployment/web -- sh -c 'echo kept >/data/file'
}

says() { # says TEXT COMMAND…: the command must succeed and print TEXT
    "${@:2}" | tee "$work/said" && grep -qE "$1" "$work/said"
}

bank() { # a database with a claim for each pod, its leader's lock, a finished run and a Job that waits for a file
    local shell='image: "trireme.local/pause:1", command: [/bin/sh, -c'
    k_yaml apply <<<"
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: runs.example.com}, spec: {
  group: example.com, scope: Namespaced, names: {kind: Run, plural: runs}, versions: [{name: v1, served: true, storage: true,
  subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}" &&
        k wait --for=condition=Established crd/runs.example.com && k_yaml apply <<EOF &&
{apiVersion: v1, kind: Namespace, metadata: {name: bank}}
---
{apiVersion: example.com/v1, kind: Run, metadata: {name: payout}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: db, annotations: {leader: db-0}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: late}, spec: {template: {spec: {restartPolicy: Never,
  containers: [{name: main, $shell, "until [ -e /dev/shm/end ]; do sleep 0.2; done"]}]}}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete},
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}],
  template: {metadata: {labels: {app: db}}, spec: {containers: [{name: main, volumeMounts: [{name: data, mountPath: /data}],
  $shell, "trap 'while [ -e /data/slow ]; do sleep 0.2; done; exit' TERM; sleep 9999 & wait"]}]}}}}
EOF
        k patch run/payout --subresource status --type merge --patch '{"status": {"conditions": [{"type": "Succeeded", "status": "True"}]}}' &&
        k rollout status statefulset/db --timeout=60s && k exec db-0 -- sh -c 'echo kept >/data/file' &&
        until_true 30 is job/late .status.ready 1
}

now() { date -u +%FT%T.%3NZ; }
policy() { is "pv/$volume" .spec.persistentVolumeReclaimPolicy "$1"; }
has_data() { until_true 40 k exec db-0 -- grep kept /data/file && is pvc/data-db-0 .spec.volumeName "$volume"; }

follow() { # follow PATTERN [FLAG]: runs a command that undo has printed
    local line
    line=$(grep -o "$1" "$work/said") && on h1 sh -c "$line ${2:-}"
}

bound_again() {
    says "keeps the reclaim policy Retain" undo --since "$before" --yes && policy Retain &&
        prints_no . field pvc/data-db-0 .metadata.deletionTimestamp && has_data && is pod/db-0 ..containerID "$container"
}

skipped() {
    says "skip +statefulset.apps/db .*DELETES DATA.*data-db-1" undo --since "$before" --yes && gives 3 grep -c "^  skip" "$work/said" &&
        is statefulset/db .spec.replicas 2 && is endpoints/db .metadata.annotations.leader db-1 && prints_no . k get jobs --output name &&
        is run/payout ".status.conditions[0].type" Succeeded
}

delete_set() { k exec db-0 -- touch /data/slow && k delete statefulset db && until_true 20 prints_no data-db-1 k get pv --output yaml; }

releases() { # 200 ConfigMaps of 1 MB each. A debug build would take minutes to encrypt Secrets.
    k create namespace "$namespace" && on h1 bash -ec 'head -c 750000 /dev/urandom >/run/release
        for n in {1..200}; do kubectl --namespace "$0" create configmap "release-$n" --from-file /run/release >/dev/null; done' "$namespace"
}

small() { # small ARGUMENT…: trireme succeeds with less than 150 MB, which is less than those objects. It prints to /run/printed.
    on h1 bash -c 'trireme "$@" >/run/printed & most=0
        while now=$(grep -soP "^RssAnon:\s*\K\d+" /proc/$!/status); do most=$((now > most ? now : most)) && sleep 0.05; done
        echo "$most kB" && wait $! && [ $most -gt 0 ] && [ $most -lt 150000 ]' small "$@" --namespace "$namespace"
}

hosts h1
step "h1: trireme init" join_node h1 trireme init
step "a namespace with objects of many kinds" shop
before=$(now) service=$(field service/web .spec.clusterIP) port=$(field service/web '.spec.ports[0].nodePort')
taken=$(field service/other .spec.clusterIP)
step "nothing has changed yet" says "nothing to undo" undo --since "$before"
step "a time before the archive begins is refused" refused "it begins at" undo --since 24h
step "so is an object that was not there" refused "had no deploy/none" undo --since "$before" deploy/none

step "objects are changed, replaced and added" eval 'k scale deployment/web --replicas=0 && k delete configmap frozen &&
    k patch configmap settings --patch "{\"data\": {\"colour\": \"blue\"}}" && k create configmap later &&
    k_yaml create <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: frozen}, immutable: true, data: {colour: blue}}"'
step "a dry run names the fields" says "revert +configmap/settings +data.colour" undo --since "$before" --dry-run
step "without a terminal, --yes is needed" refused "nothing was changed" undo --since "$before" </dev/null
step "only what is named is reverted" eval 'undo --since "$before" --yes cm/settings &&
    is configmap/settings .data.colour red && is deployment/web .spec.replicas 0'
step "an immutable object does not stop the others" eval 'refused "Delete the object" undo --since "$before" --yes &&
    is deployment/web .spec.replicas 1 && k get configmap later'

step "the namespace is deleted, and another Service takes an address" eval 'k delete namespace shop &&
    on h1 kubectl create service clusterip taker --tcp=80 --clusterip "$taken"'
step "its volume is deleted" until_true 20 prints_no shop/data k get pv
step "trireme history shows a deleted object's changes" eval 'says "changed by kubectl-patch$" past cm/settings &&
    grep -F "+ data.colour: \"blue\"" "$work/said" && tail -1 "$work/said" | grep "Z  deleted$"'
step "and the objects of an earlier time" eval 'says "colour: red" past --at "$before" && grep "kind: Database" "$work/said" &&
    says "^database.example.com/orders$" past --at "$before" databases --output name'
step "but no Secret's value" eval 'says "data.password: .\(hidden\)" past secret/orders && past --at "$before" secrets >>"$work/said" &&
    ! grep -e swordfish -e "$(printf swordfish | base64)" "$work/said"'
step "an unknown object is refused" refused "had no such object" past deployment/none
step "trireme undo" says "service/other: with a new address" undo --since "$before" --yes
step "the Secret is back, with its owner" eval 'is secret/orders .data.password "$(printf swordfish | base64)" &&
    is secret/orders ".metadata.ownerReferences[0].uid" "$(field database/orders .metadata.uid)"'
step "the operator has never seen the Database without its primary" eval 'is database/orders .status.primary db-1 &&
    is database/orders .status.observedGeneration 0 && gives orders on h1 cat /root/elected'
step "the Service has its address and port" eval 'is service/web .spec.clusterIP $service &&
    is service/web ".spec.ports[0].nodePort" $port'
step "pods run, and the volume has its data" until_true 60 eval 'k exec deployment/web -- grep kept /data/file &&
    is pod/bare .status.phase Running && is job/long .status.ready 1'
step "the finished Job does not run again" refused "not found" k get job "done"
step "the next apply has no conflict" k_yaml apply --server-side \
    <<<"{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {colour: green}}"
step "and is the only change that is left" says "^1 object is back" undo --since "$before" --yes

namespace=bank early=$(now)
step "a namespace with a database" bank
before=$(now) volume=$(field pvc/data-db-0 .spec.volumeName) container=$(field pod/db-0 ..containerID)
folder=/var/lib/kubelet/local-volumes/$volume
step "a claim in use is deleted: a dry run says that it is urgent" eval 'k delete pvc data-db-0 --wait=false &&
    says "URGENT" undo --since "$before" --dry-run && ! grep "WITHOUT" "$work/said" && policy Delete'
step "undo binds it to its volume, and the pod goes on" bound_again
step "the printed command restores the policy; a new pod has the data" eval 'follow "kubectl patch.*" && policy Delete &&
    k delete pod db-0 && has_data'
step "the urgent command keeps the data, and undo does the rest" eval 'k delete pvc data-db-0 --wait=false &&
    says URGENT undo --since "$before" --dry-run && follow "kubectl patch.*" && policy Retain &&
    says "1 object is back" undo --since "$before" --yes && has_data && follow "kubectl patch.*" && policy Delete'
step "a revert of the set alone retains the volume first" eval 'k delete pvc data-db-0 --wait=false && k label statefulset/db a=b &&
    says "protect +persistentvolume/$volume" undo --since "$before" --yes statefulset/db && policy Retain &&
    says "1 object is back" undo --since "$before" --yes && has_data && follow "kubectl patch.*" && policy Delete'

step "the set grows, the leader changes, work ends and is pruned" eval 'k scale statefulset/db --replicas=2 &&
    k annotate --overwrite endpoints/db leader=db-1 && k exec job/late -- touch /dev/shm/end && k wait --for=condition=Complete job/late &&
    k delete job/late run/payout && k rollout status statefulset/db --timeout=60s'
step "undo leaves that, says why, and restores a run as finished" skipped
step "named objects are written" eval 'undo --since "$before" --yes job/late endpoints/db && k get job/late &&
    is endpoints/db .metadata.annotations.leader db-0'
step "a Secret that was created and deleted since is listed" eval 'k create secret generic brief --from-literal a=b &&
    k delete secret brief && says "restore +secret/brief" undo --since "$before" --dry-run'
step "the printed command brings it back" eval 'follow "trireme undo.*secret/brief.*" --yes && is secret/brief .data.a Yg=='
step "a time before the namespace lists later ones" eval 'k delete secret brief && refused "its creation (20" undo --since "$early" --yes &&
    grep "with: .*secret/brief" "$work/refused"'

before=$(now)
step "the set is deleted with its claims while a pod is slow to stop" delete_set
step "the node's disk has run short" on h1 rm -r /var/lib/kubelet/local-volumes/.deleted
step "undo saves the one volume, and says that the other is deleted" eval 'says "data-db-1 +WITHOUT ITS DATA" undo --since "$before" --yes &&
    on h1 rm "$folder/slow" && until_true 40 is statefulset/db .status.readyReplicas 2 && has_data'
step "a retained volume without its directory is not started empty" eval 'k delete statefulset db --cascade=foreground &&
    until_true 20 is "pv/$volume" .status.phase Released && on h1 mv "$folder" /var/tmp/moved &&
    says "DIRECTORY IS MISSING on h1" undo --since "$before" --yes && until_true 30 eval "k get events | grep \"$volume is missing\"" &&
    on h1 mv /var/tmp/moved "$folder" && has_data'

namespace=releases
step "a namespace with 200 MB of objects" releases
before=$(now)
step "history lists them in little memory" eval 'small history --at "$before" configmaps --output json &&
    gives 200 on h1 grep -c "\"name\": \"release-" /run/printed'
step "undo compares them in little memory" eval 'small undo --since "$before" --yes && on h1 grep "nothing to undo" /run/printed'
step "and brings them back" eval 'k delete configmap release-{1..200} --wait=false && small undo --since "$before" --yes && on h1 grep "200 objects are back" /run/printed &&
    field configmap/release-200 .binaryData.release | base64 --decode | on h1 cmp - /run/release'
