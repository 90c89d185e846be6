# Valid objects whose numbers are replaced by extremes. NAME becomes a new name. A field that no seed of its kind has goes into the last
# seed that has its parent. Bounds, such as status.replicas, are wide, so that the fields within them can reach their extremes.

# Pods: timers and scheduling, probes, a hook, users, volumes, limits, requests with and without the scheduler, statuses, and the rest.
- &pod
  apiVersion: v1
  kind: Pod
  spec:
    <<: &on-h1 {nodeSelector: {kubernetes.io/hostname: h1}, enableServiceLinks: false}
    terminationGracePeriodSeconds: 1
    activeDeadlineSeconds: 3600
    tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 1}]
    topologySpreadConstraints:
      - {<<: &term {topologyKey: kubernetes.io/hostname, labelSelector: {}}, maxSkew: 1000, whenUnsatisfiable: ScheduleAnyway}
    containers:
      - &container {name: c, image: "trireme.local/pause:1", command: [sh, -c, "trap exit TERM; sleep 9999 & wait"]}
- <<: *pod
  spec:
    <<: *on-h1
    containers:
      - <<: *container
        ports: [{containerPort: 80}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 60, timeoutSeconds: 1, successThreshold: 1, failureThreshold: 1}
        livenessProbe: {tcpSocket: {port: 80}, terminationGracePeriodSeconds: 1}
        restartPolicy: Never
        restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [1]}}]
      - <<: *container
        name: d
        readinessProbe: {httpGet: {port: 80}}
        livenessProbe: {grpc: {port: 80}, initialDelaySeconds: 600}
- <<: *pod
  spec:
    <<: *on-h1
    terminationGracePeriodSeconds: 9223372036854775807
    containers: [{<<: *container, lifecycle: {preStop: {sleep: {seconds: 1}}}}]
- <<: *pod
  spec:
    <<: *on-h1
    securityContext: {fsGroup: 1, runAsUser: 1, runAsGroup: 1, supplementalGroups: [1]}
    containers: [{<<: *container, securityContext: {runAsUser: 1, runAsGroup: 1}}]
- <<: *pod
  spec:
    <<: *on-h1
    containers:
      - <<: *container
        volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}, {name: c, mountPath: /c}, {name: d, mountPath: /d},
          {name: e, mountPath: /e}, {name: f, mountPath: /f}]
    volumes:
      - {name: a, emptyDir: {sizeLimit: 1Mi}}
      - {name: b, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
      - {name: c, configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: a}]}}
      - {name: d, secret: {secretName: none, optional: true}}
      - {name: e, downwardAPI: {items: [{path: a, resourceFieldRef: {containerName: c, resource: limits.memory}}]}}
      - {name: f, projected: {defaultMode: 1, sources: [{serviceAccountToken: {path: a}}, {clusterTrustBundle: {name: a, path: b, optional: true}}]}}
- <<: *pod
  spec:
    <<: *on-h1
    restartPolicy: Never
    containers:
      - {<<: *container, resources: {limits: {cpu: "1", memory: 64Mi, ephemeral-storage: 1Mi}, requests: {cpu: 0, memory: 0, ephemeral-storage: 0}}}
- <<: *pod
  spec: {<<: *on-h1, restartPolicy: Never, resources: {limits: {cpu: "1", memory: 64Mi}, requests: {cpu: 0, memory: 0}}, containers: [*container]}
- <<: *pod
  spec:
    nodeName: h1
    containers: [{<<: *container, resources: {requests: &some {cpu: 10m, memory: 32Mi, ephemeral-storage: 1Mi}}}, {<<: *container, name: d, resources: {requests: *some}}]
- <<: *pod
  spec:
    nodeSelector: {extreme: node}
    tolerations: [{operator: Exists}]
    topologySpreadConstraints:
      - {<<: *term, maxSkew: 1000, minDomains: 1, whenUnsatisfiable: DoNotSchedule}
      - {<<: *term, maxSkew: 1000, whenUnsatisfiable: ScheduleAnyway}
    affinity:
      nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: extreme, operator: Exists}]}}]}
      podAntiAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, podAffinityTerm: *term}]}
    containers: [{<<: *container, resources: {requests: *some}}, {<<: *container, name: d, resources: {requests: *some}}]
- <<: *pod
  spec: {<<: *on-h1, containers: [*container]}
  status:
    phase: Running
    startTime: &time "2026-01-01T00:00:00Z"
    conditions: [&ready {type: Ready, status: "True"}]
    containerStatuses:
      - {name: c, image: i, imageID: "", ready: true, restartCount: 1, allocatedResources: *some, resources: {requests: *some, limits: *some},
        state: {running: {startedAt: *time}}, lastState: {terminated: {exitCode: 1}}}
- <<: *pod
  spec:
    <<: *on-h1
    containers: [{<<: *container, volumeMounts: [{name: a, mountPath: /a}, {name: b, mountPath: /b}]}]
    volumes:
      - {name: a, projected: {sources: [{podCertificate: {signerName: example.com/x, keyType: ED25519, credentialBundlePath: a}}]}}
      - {name: b, fc: {targetWWNs: [a], lun: 1}}
      - {name: c, iscsi: &iscsi {targetPortal: none.invalid, iqn: "iqn.2001-04.com.example:a", lun: 1}}
      - {name: d, awsElasticBlockStore: {volumeID: a}}
      - {name: e, gcePersistentDisk: {pdName: a}}

# Workloads. No scheduler takes their pods.
- apiVersion: apps/v1
  kind: ReplicaSet
  spec: &workload
    selector: &selector {matchLabels: {app: NAME}}
    template: &template
      metadata: {labels: {app: NAME}}
      spec: &unscheduled {<<: *on-h1, schedulerName: none, automountServiceAccountToken: false, containers: [{name: c, image: i}]}
  status: &counts {replicas: &max 2147483647, readyReplicas: *max}
- {apiVersion: v1, kind: ReplicationController, spec: {template: *template}, status: *counts}
- apiVersion: apps/v1
  kind: Deployment
  spec: {<<: *workload, progressDeadlineSeconds: 2147483646}
  status: {<<: *counts, conditions: [{type: Progressing, status: "True", reason: ReplicaSetUpdated}]}
- {apiVersion: apps/v1, kind: StatefulSet, spec: {<<: *workload, podManagementPolicy: Parallel, updateStrategy: {type: RollingUpdate}}, status: *counts}
- {apiVersion: apps/v1, kind: DaemonSet, spec: {<<: *workload, updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}}
- {apiVersion: apps/v1, kind: DaemonSet, spec: {<<: *workload, updateStrategy: {rollingUpdate: {maxUnavailable: 1}}}}
- apiVersion: batch/v1
  kind: Job
  spec:
    template: &once {spec: {<<: *unscheduled, restartPolicy: Never}}
    completionMode: Indexed
    completions: 100000
    parallelism: 1
    backoffLimitPerIndex: 1
    maxFailedIndexes: 1
    podFailurePolicy: {rules: [{action: Count, onExitCodes: {operator: In, values: [1]}}]}
    successPolicy: {rules: [{succeededCount: 1}]}
- apiVersion: batch/v1
  kind: Job
  spec: {template: *once, managedBy: example.com/none, ttlSecondsAfterFinished: *max}
  status:
    startTime: "0001-01-02T00:00:00Z"
    completionTime: *time
    conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True", lastTransitionTime: *time}]
- {apiVersion: batch/v1, kind: Job, spec: {template: *once, completions: 1, parallelism: 1}, status: {active: *max}}
- {apiVersion: batch/v1, kind: CronJob, spec: {schedule: "* * * * *", concurrencyPolicy: Forbid, jobTemplate: {spec: {template: *once}}}}
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  spec:
    <<: &autoscaler {scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: NAME}, maxReplicas: *max}
    behavior: {scaleUp: {policies: [{type: Percent, value: 1, periodSeconds: 1}]}}
    metrics:
      - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 1}}}
      - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: "1"}}}
      - {type: External, external: {metric: {name: a}, target: {type: Value, value: "1"}}}
- {apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, spec: *autoscaler}
- {apiVersion: policy/v1, kind: PodDisruptionBudget, spec: {selector: *selector}}

# The network.
- apiVersion: v1
  kind: Service
  spec: {type: LoadBalancer, externalTrafficPolicy: Local, sessionAffinity: ClientIP, ports: [{port: 81}], healthCheckNodePort: 0}
  status: {loadBalancer: {ingress: [{hostname: none.invalid, ports: [{port: 81, protocol: TCP}]}]}}
- {apiVersion: v1, kind: Service, spec: {type: NodePort, sessionAffinity: ClientIP, ports: [{port: 81}]}}
- {apiVersion: v1, kind: Endpoints, subsets: [{addresses: [{ip: 10.244.0.250}], ports: [{port: 1}]}]}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: NAME, labels: {kubernetes.io/service-name: NAME}}
  addressType: IPv4
  endpoints: [{addresses: [10.244.0.250]}]
  ports: [{name: "", port: 1}]
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  spec: {podSelector: {}, ingress: [{ports: [{port: 1, endPort: 65535}]}]}
- {apiVersion: networking.k8s.io/v1, kind: Ingress, spec: {defaultBackend: {service: {name: a, port: {number: 1}}}}}

# Nodes, storage and devices.
- apiVersion: v1
  kind: Node
  metadata: {name: NAME, labels: {extreme: node, kubernetes.io/hostname: NAME}}
  spec: {taints: [{key: a, effect: NoExecute}]}
  status:
    allocatable: {cpu: "1", memory: 1Gi, ephemeral-storage: 1Gi, pods: "10"}
    conditions: [*ready]
    images: [{names: ["trireme.local/pause:1"], sizeBytes: 1}]
- apiVersion: v1
  kind: PersistentVolume
  spec: {accessModes: [ReadWriteOnce], storageClassName: extreme, capacity: {storage: 1Mi}, iscsi: *iscsi}
- apiVersion: v1
  kind: PersistentVolumeClaim
  spec: {accessModes: [ReadWriteOnce], storageClassName: extreme, resources: {requests: {storage: 1Mi}}}
  status: {capacity: {storage: 1Mi}, allocatedResources: {storage: 1Mi}}
- {apiVersion: v1, kind: PersistentVolumeClaim, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceClaim
  spec:
    devices:
      requests:
        - {name: a, exactly: {deviceClassName: any, tolerations: [{operator: Exists, effect: NoExecute}]}}
        - {name: b, firstAvailable: [{name: a, deviceClassName: any}]}
  status: {allocation: {devices: {results: [{request: a, driver: a.example.com, pool: a, device: a}]}}}
- apiVersion: resource.k8s.io/v1
  kind: ResourceSlice
  spec:
    driver: a.example.com
    allNodes: true
    pool: {name: NAME, generation: 1, resourceSliceCount: 1}
    devices: [{name: a, attributes: {a: {int: 1}}, capacity: {b: {value: "1"}}, taints: [{key: a, effect: NoExecute}]}]

# The API server's own kinds.
- apiVersion: v1
  kind: ConfigMap
  metadata:
    name: NAME
    managedFields: [{manager: a, operation: Apply, apiVersion: v1, fieldsType: FieldsV1, fieldsV1: {"f:data": {"f:a": {}}}}]
- {apiVersion: v1, kind: ResourceQuota, spec: {hard: {cpu: "1", pods: "1"}}, status: {hard: {pods: "1"}, used: {pods: "1"}}}
- {apiVersion: v1, kind: LimitRange, spec: {limits: [{type: Container}]}}
- {apiVersion: v1, kind: Event, involvedObject: &about {kind: Pod, namespace: free, name: p}, reportingComponent: a, reportingInstance: a, action: a, reason: a}
- {apiVersion: events.k8s.io/v1, kind: Event, regarding: *about, eventTime: &moment "2026-01-01T00:00:00.000000Z", type: Normal, reason: a, action: a,
  reportingController: a, reportingInstance: a, series: {count: 2, lastObservedTime: *moment}}
- apiVersion: flowcontrol.apiserver.k8s.io/v1
  kind: PriorityLevelConfiguration
  spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {queues: 64, handSize: 1}}}}
- apiVersion: apiregistration.k8s.io/v1
  kind: APIService
  metadata: {name: v1.NAME.example.com}
  spec: {group: NAME.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: free, name: none}}
- apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: things.NAME.example.com}
  spec:
    group: NAME.example.com
    scope: Cluster
    names: {plural: things, kind: Thing}
    conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: {service: {namespace: free, name: none}}}}
    versions:
      - name: v1
        served: true
        storage: true
        additionalPrinterColumns: [{name: a, type: integer, jsonPath: .n}]
        schema:
          openAPIV3Schema:
            type: object
            properties:
              "n": {type: integer, maximum: 1, minimum: 1, multipleOf: 1}
              list: {type: array, maxItems: 1, items: {type: string, maxLength: 1}, x-kubernetes-validations: [{rule: "self.all(a, a.contains(a))"}]}
  status: {storedVersions: [v1], acceptedNames: {plural: things, kind: Thing}}
