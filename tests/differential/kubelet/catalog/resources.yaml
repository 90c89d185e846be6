# Requests, limits, priorities and in-place resizes.
guaranteed:
  spec:
    initContainers: [{name: init, script: exit 0, resources: {limits: {cpu: 200m, memory: 64Mi}}}]
    containers: [resources: {limits: {cpu: '0.1', memory: '40000001'}}]

burstable:
  spec:
    initContainers: [{name: side, restartPolicy: Always, resources: {requests: {cpu: 1m}}}]
    containers:
      - resources: {requests: {cpu: '0', memory: 200Mi, ephemeral-storage: 1Mi}, limits: {cpu: '1', memory: 1Gi}}
      - {name: tiny, resources: {requests: {cpu: 1m, memory: 100Mi}, limits: {cpu: 200m}}}

pod-level:
  spec:
    resources: {requests: {cpu: 50m, memory: 300Mi}, limits: {cpu: 500m, memory: 400Mi}}
    initContainers: [{name: init, script: exit 0, resources: {requests: {memory: 150Mi}}}]
    containers:
      - env: [{name: MEMORY, valueFrom: {resourceFieldRef: {resource: limits.memory}}}]
      - {name: own, resources: {requests: {cpu: 10m, memory: 100Mi}, limits: {cpu: 300m}}}

cluster-critical:
  spec: {priorityClassName: system-cluster-critical, priority: 2000000000, preemptionPolicy: PreemptLowerPriority}

node-critical:
  spec: {priorityClassName: system-node-critical}

resize:
  spec:
    initContainers: [{name: side, restartPolicy: Always, resources: &small {requests: {cpu: 10m, memory: 20Mi}, limits: {cpu: 200m, memory: 50Mi}}}]
    containers: [resources: *small]
  steps:
    - wait: Ready
    - resize:
        spec:
          initContainers: [{name: side, resources: {limits: {cpu: 100m}}}]
          containers: [{name: main, resources: {requests: {cpu: 20m, memory: 30Mi}, limits: {cpu: 400m, memory: 80Mi}}}]
    - wait: main.memory=80Mi side.cpu=100m !PodResizeInProgress
    - inspect: []
    - resize: {spec: {containers: [{name: main, resources: {requests: {cpu: '1000'}, limits: {cpu: '1000'}}}]}}
    - wait: PodResizePending=Infeasible
    - resize: {spec: {containers: [{name: main, resources: *small}]}}
    - wait: main.memory=50Mi !PodResizePending !PodResizeInProgress
    - inspect: []

resize-with-restart:
  spec:
    restartPolicy: OnFailure
    containers:
      - resources: *small
        resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
  steps:
    - wait: Ready
    - resize: {spec: {containers: [{name: main, resources: {limits: {memory: 60Mi}}}]}}
    - wait: Ready main.restarts=1 !PodResizeInProgress
    - inspect: []
    - resize: {spec: {containers: [{name: main, resources: {limits: {memory: 70Mi}}}]}}
    - wait: Ready main.restarts=2 !PodResizeInProgress

resize-below-usage:
  spec: {containers: [{script: dd if=/dev/zero of=/dev/shm/held bs=1M count=30, resources: *small}]}
  steps:
    - wait: Ready
    - sleep: 30  # Kubernetes measures the pod's usage only now and then.
    - resize: {spec: {containers: [{name: main, resources: {limits: {memory: 20Mi}}}]}}
    - nudge: PodResizeInProgress=Error

resize-before-start:
  spec: {initContainers: [{name: init}], containers: [resources: *small]}
  steps:
    - wait: init=running
    - resize: {spec: {containers: [{name: main, resources: {requests: {cpu: 30m}, limits: {memory: 60Mi}}}]}}
    - wait: generation=2
    - exit: {init: 0}
    - wait: Ready !PodResizeInProgress
    - inspect: []

scheduled:
  metadata: {labels: {app: scheduled, version: '1', shard: a}}
  spec:
    nodeName: null
    schedulerName: default-scheduler
    schedulingGates: [name: example.test/gate]
    nodeSelector: {kubernetes.io/hostname: w1}
    tolerations: [{key: example.test/a, operator: Equal, value: b, effect: NoExecute, tolerationSeconds: 60}]
    topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
        maxSkew: 5
        minDomains: 1
        nodeAffinityPolicy: Honor
        nodeTaintsPolicy: Ignore
        labelSelector: {matchLabels: {app: scheduled}}
        matchLabelKeys: [version]
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms: [matchFields: [{key: metadata.name, operator: In, values: [w1]}]]
        preferredDuringSchedulingIgnoredDuringExecution:
          - {weight: 1, preference: {matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}}
      podAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: scheduled}}}
        preferredDuringSchedulingIgnoredDuringExecution: &preferred
          - weight: 1
            podAffinityTerm: &term
              topologyKey: kubernetes.io/hostname
              labelSelector: {matchExpressions: [{key: app, operator: In, values: [other]}]}
              matchLabelKeys: [version]
              mismatchLabelKeys: [shard]
              namespaces: [<namespace>]
              namespaceSelector: {matchLabels: {example.test/none: ''}}
      podAntiAffinity:
        requiredDuringSchedulingIgnoredDuringExecution: [*term]
        preferredDuringSchedulingIgnoredDuringExecution: *preferred
  steps:
    - wait: PodScheduled=SchedulingGated
    - patch: {spec: {schedulingGates: null}}
    - wait: Ready
