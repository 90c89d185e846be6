"""The kinds that stories use and compare."""

from dataclasses import dataclass

TEMPLATE = ("spec", "template")


@dataclass(frozen=True)
class Kind:
    """`template` is the path of the pod template. A pod is its own template."""

    version: str
    plural: str
    namespaced: bool = True
    template: tuple[str, ...] | None = None

    def path(self, namespace: str = "", name: str = "") -> str:
        root = "/api/v1" if self.version == "v1" else f"/apis/{self.version}"
        scope = f"/namespaces/{namespace}" if namespace and self.namespaced else ""
        return f"{root}{scope}/{self.plural}/{name}".rstrip("/")


KINDS = {
    "Namespace": Kind("v1", "namespaces", namespaced=False),
    "Node": Kind("v1", "nodes", namespaced=False),
    "Pod": Kind("v1", "pods", template=()),
    "ReplicationController": Kind("v1", "replicationcontrollers", template=TEMPLATE),
    "ReplicaSet": Kind("apps/v1", "replicasets", template=TEMPLATE),
    "Deployment": Kind("apps/v1", "deployments", template=TEMPLATE),
    "StatefulSet": Kind("apps/v1", "statefulsets", template=TEMPLATE),
    "DaemonSet": Kind("apps/v1", "daemonsets", template=TEMPLATE),
    "ControllerRevision": Kind("apps/v1", "controllerrevisions"),
    "Job": Kind("batch/v1", "jobs", template=TEMPLATE),
    "CronJob": Kind("batch/v1", "cronjobs", template=("spec", "jobTemplate", *TEMPLATE)),
    "Service": Kind("v1", "services"),
    "Endpoints": Kind("v1", "endpoints"),
    "EndpointSlice": Kind("discovery.k8s.io/v1", "endpointslices"),
    "PodDisruptionBudget": Kind("policy/v1", "poddisruptionbudgets"),
    "PriorityClass": Kind("scheduling.k8s.io/v1", "priorityclasses", namespaced=False),
    "ResourceQuota": Kind("v1", "resourcequotas"),
    "LimitRange": Kind("v1", "limitranges"),
    "ConfigMap": Kind("v1", "configmaps"),
    "Secret": Kind("v1", "secrets"),
    "ClusterRole": Kind("rbac.authorization.k8s.io/v1", "clusterroles", namespaced=False),
    "HorizontalPodAutoscaler": Kind("autoscaling/v2", "horizontalpodautoscalers"),
    "ServiceAccount": Kind("v1", "serviceaccounts"),
    "PersistentVolumeClaim": Kind("v1", "persistentvolumeclaims"),
    "PersistentVolume": Kind("v1", "persistentvolumes", namespaced=False),
    "StorageClass": Kind("storage.k8s.io/v1", "storageclasses", namespaced=False),
    "CSIDriver": Kind("storage.k8s.io/v1", "csidrivers", namespaced=False),
    "CSINode": Kind("storage.k8s.io/v1", "csinodes", namespaced=False),
    "VolumeAttachment": Kind("storage.k8s.io/v1", "volumeattachments", namespaced=False),
}
EVENTS = Kind("v1", "events")
LEASES = Kind("coordination.k8s.io/v1", "leases")
