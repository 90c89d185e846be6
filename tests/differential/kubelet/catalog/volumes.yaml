# Volumes whose files come from the API, emptyDir and hostPath volumes, and the fields of a mount.
.layout: &layout
  read: |
    cd <host>/kubelet/pods/<uid>
    find . -maxdepth 3 -regextype egrep -regex '\.(/(volume|containers|etc-hosts).*)?' -printf '%p %M %U:%G\n' | sort
    findmnt -N $(cut -d' ' -f1 <host>/kubelet.pid) -rno TARGET,FSTYPE,VFS-OPTIONS | grep -F <uid>/volume | sort
.map: &map {kind: ConfigMap, metadata: {name: map}, data: {a: '1', .b: '2', empty: ''}, binaryData: {bytes: /wA=}}
.secret: &secret {kind: Secret, metadata: {name: secret}, stringData: {a: one, c: two}}
.name: &name {path: name, fieldRef: {apiVersion: v1, fieldPath: metadata.name}}
.labels: &labels {name: labels, downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}}
.items: &items [{key: a, path: plain}, {key: a, path: deep/er/own, mode: 0701}, {key: a, path: ./x//none, mode: 0}]
.kinds: &kinds
  automountServiceAccountToken: true
  volumes:
    - {name: map, configMap: {name: map}}
    - {name: map-items, configMap: {name: map, defaultMode: 0400, items: *items}}
    - {name: secret, secret: {secretName: secret}}
    - {name: secret-items, secret: {secretName: secret, defaultMode: 0500, items: *items}}
    - {name: downward, downwardAPI: {defaultMode: 0600, items: [*name, {<<: *name, path: in/own, mode: 04}]}}
    - name: projected
      projected:
        defaultMode: 0404
        sources:
          - configMap: {name: map, items: *items}
          - secret: {name: secret, items: [{key: c, path: deep/secret, mode: 0444}, {key: c, path: secret}]}
          - downwardAPI: {items: [*name, {<<: *name, path: own-name, mode: 0640}]}
          - serviceAccountToken: {path: deep/token, audience: vault, expirationSeconds: 600}
    - {name: disk, emptyDir: {}}
    - {name: memory, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
  containers:
    - volumeMounts:
        - {name: map, mountPath: /map}
        - {name: map-items, mountPath: /map-items}
        - {name: secret, mountPath: /secret, readOnly: false}
        - {name: secret-items, mountPath: /secret-items}
        - {name: downward, mountPath: /downward}
        - {name: projected, mountPath: /projected}
        - {name: disk, mountPath: /disk}
        - {name: memory, mountPath: /memory}
.look: &look [{wait: Ready}, {inspect: []}, *layout]
.refresh: &refresh {patch: {metadata: {labels: {refresh: now}}}}
.v: &v [{volumeMounts: [{name: v, mountPath: /v}]}]
.failed-mount: &failed-mount [{wait: main=ContainerCreating event=FailedMount}]
.bad-mount: &bad-mount [{nudge: main=CreateContainerConfigError}]
.scratch: &scratch [{name: v, hostPath: {path: <scratch>}}]

files: {objects: [*map, *secret], spec: *kinds, steps: *look}
files-of-a-user:
  objects: [*map, *secret]
  spec: {<<: *kinds, securityContext: {runAsUser: 1000, runAsGroup: 3000}}
files-of-a-group:
  objects: [*map, *secret]
  spec: {<<: *kinds, securityContext: {fsGroup: 2000, fsGroupChangePolicy: OnRootMismatch}}
  steps: *look
files-of-both:
  objects: [*map, *secret]
  spec: {<<: *kinds, securityContext: {runAsUser: 1000, fsGroup: 0}}

token-of-containers:
  spec:
    automountServiceAccountToken: true
    securityContext: {runAsUser: 5}
    initContainers: [{name: init, command: ['true'], securityContext: {runAsUser: 7}}]
    containers: [{securityContext: {runAsUser: 7}}]
token-of-root:
  spec: {automountServiceAccountToken: true, containers: [{securityContext: {runAsUser: 0}}]}
token-of-two-users:
  spec:
    automountServiceAccountToken: true
    securityContext: {runAsUser: 5}
    initContainers: [{name: init, command: ['true'], securityContext: {runAsUser: 7}}]
token-of-one-container:
  spec: {automountServiceAccountToken: true, containers: [{securityContext: {runAsUser: 7}}, {name: other}]}
token-of-an-init-container:
  spec:
    automountServiceAccountToken: true
    initContainers: [{name: init, command: ['true'], securityContext: {runAsUser: 7}}]
token-and-debugger:
  spec:
    securityContext: {runAsUser: 7}
    volumes:
      - name: v
        projected:
          sources:
            - serviceAccountToken: {path: token}
            - downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}]}
    containers: *v
  steps:
    - wait: Ready
    - debug: {name: debug, securityContext: {runAsUser: 8}, volumeMounts: [{name: v, mountPath: /v}]}
    - wait: debug=running
    - *refresh
    - exec: timeout 40 sh -c 'until grep -q now /v/labels; do sleep 0.2; done'
    - inspect: []

updates:
  objects: [*map, *secret]
  spec:
    securityContext: {fsGroup: 2000, runAsUser: 1000}
    volumes:
      - {name: map, configMap: {name: map}}
      - {name: secret, secret: {secretName: secret, optional: true}}
      - {name: late, configMap: {name: late, optional: true, items: [{key: a, path: in/a}, {key: b, path: b}]}}
      - *labels
      - {name: all, projected: {sources: [{configMap: {name: map}}, {secret: {name: secret, optional: true}}]}}
    containers:
      - volumeMounts:
          - {name: map, mountPath: /map}
          - {name: map, mountPath: /part, subPath: a}
          - {name: secret, mountPath: /secret}
          - {name: late, mountPath: /late}
          - {name: labels, mountPath: /labels}
          - {name: all, mountPath: /all}
  steps:
    - wait: Ready
    - inspect: []
    - apply: {kind: ConfigMap, metadata: {name: map}, data: {a: changed, .b: null, new: '3'}}
    - apply: {kind: ConfigMap, metadata: {name: late}, data: {a: here}}
    - remove: *secret
    - sleep: 2
    - *refresh
    - exec: timeout 40 sh -c 'until [ -e /map/new -a -e /late/in -a ! -e /secret/c -a ! -e /all/c ]; do sleep 0.2; done'
    - inspect: []
    - exit: {main: 1}
    - wait: main.restarts=1 Ready
    - inspect: []
deleted-source:
  objects: [*map]
  spec: {volumes: [{name: v, configMap: {name: map}}], containers: *v}
  steps:
    - wait: Ready
    - remove: *map
    - sleep: 2
    - *refresh
    - wait: event=FailedMount
    - inspect: []

immutable-source:
  objects: [{<<: *map, immutable: true}]
  spec:
    volumes:
      - {name: v, configMap: {name: map}}
      - *labels
    containers: [{volumeMounts: [{name: v, mountPath: /v}, {name: labels, mountPath: /labels}]}]
  steps:
    - wait: Ready
    - sleep: 2
    - remove: *map
    - apply: {kind: ConfigMap, metadata: {name: map}, data: {a: changed}}
    - *refresh
    - exec: timeout 40 sh -c 'until grep -q now /labels/labels; do sleep 0.2; done'; sleep 1
    - inspect: []

downward-fields:
  metadata:
    labels: {app: web, example.com/b: ''}
    annotations: {note: "two\nlines \"ü\"\t\\ \a\x7f\e\u00a0\u200b\u0301 '\U0001F600"}
  spec:
    volumes:
      - name: v
        downwardAPI:
          items:
            - {path: namespace, fieldRef: {fieldPath: metadata.namespace}}
            - {path: uid, fieldRef: {fieldPath: metadata.uid}}
            - {path: labels, fieldRef: {fieldPath: metadata.labels}}
            - {path: annotations, fieldRef: {fieldPath: metadata.annotations}}
            - {path: note, fieldRef: {fieldPath: "metadata.annotations['note']"}}
            - {path: absent, fieldRef: {fieldPath: "metadata.labels['absent']"}}
            - {path: cpu, resourceFieldRef: {containerName: main, resource: limits.cpu}}
            - {path: millis, resourceFieldRef: {containerName: main, resource: requests.cpu, divisor: 1m}}
            - {path: memory, resourceFieldRef: {containerName: main, resource: limits.memory, divisor: 1Mi}}
            - {path: storage, resourceFieldRef: {containerName: main, resource: requests.ephemeral-storage}}
            - {path: init, resourceFieldRef: {containerName: init, resource: requests.memory}}
    initContainers: [{name: init, command: ['true'], resources: {requests: {memory: 10M}}}]
    containers:
      - resources: {requests: {cpu: 15m, memory: 20M}, limits: {cpu: 1250m, memory: 50M}}
        volumeMounts: [{name: v, mountPath: /v}]
downward-unknown-container:
  spec:
    volumes: [{name: v, downwardAPI: {items: [{path: a, resourceFieldRef: {containerName: x, resource: limits.cpu}}]}}]
    containers: *v
  steps: *failed-mount

optional-sources:
  objects: [*map, *secret]
  spec:
    volumes:
      - {name: a, configMap: {name: missing, optional: true}}
      - {name: b, secret: {secretName: secret, optional: true, items: [{key: none, path: in/none}, {key: a, path: a}]}}
      - {name: c, projected: {sources: [{configMap: {name: missing, optional: true, items: *items}}]}}
      - {name: d, projected: {}}
      - {name: e, downwardAPI: {}}
      - {name: f}
    containers:
      - volumeMounts:
          - {name: a, mountPath: /a}
          - {name: b, mountPath: /b}
          - {name: c, mountPath: /c}
          - {name: d, mountPath: /d}
          - {name: e, mountPath: /e}
          - {name: f, mountPath: /f}
unused-volumes:
  spec:
    volumes:
      - {name: map, configMap: {name: missing}}
      - {name: path, hostPath: {path: <scratch>/made, type: DirectoryOrCreate}}
      - {name: disk, emptyDir: {}}
      - {name: share, nfs: {server: 127.0.0.1, path: /none, readOnly: true}}
  steps:
    - wait: Ready
    - read: ls
    - *layout
    - debug: {name: debug, volumeMounts: [{name: disk, mountPath: /disk}]}
    - wait: debug=running
    - inspect: []
missing-map:
  spec: {volumes: [{name: v, configMap: {name: map}}], containers: *v}
  steps: [{wait: main=ContainerCreating event=FailedMount}, {apply: *map}, {wait: Ready}, {inspect: []}]
missing-secret:
  spec: {volumes: [{name: v, secret: {secretName: missing}}], containers: *v}
  steps: *failed-mount
missing-map-key:
  objects: [*map]
  spec: {volumes: [{name: v, configMap: {name: map, items: [{key: none, path: a}]}}], containers: *v}
  steps: *failed-mount
missing-secret-key:
  objects: [*secret]
  spec: {volumes: [{name: v, secret: {secretName: secret, items: [{key: none, path: a}]}}], containers: *v}
  steps: *failed-mount
missing-projections:
  objects: [*secret]
  spec:
    volumes:
      - name: v
        projected: {sources: [{configMap: {name: missing}}, {secret: {name: secret, items: [{key: none, path: a}]}}]}
    containers: *v
  steps: *failed-mount
unknown-medium:
  spec: {volumes: [{name: v, emptyDir: {medium: Tape}}], containers: *v}
  steps: *failed-mount

memory-sizes:
  spec:
    volumes: [{name: a, emptyDir: {medium: Memory}}, {name: b, emptyDir: {medium: Memory, sizeLimit: 1Gi}}]
    containers:
      - resources: {limits: {memory: 64Mi}}
        volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /dev/shm}]
changed-empty-dir:
  spec:
    securityContext: {fsGroup: 2000}
    volumes: [{name: v, emptyDir: {}}]
    initContainers:
      - name: init
        command: [sh, -c, 'echo x >/v/key; chmod 600 /v/key; chown 5:5 /v /v/key; chmod 700 /v']
        volumeMounts: [{name: v, mountPath: /v}]
    containers: *v
  steps: [{wait: Ready}, *refresh, {exit: {main: 1}}, {wait: main.restarts=1 Ready}, {inspect: []}]
finished-pod:
  objects: [*map, *secret]
  spec: {<<: *kinds, restartPolicy: Never}
  steps:
    - wait: Ready
    - exit: {main: 0}
    - wait: Succeeded
    - host: timeout 40 sh -c 'while ls -d <host>/kubelet/pods/<uid>/volumes/*/*; do sleep 0.2; done' >/dev/null 2>&1

host-paths:
  before:
    - host: mkdir -m 700 dir; echo x >file; chmod 600 file; ln -s dir link; mknod char c 1 3; mknod block b 0 0
    - host: python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
  spec:
    securityContext: {fsGroup: 2000}
    volumes:
      - {name: a, hostPath: {path: <scratch>/dir/, type: Directory}}
      - {name: b, hostPath: {path: <scratch>/link, type: DirectoryOrCreate}}
      - {name: c, hostPath: {path: <scratch>/new/dir, type: DirectoryOrCreate}}
      - {name: d, hostPath: {path: <scratch>/file, type: File}}
      - {name: e, hostPath: {path: <scratch>/new-file, type: FileOrCreate}}
      - {name: f, hostPath: {path: <scratch>/socket, type: Socket}}
      - {name: g, hostPath: {path: <scratch>/char, type: CharDevice}}
      - {name: h, hostPath: {path: <scratch>/block, type: BlockDevice}}
      - {name: i, hostPath: {path: <scratch>/untyped/dir}}
    containers:
      - volumeMounts:
          - {name: a, mountPath: /a}
          - {name: b, mountPath: /b}
          - {name: c, mountPath: /c}
          - {name: d, mountPath: /d}
          - {name: e, mountPath: /e}
          - {name: f, mountPath: /f}
          - {name: g, mountPath: /g}
          - {name: h, mountPath: /h}
          - {name: i, mountPath: /i}
  steps: [{wait: Ready}, {inspect: []}, {read: "find . -printf '%p %M %U:%G\\n' | sort"}, *layout]
host-path-missing:
  spec: {volumes: [{name: v, hostPath: {path: <scratch>/none, type: Directory}}], containers: *v}
  steps: *failed-mount
host-path-no-directory:
  before: [{host: touch file}]
  spec: {volumes: [{name: v, hostPath: {path: <scratch>/file, type: DirectoryOrCreate}}], containers: *v}
  steps: *failed-mount
host-path-no-parent:
  spec: {volumes: [{name: v, hostPath: {path: <scratch>/none/file, type: FileOrCreate}}], containers: *v}
  steps: *failed-mount
host-path-no-socket:
  spec: {volumes: [{name: v, hostPath: {path: <scratch>, type: Socket}}], containers: *v}
  steps: *failed-mount
host-path-pipe:
  before: [{host: mkfifo pipe}]
  spec: {volumes: [{name: v, hostPath: {path: <scratch>/pipe, type: File}}], containers: *v}
  steps: *failed-mount
kubelet-folders:
  steps:
    - wait: Ready
    - read: cd <host>/kubelet; stat -c '%n %A' pods plugins plugins_registry pod-resources

mount-paths:
  objects: [*map]
  spec:
    volumes: [{name: disk, emptyDir: {}}, {name: map, configMap: {name: map}}]
    containers:
      - volumeMounts:
          - {name: map, mountPath: /outer/inner}
          - {name: disk, mountPath: /outer/}
          - {name: disk, mountPath: relative/path, readOnly: true}
          - {name: map, mountPath: /etc/hosts, subPath: a}
nested-mounts:
  objects: [*map]
  spec:
    securityContext: {fsGroup: 2000}
    volumes: [{name: disk, emptyDir: {}}, {name: map, configMap: {name: map}}, {name: all, projected: {}}]
    containers:
      - volumeMounts:
          - {name: map, mountPath: /map}
          - {name: disk, mountPath: /map/in/ner}
          - {name: disk, mountPath: /map/in/ner/most, subPath: part}
          - {name: all, mountPath: /all/}
          - {name: map, mountPath: /all/map}
propagation:
  before: [{host: mkdir inner later; mount -t tmpfs -o size=1m none inner}]
  spec:
    volumes: *scratch
    containers:
      - securityContext: {privileged: true}
        volumeMounts:
          - {name: v, mountPath: /none, mountPropagation: None}
          - {name: v, mountPath: /from-host, mountPropagation: HostToContainer}
          - {name: v, mountPath: /both, mountPropagation: Bidirectional}
          - {name: v, mountPath: /read-only, readOnly: true, recursiveReadOnly: Disabled}
          - {name: v, mountPath: /if-possible, readOnly: true, recursiveReadOnly: IfPossible}
  steps: [{wait: Ready}, {host: mount -t tmpfs -o size=1m none later}, {inspect: []}]
recursive-read-only:
  spec:
    volumes: *scratch
    containers: [{volumeMounts: [{name: v, mountPath: /v, readOnly: true, recursiveReadOnly: Enabled}]}]
  steps: [{nudge: main=CreateContainerConfigError}]

sub-paths:
  objects: [*map, *secret]
  before: [{host: chmod 3751 .; mkdir -m 700 dir; echo x >dir/file; ln -s dir near; ln -s $PWD/dir absolute}]
  spec:
    securityContext: {fsGroup: 2000, runAsUser: 1000}
    volumes:
      - {name: host, hostPath: {path: <scratch>}}
      - {name: disk, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
      - {name: map, configMap: {name: map, items: *items}}
      - {name: secret, secret: {secretName: secret, defaultMode: 0400}}
    containers:
      - env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        volumeMounts:
          - {name: host, mountPath: /host}
          - {name: host, mountPath: /made, subPath: new/dir/}
          - {name: host, mountPath: /file, subPath: dir/file, readOnly: true}
          - {name: host, mountPath: /near, subPath: near/made}
          - {name: host, mountPath: /absolute, subPath: absolute/file}
          - {name: disk, mountPath: /disk, subPath: .}
          - {name: disk, mountPath: /expanded, subPathExpr: logs/$(POD)/$$(POD)}
          - {name: memory, mountPath: /memory, subPath: a/b}
          - {name: map, mountPath: /map, subPath: deep}
          - {name: map, mountPath: /no-key, subPath: absent}
          - {name: secret, mountPath: /secret, subPath: a}
  steps: [{wait: Ready}, {inspect: []}, *layout, *refresh, {sleep: 2}, {inspect: []}]
sub-path-undefined:
  spec:
    volumes: *scratch
    containers: [{volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(B)/$(A)/$(B)}]}]
  steps: *bad-mount
sub-path-empty:
  spec:
    volumes: *scratch
    containers: [{env: [{name: A}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: a/$(A)}]}]
  steps: *bad-mount
sub-path-absolute:
  spec:
    volumes: *scratch
    containers: [{env: [{name: A, value: /a}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(A)}]}]
  steps: *bad-mount
sub-path-parent:
  spec:
    volumes: *scratch
    containers: [{env: [{name: A, value: a/../b}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(A)}]}]
  steps: *bad-mount
.linked: &linked
  volumes: [{name: v, hostPath: {path: <scratch>/volume}}]
  containers: [{volumeMounts: [{name: v, mountPath: /v, subPath: link}]}]
sub-path-outside: {before: [{host: mkdir volume out; ln -s ../out volume/link}], spec: *linked, steps: *bad-mount}
sub-path-dangling: {before: [{host: mkdir volume; ln -s none volume/link}], spec: *linked, steps: *bad-mount}
sub-path-no-volume: {spec: *linked, steps: *bad-mount}
sub-path-of-a-file: {before: [{host: touch volume}], spec: *linked, steps: *bad-mount}

files-of-the-kubelet:
  spec:
    securityContext: {runAsUser: 1000, fsGroup: 2000}
    containers: [{securityContext: {readOnlyRootFilesystem: true}}]
  steps: *look
