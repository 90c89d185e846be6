"""The paths of resources, and objects that several rows need."""

from collections.abc import Callable
from ipaddress import IPv4Address

from cluster import Json
from sandbox import MASTER
from trial import Trial


def namespaced(group_version: str, resource: str) -> str:
    return f"/{'apis' if '/' in group_version else 'api'}/{group_version}/namespaces/default/{resource}"


ACCOUNTS = namespaced("v1", "serviceaccounts")
CLAIMS = namespaced("v1", "persistentvolumeclaims")
CONFIGMAPS = namespaced("v1", "configmaps")
DEPLOYMENTS = namespaced("apps/v1", "deployments")
DEVICE_CLAIMS = namespaced("resource.k8s.io/v1", "resourceclaims")
EVENTS = namespaced("v1", "events")
PODS = namespaced("v1", "pods")
QUOTAS = namespaced("v1", "resourcequotas")
SECRETS = namespaced("v1", "secrets")
SERVICES = namespaced("v1", "services")
SLICES = namespaced("discovery.k8s.io/v1", "endpointslices")
DEVICES = "/apis/resource.k8s.io/v1"
NAMESPACES = "/api/v1/namespaces"
NODES = "/api/v1/nodes"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
STORAGE = "/apis/storage.k8s.io/v1"
VOLUMES = "/api/v1/persistentvolumes"

DRIVER = "driver.example.com"
HOSTNAME = "kubernetes.io/hostname"
IMAGE = "example.com/web:1"
ZONE = "topology.kubernetes.io/zone"
LABELS = {"app": "web"}
SELECTOR = {"matchLabels": LABELS}
READY = [{"type": "Ready", "status": "True"}]
CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": ""}
DEVICE_REQUEST = {"devices": {"requests": [{"name": "one", "exactly": {"deviceClassName": DRIVER}}]}}


def has(condition: str) -> Callable[[Json], bool]:
    """Returns a test whether an object's condition of this type is true."""

    def test(one: Json) -> bool:
        conditions = one.get("status", {}).get("conditions") or []
        return any(it["type"] == condition and it["status"] == "True" for it in conditions)

    return test


def status_is(field: str, value: Json) -> Callable[[Json], bool]:
    return lambda one: one.get("status", {}).get(field) == value


def address(number: int) -> str:
    """Returns an address of the pods' network that the master's own range does not have."""
    return str(IPv4Address("10.244.100.1") + number)


def pod_spec(container: Json = None, **spec: Json) -> Json:
    return {"containers": [{"name": "main", "image": IMAGE, **(container or {})}], **spec}


def template(trial: Trial, labels: Json = LABELS, **spec: Json) -> Json:
    return {"metadata": {"labels": labels, "annotations": trial.padding()}, "spec": pod_spec(**spec)}


def pod(trial: Trial, name: str, labels: Json = LABELS, **spec: Json) -> Json:
    return trial.create(PODS, name, {"labels": labels}, spec=pod_spec(**spec))


def ready_pod(trial: Trial, name: str, number: int, labels: Json = LABELS, node: str = MASTER) -> None:
    pod(trial, name, labels, nodeName=node)
    trial.set_status(PODS, name, phase="Running", conditions=READY, podIP=address(number))


def nodes(trial: Trial, count: int, taints: Json = None, **status: Json) -> list[str]:
    """Creates Ready Nodes in three zones."""
    names = trial.names(count)
    capacity = {"cpu": "1000", "memory": "1000Gi", "pods": "2000"}
    status = {"capacity": capacity, "allocatable": capacity, "conditions": READY, **status}
    for number, name in enumerate(names):
        labels = {HOSTNAME: name, ZONE: f"zone-{number % 3}"}
        annotations = trial.padding() | {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        trial.create(NODES, name, {"labels": labels, "annotations": annotations}, status=status)
        # Admission has added the taint not-ready.
        trial.call("PATCH", f"{NODES}/{name}", {"spec": {"taints": taints}})
    return names


def volume(trial: Trial, name: str, labels: Json = None, **spec: Json) -> None:
    spec |= {"capacity": {"storage": "1Gi"}, "csi": {"driver": DRIVER, "volumeHandle": name}}
    trial.create(VOLUMES, name, {"labels": labels}, spec={"accessModes": ["ReadWriteOnce"], **spec})


def bound_claim(trial: Trial, name: str, labels: Json = None, mode: str = "ReadWriteOnce", **spec: Json) -> Json:
    """Creates a claim and its volume, which has the labels and `spec`. Returns a pod's `volumes`."""
    metadata = {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
    claim = trial.create(CLAIMS, name, metadata, spec=CLAIM_SPEC | {"volumeName": name, "accessModes": [mode]})
    reference = {"namespace": "default", "name": name, "uid": claim["metadata"]["uid"]}
    volume(trial, name, labels, claimRef=reference, accessModes=[mode], **spec)
    trial.set_status(CLAIMS, name, phase="Bound")
    return [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]


def devices(trial: Trial, node: str, names: list[str]) -> None:
    """Publishes a node's devices, of which a slice holds at most 64."""
    pool = {"name": node, "generation": 1, "resourceSliceCount": -(-len(names) // 64)}
    for start in range(0, len(names), 64):
        listed = [{"name": name} for name in names[start : start + 64]]
        spec = {"driver": DRIVER, "nodeName": node, "pool": pool, "devices": listed}
        trial.create(f"{DEVICES}/resourceslices", f"{node}-{start}", spec=spec)


def configmaps(trial: Trial) -> list[str]:
    """Creates N ConfigMaps, each with a label of its own."""
    names = trial.names()
    for name in names:
        trial.create(CONFIGMAPS, name, {"labels": LABELS | {"name": name}})
    return names


def releases(trial: Trial) -> list[str]:
    """Creates N Secrets as Helm leaves them."""
    names = trial.names()
    for name in names:
        trial.create(SECRETS, name, {"annotations": {}}, type="helm.sh/release.v1", data={"release": trial.text()})
    return names
