# Pods that the kubelet rejects or evicts for their own limits, and static pods. Node pressure and preemption would
# disturb the other cases, so the kubelet's own tests have Kubernetes' answers for those.
other-node:
  spec: {nodeSelector: {disk: none}}
  steps: [wait: Failed NodeAffinity, logs: ""]

other-system:
  spec: {os: {name: windows}}
  steps: [wait: Failed PodOSNotSupported]

other-system-label:
  metadata: {labels: {kubernetes.io/os: windows}}
  steps: [wait: Failed PodOSSelectorNodeLabelDoesNotMatch]

no-huge-pages:
  spec: {containers: [resources: {limits: {cpu: 1m, hugepages-2Mi: 2Mi}}]}
  steps: [wait: Failed OutOfhugepages-2Mi]

critical-without-victims:
  spec: {priorityClassName: system-node-critical, containers: [resources: {limits: {cpu: 1m, hugepages-2Mi: 2Mi}}]}
  steps: [wait: Failed UnexpectedAdmissionError]

# These containers ignore SIGTERM. In Kubernetes, an evicted pod may succeed if they exit with 0.
over-container-limit:
  spec:
    containers:
      - {script: dd if=/dev/zero of=/file bs=1M count=4; exec sleep 3600, resources: {limits: {ephemeral-storage: 3M}}}
      - {name: other, script: exec sleep 3600, resources: {limits: {ephemeral-storage: 50Mi}}}
  steps: [wait: Failed Evicted !PodReadyToStartContainers]

over-volume-limit:
  spec:
    containers:
      - {script: dd if=/dev/zero of=/v/file bs=1M count=4; exec sleep 3600, volumeMounts: [{name: v, mountPath: /v}]}
    volumes: [{name: v, emptyDir: {sizeLimit: "3000000"}}]
  steps: [wait: Failed Evicted !PodReadyToStartContainers]

within-limits:
  spec:
    initContainers: [{name: unpack, script: dd if=/dev/zero of=/file bs=1M count=2; exit}]
    containers:
      - script: dd if=/dev/zero of=/file bs=1M count=2; dd if=/dev/zero of=/v/file bs=1M count=2
        resources: {limits: {ephemeral-storage: 3Mi}}
        volumeMounts: [{name: v, mountPath: /v}]
    volumes: [{name: v, emptyDir: {medium: Memory}}]
  steps: [wait: Ready, sleep: 35, exec: "true"]

static:
  spec: {nodeSelector: {disk: none}}  # The pod of the case is not needed.
  steps:
    - wait: Failed
    - host: |
        cat >pod.yaml <<END
        apiVersion: v1
        kind: Pod
        metadata: {name: agent, namespace: <namespace>}
        spec:
          terminationGracePeriodSeconds: 1
          containers: [{name: main, image: "demo.local/web:1", command: [sleep, "600"], unknown: field}]
        END
        mkdir -p <host>/manifests
        cp pod.yaml <host>/manifests/<namespace>.yaml
    - kubectl: [wait, --for=create, pod/agent-w1, --timeout=50s]
    - kubectl: [wait, --for=condition=Ready, pod/agent-w1, --timeout=50s]
    - kubectl: [get, pod/agent-w1, "--output=jsonpath={.spec} {.metadata.ownerReferences[*]['kind', 'name', 'controller']}"]
    - kubectl: [exec, agent-w1, --, touch, /mark]
    - host: (printf '\357\273\277# A comment\n'; sed 's/$/\r/' pod.yaml) >new.yaml; mv new.yaml <host>/manifests/<namespace>.yaml
    - sleep: 5
    - kubectl: [exec, agent-w1, --, ls, /mark]
    - host: rm <host>/manifests/<namespace>.yaml
    # kubectl prints the pod only if it still finds it.
    - kubectl: [wait, --for=delete, pod/agent-w1, --timeout=50s, "--output=jsonpath={.none}"]
