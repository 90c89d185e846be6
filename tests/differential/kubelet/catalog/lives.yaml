# Restarts, init containers, sidecars, deadlines, lost sandboxes and deletion.
crash-loop:
  spec: {containers: [script: echo run]}
  steps:
    - wait: Ready
    - exit: {main: 3}
    - wait: Ready main.restarts=1
    - inspect: []
    - logs: previous=true
    - exit: {main: 0}
    - nudge: main=CrashLoopBackOff
    - wait: Ready main.restarts=2

deleted-in-crash-loop:
  spec: {containers: [script: exit 1]}
  steps:
    - nudge: main=CrashLoopBackOff main.restarts=2
    - delete:
    - wait: gone

on-failure:
  spec: {restartPolicy: OnFailure, containers: [{name: b}, {name: a}]}
  steps:
    - wait: Ready
    - exit: {a: 0, b: 1}
    - wait: a=Completed b.ready b.restarts=1
    - exit: {b: 0}
    - wait: Succeeded !PodReadyToStartContainers

never:
  spec:
    restartPolicy: Never
    containers: [{name: a, resources: {requests: {cpu: 10m}, limits: {memory: 50Mi}}}, {name: b}]
  steps:
    - wait: Ready
    - exit: {a: 7}
    - wait: a=Error
    - exit: {b: 0}
    - wait: Failed !PodReadyToStartContainers

own-restart-policies:
  spec:
    restartPolicy: Always
    containers:
      - name: rules
        restartPolicy: Never
        restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]
      - {name: on-failure, restartPolicy: OnFailure}
  steps:
    - wait: Ready
    - exit: {rules: 42, on-failure: 1}
    - wait: Ready rules.restarts=1 on-failure.restarts=1
    - exit: {rules: 1}
    - wait: rules=Error rules.restarts=1
    - exit: {on-failure: 0}
    - wait: Failed !PodReadyToStartContainers

# With the pod's policy Never, Kubernetes' API server refuses the status of the restarted init container.
init-restart-rules:
  spec:
    restartPolicy: OnFailure
    initContainers:
      - name: init
        restartPolicy: Never
        restartPolicyRules: [{action: Restart, exitCodes: {operator: NotIn, values: [0, 1]}}]
  steps:
    - wait: init=running
    - exit: {init: 2}
    - wait: init=running init.restarts=1
    - exit: {init: 1}
    - wait: Failed !PodReadyToStartContainers

init-containers:
  spec: {initContainers: [{name: second-by-name}, {name: first-by-name}]}
  steps:
    - wait: second-by-name=running
    - inspect: []
    - exit: {second-by-name: 0}
    - wait: first-by-name=running
    - exit: {first-by-name: 1}
    - wait: first-by-name=running first-by-name.restarts=1
    - exit: {first-by-name: 1}
    - nudge: first-by-name=CrashLoopBackOff
    - wait: first-by-name=running first-by-name.restarts=2
    - exit: {first-by-name: 0}
    - wait: Ready

init-fails:
  spec: {restartPolicy: Never, initContainers: [{name: init, script: exit 5}, {name: next}]}
  steps: [wait: Failed !PodReadyToStartContainers]

deleted-in-init:
  metadata: &kept {finalizers: [example.test/keep]}
  spec: {initContainers: [{name: init}, {name: next}]}
  steps:
    - wait: init=running
    - delete:
    - &failed {wait: Failed !PodReadyToStartContainers}
    - &settle {sleep: 4}
    - *failed
    - &release {patch: {metadata: {finalizers: null}}}

deleted-in-last-init:
  metadata: *kept
  spec: {initContainers: [{name: init}]}
  steps: [wait: init=running, delete: null, *failed, *settle, *failed, *release]

deleted-before-init:
  metadata: *kept
  spec: {initContainers: [{name: init, <<: &absent {image: demo.local/missing:1, imagePullPolicy: Never}}, {name: next}]}
  steps: [nudge: init=ErrImageNeverPull, delete: null, *failed, *settle, *failed, *release]

deleted-after-init:
  metadata: *kept
  spec: {initContainers: [{name: init, script: exit 0}], containers: [*absent]}
  steps: [nudge: main=ErrImageNeverPull, delete: null, *failed, *settle, *failed, *release]

deleted-half-started:
  metadata: *kept
  spec: {containers: [{name: main}, {name: absent, <<: *absent}]}
  steps: [nudge: main=running absent=ErrImageNeverPull, delete: null, *failed, *settle, *failed, *release]

sidecars:
  spec:
    restartPolicy: Never
    initContainers:
      - name: side
        restartPolicy: Always
        startupProbe: {exec: {command: [test, -e, /dev/shm/up]}, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 300}
      - {name: init}
  steps:
    - wait: side=running event=Unhealthy
    - exec: {side: touch /dev/shm/up}
    - wait: init=running
    - exit: {init: 0}
    - wait: Ready
    - exit: {side: 0}
    - wait: Ready side.restarts=1
    - exit: {main: 0}
    - wait: Succeeded !PodReadyToStartContainers

sidecar-crashes-first:
  spec: {restartPolicy: Never, initContainers: [{name: side, restartPolicy: Always}, {name: init}]}
  steps:
    - wait: init=running
    - exit: {side: 1}
    - wait: side.started side.restarts=1
    - exit: {side: 1}
    - wait: side.started side.restarts=2
    - exit: {init: 1}
    - wait: Failed !PodReadyToStartContainers

order-of-stops:
  spec:
    terminationGracePeriodSeconds: 30
    volumes: [{name: out, hostPath: {path: <scratch>}}]
    initContainers:
      - &stopping
        name: a
        restartPolicy: Always
        command: &announce [sh, -c, 'trap "sleep 1; echo $0 >>/out/order; exit 0" TERM; sleep 3600 & wait']
        args: [a]
        volumeMounts: &out [{name: out, mountPath: /out}]
      - <<: *stopping
        name: b
        args: [b]
        lifecycle: {preStop: {exec: {command: [sh, -c, echo hook of b >>/out/order]}}}
    containers:
      - command: *announce
        args: [main]
        volumeMounts: *out
        lifecycle: {preStop: {exec: {command: [sh, -c, sleep 3; echo hook of main >>/out/order]}}}
  steps:
    - wait: Ready
    - delete:
    - wait: gone
    - read: cat order

ignores-sigterm:
  metadata: *kept
  spec: {terminationGracePeriodSeconds: 600, containers: [command: [sleep, '3600']]}
  steps:
    - wait: Ready
    - delete: 3
    - wait: Failed !PodReadyToStartContainers
    - patch: {metadata: {finalizers: null}}
    - wait: gone

forced-deletion:
  spec:
    terminationGracePeriodSeconds: 30
    volumes: [{name: out, hostPath: {path: <scratch>}}]
    containers:
      - command: [sh, -c, 'trap "echo TERM >>/out/order; exit 0" TERM; sleep 3600 & wait']
        volumeMounts: *out
        lifecycle: {preStop: {exec: {command: [sh, -c, echo hook >>/out/order]}}}
  steps:
    - wait: Ready
    - delete: 0
    - sleep: 4
    - read: cat order

one-second-of-grace:
  spec: {terminationGracePeriodSeconds: 1, containers: [lifecycle: {preStop: {exec: {command: ['false']}}}]}
  steps: [wait: Ready, delete: null, wait: gone event=FailedPreStopHook]

no-grace-period:
  spec: {terminationGracePeriodSeconds: 0, activeDeadlineSeconds: 3600}
  steps:
    - wait: Ready
    - inspect: []
    - patch: {spec: {activeDeadlineSeconds: 1}}
    - wait: Failed main=terminated !PodReadyToStartContainers

deadline-before-start:
  spec:
    activeDeadlineSeconds: 3600
    containers: [{image: demo.local/missing:1, imagePullPolicy: Never}]
  steps:
    - nudge: main=ErrImageNeverPull
    - patch: {spec: {activeDeadlineSeconds: 1}}
    - wait: Failed !PodReadyToStartContainers

out-of-memory:
  spec:
    restartPolicy: Never
    containers:
      - {command: [sh, -c, 'sleep 1; exec dd if=/dev/zero of=/dev/null bs=64M count=1'], resources: {limits: {memory: 16Mi}}}
  steps: [wait: Failed !PodReadyToStartContainers]

lost-sandbox:
  spec:
    terminationGracePeriodSeconds: 30
    initContainers: [{name: init}]
    containers: [lifecycle: {preStop: {exec: {command: [sh, -c, sleep 3; echo hook >/dev/termination-log]}}}]
  steps:
    - wait: init=running
    - exit: {init: 0}
    - wait: Ready
    - killSandbox:
    - wait: init=running init.restarts=1
    - exit: {init: 0}
    - wait: Ready main.restarts=1
    - inspect: []

lost-sandbox-never:
  spec: {restartPolicy: Never}
  steps:
    - wait: Ready
    - killSandbox:
    - wait: main=terminated !Running

lost-sandbox-on-failure:
  spec: {restartPolicy: OnFailure}
  steps:
    - wait: Ready
    - killSandbox:
    - wait: Ready main.restarts=1

readiness-gates:
  spec: {readinessGates: [{conditionType: example.test/a}, {conditionType: example.test/b}]}
  steps:
    - wait: ContainersReady
    - status: {status: {conditions: [{type: example.test/a, status: Unknown}]}}
    - nudge: example.test/a=None
    - sleep: 3
    - wait: example.test/a=None
    - status: {status: {conditions: [{type: example.test/a, status: 'True'}, {type: example.test/b, status: 'True'}]}}
    - wait: Ready

ephemeral-containers:
  objects: [{kind: ConfigMap, metadata: {name: map}, data: {a: b}}]
  spec: {volumes: [{name: data, emptyDir: {}}], initContainers: [{name: init, script: exit 0}]}
  steps:
    - wait: Ready
    - debug:
        name: debug
        targetContainerName: main
        args: [unused]
        env: [{name: A, value: a}]
        envFrom: [configMapRef: {name: map}]
        imagePullPolicy: Never
        securityContext: {capabilities: {add: [SYS_PTRACE]}}
        stdin: true
        stdinOnce: true
        tty: true
        terminationMessagePath: /tmp/why
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts: [{name: data, mountPath: /data}]
        volumeDevices: []
        workingDir: /tmp
    - wait: debug=running
    - inspect: []
    - exit: {debug: 1}
    - wait: debug=Error
    - debug: {name: broken, command: [/missing]}
    - nudge: broken=RunContainerError
    - debug: {name: absent, image: demo.local/missing:1, imagePullPolicy: Never}
    - nudge: absent=ErrImageNeverPull

privileged-debugger:
  spec: {shareProcessNamespace: true}
  steps:
    - wait: Ready
    - inspect: []
    - debug: {name: debug, targetContainerName: main, securityContext: {privileged: true}}
    - wait: debug=running
    - inspect: []
