# PersistentVolumes. The port only makes the names unique, because a deleted claim stays for a moment.
.layout: &layout
  read: |
    cd <host>/kubelet/pods/<uid>
    find volume* -maxdepth 2 -printf '%p %M %U:%G %l\n' | sort
    findmnt -N $(cut -d' ' -f1 <host>/kubelet.pid) -rno TARGET,FSTYPE,VFS-OPTIONS | grep -F <uid>/volume | sort
.data: &data {read: "find data -printf '%p %M %U:%G\\n' | sort"}
.common: &common
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  storageClassName: ''
  claimRef: {namespace: <namespace>, name: claim-<port>}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
.local-spec: &local-spec {<<: *common, local: {path: <scratch>/data}}
.local: &local {kind: PersistentVolume, metadata: {name: <namespace>-<port>}, spec: *local-spec}
.request: &request
  accessModes: [ReadWriteOnce]
  storageClassName: ''
  volumeName: <namespace>-<port>
  resources: {requests: {storage: 1Mi}}
.claim: &claim {kind: PersistentVolumeClaim, metadata: {name: claim-<port>}, spec: *request}
.bound: &bound {kubectl: [wait, '--for=jsonpath={.status.phase}=Bound', pvc/claim-<port>, --timeout=50s]}
.fill: &fill
  host: |
    mkdir -m 755 data; mkdir -m 700 data/dir; cd data
    touch private program dir/file; chmod 400 private; chmod 6755 program; chown 5:5 dir/file
    ln -s private link; mkfifo -m 600 pipe
# The loop device is freed with its mount.
.disk: &disk
  host: |
    truncate -s 8M disk; mkfs.ext4 -q disk; mkdir held; mount -o loop disk held
    cp -a $(findmnt -no SOURCE held) data
.pod: &pod
  volumes: [{name: v, persistentVolumeClaim: {claimName: claim-<port>}}]
  containers: [{volumeMounts: [{name: v, mountPath: /v}, {name: v, mountPath: /part, subPath: dir}]}]
.group: &group {<<: *pod, securityContext: {fsGroup: 2000}}
.look: &look [{wait: Ready}, {inspect: []}, *layout, {delete: null}, {wait: gone}, *data]
.failed-mount: &failed-mount [{wait: main=ContainerCreating event=FailedMount}]

local: {objects: [*local, *claim], before: [*fill, *bound], spec: *pod, steps: *look}
local-group: {objects: [*local, *claim], before: [*fill, *bound], spec: *group, steps: *look}
local-root-matches:
  objects: [*local, *claim]
  before: [*fill, {host: chgrp 2000 data; chmod 2770 data}, *bound]
  spec: {<<: *pod, securityContext: {fsGroup: 2000, fsGroupChangePolicy: OnRootMismatch}}
local-root-differs:
  objects: [*local, *claim]
  before: [*fill, {host: chgrp 2000 data; chmod 770 data}, *bound]
  spec: {<<: *pod, securityContext: {fsGroup: 2000, fsGroupChangePolicy: OnRootMismatch}}
local-always:
  objects: [*local, *claim]
  before: [*fill, {host: chgrp 2000 data; chmod 2770 data}, *bound]
  spec: {<<: *pod, securityContext: {fsGroup: 2000, fsGroupChangePolicy: Always}}
  steps:
    - wait: Ready
    - inspect: []
    - exec: chmod 600 /v/private
    - exit: {main: 1}
    - wait: main.restarts=1 Ready
    - inspect: []
local-read-only:
  objects: [*local, *claim]
  before: [*fill, *bound]
  spec: {<<: *group, volumes: [{name: v, persistentVolumeClaim: {claimName: claim-<port>, readOnly: true}}]}
  steps: *look
local-link:
  objects: [*local, *claim]
  before: [*fill, {host: mv data real; ln -s real data}, *bound]
  spec: *group
local-inner-mount:
  objects: [*local, *claim]
  before: [*fill, {host: mkdir data/disk; mount -t tmpfs -o size=1m none data/disk; touch data/disk/file}, *bound]
  spec: *pod
  steps:
    - wait: Ready
    - inspect: []
    - delete: null
    - wait: gone
    - *data
local-options:
  objects: [{<<: *local, spec: {<<: *local-spec, mountOptions: [noexec, 'nosuid,noatime', discard]}}, *claim]
  before: [*fill, *bound]
  spec: *pod
  # The sandbox runs Kubernetes' kubelet in a mount namespace of its own, so its options do not reach the containers.
  steps: [{wait: Ready}, *layout]
local-annotation:
  objects:
    - {<<: *local, metadata: {name: <namespace>-<port>, annotations: {pv.beta.kubernetes.io/gid: '1234'}}}
    - *claim
  before: [*fill, *bound]
  spec: *pod
local-missing: {objects: [*local, *claim], before: [*bound], spec: *pod, steps: *failed-mount}
local-elsewhere:
  objects:
    - <<: *local
      spec:
        <<: *local-spec
        nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: none, operator: Exists}]}]}}
    - *claim
  before: [*fill, *bound]
  spec: *pod
  steps: *failed-mount
local-as-device:
  objects: [*local, *claim]
  before: [*fill, *bound]
  spec: &device {<<: *pod, containers: [{volumeDevices: [{name: v, devicePath: /dev/data}]}]}
  steps: *failed-mount
local-block:
  objects:
    - {<<: *local, spec: {<<: *local-spec, volumeMode: Block}}
    - {<<: *claim, spec: {<<: *request, volumeMode: Block}}
  before: [*disk, *bound]
  spec: *device
  steps: [{wait: Ready}, {inspect: [/dev/data]}, *layout]
local-file-system:
  objects: [{<<: *local, spec: {<<: *common, local: {path: <scratch>/data, fsType: ext4}}}, *claim]
  before: [*disk, *bound]
  spec: *group
  steps: [{wait: Ready}, {inspect: []}, *layout]

host-path-claim:
  objects: [{<<: *local, spec: {<<: *common, hostPath: {path: <scratch>/data, type: Directory}}}, *claim]
  before: [*fill, *bound]
  spec: *group
  steps: *look
host-path-options:
  objects: [{<<: *local, spec: {<<: *common, hostPath: {path: <scratch>}, mountOptions: [noexec]}}, *claim]
  before: [*bound]
  spec: *pod
  steps: *failed-mount
# The machine has no NFS client, but the event names the directory.
nfs-claim:
  objects: [{<<: *local, spec: {<<: *common, nfs: {server: 127.0.0.1, path: /none}, mountOptions: [soft]}}, *claim]
  before: [*bound]
  spec: *pod
  steps: *failed-mount
missing-claim: {spec: *pod, steps: *failed-mount}
unbound-claim: {objects: [*claim], spec: *pod, steps: *failed-mount}
missing-driver:
  spec:
    <<: *pod
    volumes:
      - name: v
        csi:
          driver: none.example.com
          fsType: ext4
          readOnly: true
          volumeAttributes: {a: b}
          nodePublishSecretRef: {name: a}
  steps: *failed-mount

generic-ephemeral:
  objects: [{<<: *local, spec: {<<: *local-spec, claimRef: {namespace: <namespace>, name: generic-ephemeral-v}}}]
  before: [*fill]
  spec:
    <<: *group
    nodeName: null
    nodeSelector: {kubernetes.io/hostname: w1}
    schedulingGates: [{name: example.com/bound}]
    volumes: [{name: v, ephemeral: {volumeClaimTemplate: {spec: *request}}}]
  steps:
    - kubectl: [wait, --for=create, pvc/generic-ephemeral-v, --timeout=50s]
    - kubectl: [wait, '--for=jsonpath={.status.phase}=Bound', pvc/generic-ephemeral-v, --timeout=50s]
    - patch: {spec: {schedulingGates: null}}
    - wait: Ready
    - inspect: []
    - *layout
