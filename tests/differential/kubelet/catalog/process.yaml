# Commands, variables, terminals and termination messages.
plain: {}

command-line:
  spec:
    os: {name: linux}
    containers:
      - name: main
        command: [sh, -c, 'trap "exit 0" TERM; sleep 3600 & wait', $(A), $$(A), $(MISSING), '$(A', $$$(A), $(), a$b]
        args: ['$(A)$(B)', '', $(KUBERNETES_SERVICE_PORT), $(HOSTNAME), $(VERSION)]
        env: [{name: A, value: a}, {name: B, value: $(A)-$(C)-$$(A)}, {name: C, value: c}, {name: A, value: $(A)2}]
        workingDir: /made/here
        imagePullPolicy: Never
      - {name: args-only, command: null, args: [ignored], stdin: true, stdinOnce: true}
      - {name: terminal, script: echo hello, stdin: true, tty: true}
  steps:
    - wait: Ready
    - inspect: [/made]
    - logs: container=terminal
    - exec: pwd; echo $B >&2; exit 3

variables:
  metadata: {labels: {app: web}, annotations: {note: "two\nlines"}}
  objects:
    - {kind: ConfigMap, metadata: {name: map}, data: {one: '1', 2nd.key: $(ONE), empty: ''}, binaryData: {binary: AQI=}}
    - {kind: Secret, metadata: {name: secret}, stringData: {one: secret, word: "ü\n"}}
    - {kind: ServiceAccount, metadata: {name: own}}
  spec:
    serviceAccount: own
    serviceAccountName: own
    containers:
      - resources: {requests: {cpu: 15m, memory: 20M}, limits: {cpu: 1250m, ephemeral-storage: 1Gi}}
        envFrom:
          - configMapRef: {name: map}
          - secretRef: {name: secret}
          - {prefix: P_, configMapRef: {name: map}}
          - configMapRef: {name: missing, optional: true}
          - secretRef: {name: missing, optional: true}
        env:
          - {name: ONE, valueFrom: {configMapKeyRef: {name: map, key: one}}}
          - {name: RAW, valueFrom: {configMapKeyRef: {name: map, key: 2nd.key}}}
          - {name: NO_KEY, valueFrom: {configMapKeyRef: {name: map, key: binary, optional: true}}}
          - {name: NO_SECRET, valueFrom: {secretKeyRef: {name: missing, key: a, optional: true}}}
          - {name: WORD, valueFrom: {secretKeyRef: {name: secret, key: word}}}
          - {name: empty, value: $(one)$(NO_KEY)}
          - {name: with space:and more, value: x}
          - {name: UNSET}
          - {name: KUBERNETES_SERVICE_HOST, value: own-$(KUBERNETES_SERVICE_HOST)}
          - {name: NAME, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
          - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          - {name: UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          - {name: LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['app']"}}}
          - {name: NO_LABEL, valueFrom: {fieldRef: {fieldPath: "metadata.labels['none']"}}}
          - {name: NOTE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['note']"}}}
          - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
          - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          - {name: HOST_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
          - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
          - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
          - {name: MILLI, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}
          - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: 1Mi}}}
          - {name: DISK, valueFrom: {resourceFieldRef: {resource: limits.ephemeral-storage, divisor: 1M}}}
          - {name: NO_DISK, valueFrom: {resourceFieldRef: {resource: requests.ephemeral-storage, containerName: other}}}
          - {name: NODE_CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu, containerName: other}}}
          - {name: PAGES, valueFrom: {resourceFieldRef: {resource: limits.hugepages-2Mi}}}
      - name: other

service-links:
  objects: &services
    - kind: Service
      metadata: {name: my-db}
      spec: {ports: [{name: dns-udp, port: 53, protocol: UDP}, {name: sql, port: 5432}]}
    - {kind: Service, metadata: {name: headless}, spec: {clusterIP: None, ports: [{port: 80}]}}
    - {kind: Service, metadata: {name: outside}, spec: {type: ExternalName, externalName: example.test}}
  before: [sleep: 2]
  spec: {enableServiceLinks: true, automountServiceAccountToken: true}

no-service-links:
  objects: *services
  spec: {enableServiceLinks: false}

missing-variables:
  objects:
    - {kind: ConfigMap, metadata: {name: map}, data: {a: b}}
    - {kind: Secret, metadata: {name: secret}, stringData: {a: b}}
  spec:
    containers:
      - {name: a, envFrom: [configMapRef: {name: missing}]}
      - {name: b, envFrom: [secretRef: {name: missing}]}
      - {name: c, env: [{name: A, valueFrom: {configMapKeyRef: {name: map, key: missing}}}]}
      - {name: d, env: [{name: A, valueFrom: {secretKeyRef: {name: secret, key: missing}}}]}
      - {name: e, env: [{name: A, valueFrom: {resourceFieldRef: {resource: limits.cpu, containerName: missing}}}]}
  steps:
    - nudge: a=CreateContainerConfigError d=CreateContainerConfigError e=CreateContainerConfigError
    - logs: container=a

late-secret:
  spec:
    containers: [env: [{name: A, valueFrom: {secretKeyRef: {name: late, key: a}}}]]
  steps:
    - nudge: main=CreateContainerConfigError
    - apply: {kind: Secret, metadata: {name: late}, stringData: {a: b}}
    - wait: Ready

missing-command:
  spec:
    restartPolicy: Never
    containers:
      - {name: file, command: [/missing]}
      - {name: fallback, command: [/missing], terminationMessagePolicy: FallbackToLogsOnError}
  steps:
    - wait: Failed !PodReadyToStartContainers
    - logs: container=file

missing-command-again:
  spec:
    volumes: [{name: programs, hostPath: {path: <scratch>}}]
    containers: [{command: [/programs/sleep, '3600'], volumeMounts: [{name: programs, mountPath: /programs}]}]
  steps:
    - nudge: main=CrashLoopBackOff main.restarts=2
    - host: ln -s /bin/busybox sleep
    - wait: Ready

messages:
  spec:
    restartPolicy: Never
    securityContext: {runAsUser: 1000}
    containers:
      - {name: path, script: echo done >/tmp/why; exit 0, terminationMessagePath: /tmp/why}
      - {name: log, script: seq 200; exit 1, terminationMessagePolicy: FallbackToLogsOnError}
      - {name: wide, script: seq -s - 1000; exit 1, terminationMessagePolicy: FallbackToLogsOnError}
      - {name: fine, script: echo unused; exit 0, terminationMessagePolicy: FallbackToLogsOnError}
  steps:
    - wait: Failed !PodReadyToStartContainers
    - inspect: []

long-message:
  spec: {restartPolicy: Never, containers: [script: seq 2000 >/dev/termination-log; exit 1]}
  steps: [wait: Failed !PodReadyToStartContainers]

long-messages:
  spec:
    restartPolicy: Never
    initContainers: [{name: init, script: seq 2000 >/dev/termination-log; exit 0}]
    containers:
      - {name: a, script: seq 2000 >/dev/termination-log; exit 1}
      - {name: b, script: 'yes € | head -n 900 >/dev/termination-log; exit 1'}
      - {name: c, script: 'printf "a\377b" >/dev/termination-log; exit 1'}
      - {name: d, script: seq 2000 >/dev/termination-log; exit 0}
  steps: [wait: Failed !PodReadyToStartContainers]

message-in-volume:
  spec:
    restartPolicy: Never
    volumes: [{name: data, emptyDir: {}}]
    containers:
      - script: echo why >/data/message; exit 2
        terminationMessagePath: /data/message
        volumeMounts: [{name: data, mountPath: /data}]
  steps: [wait: Failed !PodReadyToStartContainers]

variables-from-file:
  spec:
    volumes: [{name: data, emptyDir: {}}]
    initContainers:
      - {name: init, script: "echo \"A='1'\" >/data/env; exit 0", volumeMounts: [{name: data, mountPath: /data}]}
    containers:
      - env:
          - {name: A, valueFrom: {fileKeyRef: {volumeName: data, path: env, key: A}}}
          - {name: B, valueFrom: {fileKeyRef: {volumeName: data, path: env, key: B, optional: true}}}
