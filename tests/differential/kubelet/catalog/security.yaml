# Users, capabilities, profiles, namespaces and runtime classes.
users:
  spec:
    securityContext:
      runAsUser: 1000
      runAsGroup: 2000
      runAsNonRoot: true
      fsGroup: 3000
      fsGroupChangePolicy: OnRootMismatch
      supplementalGroups: [5000, 4000]
      supplementalGroupsPolicy: Merge
      seccompProfile: {type: RuntimeDefault}
      seLinuxChangePolicy: Recursive
      seLinuxOptions: {user: system_u, role: system_r, type: container_t, level: 's0:c1,c2'}
      appArmorProfile: {type: Unconfined}
      sysctls: [{name: kernel.shm_rmid_forced, value: '1'}, {name: net/ipv4/tcp_syncookies, value: '0'}]
      windowsOptions: {runAsUserName: user, gmsaCredentialSpecName: name, gmsaCredentialSpec: spec, hostProcess: false}
    containers:
      - name: main
      - name: own
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          runAsNonRoot: false
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          procMount: Default
          capabilities: {add: [NET_ADMIN], drop: [ALL]}
          seccompProfile: {type: Unconfined}
          seLinuxOptions: {level: 's0:c3'}
          appArmorProfile: {type: Unconfined}
          windowsOptions: {runAsUserName: other}

group-without-user:
  spec: {containers: [securityContext: {runAsGroup: 2000}]}

privileged:
  spec: {containers: [{securityContext: {privileged: true}}, {name: other}]}

not-root:
  spec:
    securityContext: {runAsNonRoot: true}
    containers: [{name: image}, {name: zero, securityContext: {runAsUser: 0}}]
  steps: [nudge: image=CreateContainerConfigError zero=CreateContainerConfigError]

missing-seccomp-profile:
  spec: {containers: [securityContext: {seccompProfile: {type: Localhost, localhostProfile: missing.json}}]}
  steps: [nudge: main=CreateContainerError]

apparmor:
  spec: {containers: [securityContext: {appArmorProfile: {type: Localhost, localhostProfile: missing}}]}
  steps: [wait: Failed]

forbidden-sysctl:
  spec:
    nodeName: null
    nodeSelector: {kubernetes.io/hostname: w1}
    securityContext: {sysctls: [{name: kernel.msgmax, value: '10000'}]}
  steps: [wait: Failed]

bad-sysctl:
  spec: {securityContext: {sysctls: [{name: net.ipv4.tcp_syncookies, value: nonsense}]}}
  steps: [wait: event=FailedCreatePodSandBox main=ContainerCreating]

strict-groups:
  spec: {securityContext: {supplementalGroupsPolicy: Strict}}
  steps: [wait: Failed]

own-users:
  spec: {hostUsers: false, containers: [securityContext: {procMount: Unmasked}]}
  steps: [wait: event=FailedCreatePodSandBox main=ContainerCreating]

host-namespaces:
  spec: {hostPID: true, hostIPC: true, hostUsers: true}

runtime-class:
  objects:
    - apiVersion: node.k8s.io/v1
      kind: RuntimeClass
      metadata: {name: <namespace>}
      handler: runc
      overhead: {podFixed: &overhead {cpu: 10m, memory: 10Mi}}
  before: [sleep: 2]
  spec:
    runtimeClassName: <namespace>
    overhead: *overhead
    containers: [resources: {requests: {cpu: 20m}, limits: {cpu: 500m, memory: 50Mi}}]

unknown-handler:
  objects: [{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: <namespace>-unknown}, handler: missing}]
  before: [sleep: 2]
  spec: {runtimeClassName: <namespace>-unknown}
  steps: [wait: event=FailedCreatePodSandBox main=ContainerCreating]
