# Sourced, not run. Hosts that can hold images, and claims with PostgreSQL or a shell on them. $options turn their backups on.

. tests/hosts.d/s3.sh

export loop_devices=1
observer=h1
with_packages postgresql-15
programs=/usr/lib/postgresql/15/bin
options=("${bucket[@]}" --backup-volumes-password-file /root/password --backup-volumes-interval 0)

prepare_host() {
    on "$1" systemctl disable --now postgresql && credentials "$1" "$secret" &&
        on "$1" install --mode 600 /dev/stdin /root/password <<<$'\xef\xbb\xbfcorrect horse\r' && synced "$1"
}

claim() { # claim NAME SIZE [SPEC]
    apply <<<"{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: $2}}, ${3:-}}}"
}

database() { # database CLAIM [POD'S SPEC]: runs the host's PostgreSQL on it, as a StatefulSet of that name
    apply <<END
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {selector: {matchLabels: {app: $1}}, template: {
  metadata: {labels: {app: $1}},
  spec: {terminationGracePeriodSeconds: 1,
    containers: [{name: db, image: 'trireme.local/pause:1',
      volumeMounts: [{name: host, mountPath: /host}, {name: data, mountPath: /host/mnt}],
      command: [chroot, /host, /usr/bin/setpriv, --reuid=postgres, --regid=postgres, --clear-groups, /bin/sh, -ec, '
        [ -e /mnt/db ] || $programs/initdb --no-sync --data-checksums --wal-segsize=1 /mnt/db; rm -f /mnt/db/postmaster.pid;
        echo "host all all all trust" >>/mnt/db/pg_hba.conf;
        exec $programs/postgres -D /mnt/db -k /mnt -i -c dynamic_shared_memory_type=mmap -c shared_buffers=16MB -c max_wal_size=32MB']}],
    volumes: [{name: host, hostPath: {path: /}}, {name: data, persistentVolumeClaim: {claimName: $1}}], ${2:-}}}}}
END
}

inside() { k exec "$1-0" -- chroot /host /usr/bin/env PGHOST=/mnt PGUSER=postgres "${@:2}"; } # inside CLAIM COMMAND…
sql() { inside "$1" $programs/psql --no-align --tuples-only --command "$2"; }
node_of() { k get pod "$1-0" --output 'jsonpath={.spec.nodeName}'; }
volume_of() { k get pvc "$1" --output 'jsonpath={.spec.volumeName}'; }
says() { k describe "$1" "$2" | grep -F "$3"; } # says KIND NAME TEXT
drop() { k delete statefulset "$1" && k delete pvc "$1"; }
doctor_says() { { on $observer trireme doctor 2>&1 || true; } | grep -F "$1"; }
volume() { on $observer trireme volume "$@"; }
folder_of() { k get pv "$(volume_of "$1")" --output 'jsonpath={.spec.local.path}'; }
last_backup() { k get pv "$(volume_of "${1:-db}")" --output 'jsonpath={.metadata.annotations.trireme\.io/last-backup}'; }
start_bucket() { s3 && shell "s3.bucket.create -name backups"; }
uid_of() { k get pod "$1-0" --output 'jsonpath={.metadata.uid}'; }
is_ready() { until_true 120 k wait --for condition=Ready "node/$1" --timeout 1s; }
protection() { k get pvc "$1" --output 'jsonpath={range .status.conditions[?(@.type=="trireme.io/Protected")]}{.status} {.message}{end}'; }
events() { k get events --field-selector "involvedObject.name=$1,reason=$2" --output 'jsonpath={range .items[*]}{.message}{"\n"}{end}'; } # events OBJECT REASON
is_unprotected() { until_true 60 prints "^False .*$2" protection "$1"; } # is_unprotected CLAIM REASON

promise_of() { k --namespace kube-node-lease get lease "$1" --output 'jsonpath={.metadata.annotations}'; } # promise_of HOST

start_fencing() { # start_fencing HOST
    set_key "$1" kubelet-arg '[--self-fence-after=20s]' && on "$1" trireme config apply && until_true 60 prints self-fence promise_of "$1"
}

stop_fencing() { set_key "$1" kubelet-arg '[]' && on "$1" trireme config apply && until_true 60 prints_no self-fence promise_of "$1"; }

plain_class() {
    apply <<<'{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: plain}, provisioner: trireme.io/local,
        volumeBindingMode: WaitForFirstConsumer, parameters: {type: directory}}'
}

workload() { # workload HOST CLAIM…: a StatefulSet, named as its first claim, that prefers the host and has each claim at /CLAIM
    local name mounts="" volumes=""
    for name in "${@:2}"; do
        mounts+="{name: $name, mountPath: /$name}," volumes+="{name: $name, persistentVolumeClaim: {claimName: $name}},"
    done
    apply <<END && until_true 90 run_in "$2" true && [ "$(node_of "$2")" = "$1" ]
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $2}, spec: {selector: {matchLabels: {app: $2}}, template: {
  metadata: {labels: {app: $2}}, spec: {terminationGracePeriodSeconds: 1, volumes: [$volumes],
    affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [
      {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$1]}]}}]}},
    containers: [{name: main, image: 'trireme.local/pause:1', command: [sleep, '9999'], volumeMounts: [$mounts]}]}}}}
END
}

run_in() { k exec "$1-0" -- sh -ec "$2"; } # run_in WORKLOAD SCRIPT
store() { run_in "$1" "echo $2 >/${3:-$1}/file; sync /${3:-$1}/file"; } # store WORKLOAD TEXT [CLAIM]
holds() { until_true 120 run_in "$1" "grep -x $2 /${3:-$1}/file"; } # holds WORKLOAD TEXT [CLAIM]

snapshot() { # snapshot NAME CLAIM
    apply <<<"{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: $1},
        spec: {source: {persistentVolumeClaimName: $2}}}"
}

restic() { # as an operator runs it, without Trireme
    on $observer AWS_ACCESS_KEY_ID=backup AWS_SECRET_ACCESS_KEY="$secret" RESTIC_PASSWORD='correct horse' restic --cacert /shared/ca.crt \
        --repo "s3:https://$gateway:8334/backups/site-1/volumes/$(on $observer ls /var/backups/trireme)" "$@"
}
