- pattern: '/status/terminatingReplicas: Kubernetes null,'
  version: DeploymentReplicaSetTerminatingReplicas is on by default.
- pattern: '/Pod/.*/metadata/labels/topology\.kubernetes\.io/(region|zone): Kubernetes null,'
  version: PodTopologyLabelsAdmission is on by default.
- pattern: '/StatefulSet/.*/rollingUpdate/maxUnavailable: Kubernetes null, Trireme 1$'
  version: MaxUnavailableStatefulSet is on by default.
- pattern: '/Node/.*/annotations/node\.alpha\.kubernetes\.io/ttl: Kubernetes "0", Trireme null'
  manual: Nodes do not get the annotation `node.alpha.kubernetes.io/ttl`
- pattern: '^owner-\w+ /(objects/)?ConfigMap/(old|mixed|group|version): .*Trireme null$'
  manual: A reference names its owner by a version or kind that is not served
- pattern: '^namespace-pods /Namespace/\$ns/status/conditions/'
  manual: A deleted namespace still has pods
- pattern: '^quota-\w+ /ResourceQuota/.*/status/used/.*: Kubernetes null, Trireme "0"$'
  manual: A quota limits a name that nothing can use yet
- pattern: '/events/CronJob/.*MissSchedule: Kubernetes null,'
  manual: Records the event `MissSchedule`
- pattern: '^preemption.*(/volumesAttached: .*kubernetes.io/iscsi/.*|SuccessfulAttachVolume: Kubernetes true), Trireme null$'
  manual: 'Not supported for volumes: the types `iscsi`'
- pattern: '^budget(s-\d+|-relabel) /events/PodDisruptionBudget/pdb/Normal NoPods: Kubernetes null,'
  manual: A pod loses the label by which a PodDisruptionBudget selects it
- pattern: '^budget-relabel /PodDisruptionBudget/pdb/status/.*, Trireme (0|"False"|"InsufficientPods")$'
  manual: A pod loses the label by which a PodDisruptionBudget selects it
