# The objects that exist throughout a chaos run. VOLUMES is replaced by a directory that all nodes share.
{apiVersion: v1, kind: Namespace, metadata: {name: chaos}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: chaos-keys}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: chaos-quota}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: services, namespace: chaos-quota}, spec: {hard: {services: 2}}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: operator, namespace: chaos}}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: operator, namespace: chaos}, spec: {}}
---
# The user of the overload fault.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: chaos-flood}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: chaos-flood}]
---
# The polled Service. Each node's port leads to the pod on that node, so it depends on no other host.
apiVersion: v1
kind: Service
metadata: {name: local, namespace: chaos}
spec:
  type: NodePort
  externalTrafficPolicy: Local
  selector: {app: local}
  ports: [{port: 8080, nodePort: 30090}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: local, namespace: chaos}
spec:
  selector: {matchLabels: {app: local}}
  template:
    metadata: {labels: {app: local}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "demo.local/web:1"}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent, namespace: chaos}
spec:
  selector: {matchLabels: {app: agent}}
  updateStrategy: {rollingUpdate: {maxUnavailable: 100%}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "demo.local/web:1"}]
---
# Its Jobs have no pods. They are deleted at their deadline, so that a second Job of the same name is possible.
apiVersion: batch/v1
kind: CronJob
metadata: {name: tick, namespace: chaos}
spec:
  schedule: "* * * * *"
  successfulJobsHistoryLimit: 0
  failedJobsHistoryLimit: 0
  jobTemplate:
    metadata: {labels: {workload: cron}}
    spec:
      activeDeadlineSeconds: 3
      parallelism: 0
      template:
        spec: {restartPolicy: Never, containers: [{name: main, image: "demo.local/web:1"}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: chaos}
spec:
  replicas: 2
  revisionHistoryLimit: 1
  strategy: {rollingUpdate: {maxSurge: 2}}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "demo.local/web:1"}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-0}
spec:
  storageClassName: shared
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: "VOLUMES/0", type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk-1}
spec:
  storageClassName: shared
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: "VOLUMES/1", type: DirectoryOrCreate}
---
# The process ignores SIGTERM, as PID 1, so a deleted pod runs for its whole grace period.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: chaos}
spec:
  replicas: 2
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: db
        image: demo.local/web:1
        command: [sh, -c, "date >>/data/starts && exec sleep 1000000"]
        env: [{name: CHAOS_ORDINAL, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {storageClassName: shared, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
# The controller probe changes this ReplicaSet, and waits for its observed generation.
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: probe, namespace: chaos}
spec:
  replicas: 0
  selector: {matchLabels: {probe: controllers}}
  template:
    metadata: {labels: {probe: controllers}}
    spec: {containers: [{name: web, image: "demo.local/web:1"}]}
---
# Pods compete for two devices, which have no driver.
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: scarce}
spec: {}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: scarce}
spec:
  driver: chaos.trireme.io
  allNodes: true
  pool: {name: scarce, generation: 1, resourceSliceCount: 1}
  devices: [{name: a}, {name: b}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: scarce, namespace: chaos}
spec:
  spec:
    devices:
      requests: [{name: one, exactly: {deviceClassName: scarce}}]
