"""The scheduler's plug-ins. There are 20 Nodes, unless a row counts them."""

from collections import Counter
from collections.abc import Mapping
from functools import partial

from cluster import Json
from objects import (
    CLAIM_SPEC,
    CLAIMS,
    DEVICE_CLAIMS,
    DEVICE_REQUEST,
    DEVICES,
    DRIVER,
    HOSTNAME,
    IMAGE,
    LABELS,
    NODES,
    PODS,
    SELECTOR,
    STORAGE,
    VOLUMES,
    ZONE,
    bound_claim,
    devices,
    nodes,
    pod,
    volume,
)
from trial import Row, Trial, expect

NODE_COUNT = 20
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def schedule_resources(trial: Trial) -> None:
    """N pods with different requests are placed."""
    nodes(trial, NODE_COUNT)
    _place(trial, {name: {"container": _requests(f"{trial.random.randrange(1, 999)}m")} for name in trial.names()})


def schedule_nodes(trial: Trial) -> None:
    """100 pods are placed among N Nodes, which have their image and 20 others."""
    images = [{"names": [name], "sizeBytes": 500_000_000} for name in [IMAGE, *trial.names(20)]]
    nodes(trial, trial.count, images=images)
    _place(trial, {name: {"container": _requests(f"{trial.random.randrange(1, 999)}m")} for name in trial.names(100)})


def schedule_taints(trial: Trial) -> None:
    """20 pods tolerate the N taints of each Node."""
    keys = trial.names()
    nodes(trial, NODE_COUNT, [{"key": key, "effect": "NoSchedule"} for key in keys])
    _place(
        trial, {name: {"tolerations": [{"key": key, "operator": "Exists"} for key in keys]} for name in trial.names(20)}
    )


def schedule_node_affinity(trial: Trial) -> None:
    """N pods each require one Node by its label."""
    names = nodes(trial, NODE_COUNT)
    wanted = {name: trial.random.choice(names) for name in trial.names()}
    specs = {name: {"affinity": {"nodeAffinity": {REQUIRED: _only(node)}}} for name, node in wanted.items()}
    expect(_place(trial, specs) == wanted, "each pod on its Node")


def schedule_ports(trial: Trial) -> None:
    """N pods have host ports, of which each fits once on each of two Nodes."""
    nodes(trial, 2)
    ports = {name: 1024 + number // 2 for number, name in enumerate(trial.names())}
    specs = {name: {"container": {"ports": [{"containerPort": 80, "hostPort": port}]}} for name, port in ports.items()}
    placed = _place(trial, specs)
    expect(len({(placed[name], port) for name, port in ports.items()}) == trial.count, "no port twice on a Node")


def schedule_spread(trial: Trial) -> None:
    """N pods, each with a label of its own as in a StatefulSet, are spread over the Nodes."""
    nodes(trial, NODE_COUNT)
    spread = {"maxSkew": 1, "topologyKey": HOSTNAME, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": SELECTOR}
    spec = {"topologySpreadConstraints": [spread | {"nodeTaintsPolicy": "Honor"}], "nodeSelector": {ZONE: "zone-0"}}
    counts = Counter(_place(trial, dict.fromkeys(trial.names(), spec)).values()).values()
    expect(max(counts) - min(counts) <= 1, "a skew of at most one")


def schedule_anti_affinity(trial: Trial) -> None:
    """N pods in pairs avoid their partner's Node, and prefer a zone with few others."""
    nodes(trial, NODE_COUNT)
    names = trial.names(trial.count // 2 * 2)
    others = [{"weight": 1, "podAffinityTerm": {"topologyKey": ZONE, "labelSelector": SELECTOR}}]
    specs = {}
    for number, name in enumerate(names):
        partner = [{"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"name": names[number ^ 1]}}}]
        specs[name] = {"affinity": {"podAntiAffinity": {REQUIRED: partner, PREFERRED: others}}}
    placed = _place(trial, specs)
    expect(all(placed[name] != placed[names[number ^ 1]] for number, name in enumerate(names)), "partners apart")


def schedule_bound_volumes(trial: Trial) -> None:
    """N pods each have an exclusive CSI volume in one zone, on Nodes with a limit of volumes."""
    names = nodes(trial, NODE_COUNT)
    for node in names:
        drivers = [{"name": DRIVER, "nodeID": node, "allocatable": {"count": trial.count}}]
        trial.create(f"{STORAGE}/csinodes", node, spec={"drivers": drivers})
    specs = {
        name: {"volumes": bound_claim(trial, name, {ZONE: "zone-0"}, "ReadWriteOncePod")} for name in trial.names()
    }
    expect(set(_place(trial, specs).values()) <= set(names[::3]), "all pods in their volumes' zone")


def schedule_local_volumes(trial: Trial) -> None:
    """The claims of N pods wait for their first consumer, and N local volumes are available."""
    names = nodes(trial, NODE_COUNT)
    provisioner = "kubernetes.io/no-provisioner"
    trial.create(
        f"{STORAGE}/storageclasses", "disks", provisioner=provisioner, volumeBindingMode="WaitForFirstConsumer"
    )
    specs = {}
    for name in trial.names():
        volume(trial, name, storageClassName="disks", nodeAffinity={"required": _only(trial.random.choice(names))})
        trial.create(CLAIMS, name, spec=CLAIM_SPEC | {"storageClassName": "disks"})
        specs[name] = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]}
    trial.until(VOLUMES, trial.count, lambda one: one["status"]["phase"] == "Available")
    _place(trial, specs)


def schedule_devices(trial: Trial) -> None:
    """N pods each claim one of N devices on five Nodes."""
    selector = {"cel": {"expression": f"device.driver == '{DRIVER}'"}}
    trial.create(f"{DEVICES}/deviceclasses", DRIVER, spec={"selectors": [selector]})
    for node in nodes(trial, 5):
        devices(trial, node, trial.names(-(-trial.count // 5)))
    names = trial.names()
    for name in names:
        trial.create(DEVICE_CLAIMS, name, spec=DEVICE_REQUEST)
    _place(trial, {name: {"resourceClaims": [{"name": "one", "resourceClaimName": name}]} for name in names})
    trial.until(DEVICE_CLAIMS, trial.count, lambda one: one["status"].get("allocation"))


def schedule_preemption(trial: Trial) -> None:
    """Ten pods each preempt one of the N pods that fill five Nodes."""
    trial.create("/apis/scheduling.k8s.io/v1/priorityclasses", "high", value=1000)
    capacity = {"cpu": str(trial.count // 5), "memory": "1000Gi", "pods": "2000"}
    for node in nodes(trial, 5, capacity=capacity, allocatable=capacity):
        for name in trial.names(trial.count // 5):
            pod(trial, name, container=_requests("1"), nodeName=node, terminationGracePeriodSeconds=0)
    _place(trial, {name: {"container": _requests("1"), "priorityClassName": "high"} for name in trial.names(10)})
    expect(len(trial.call("GET", PODS)["items"]) <= trial.count, "a victim for each pod")


def schedule_waiting(trial: Trial) -> None:
    """N pods wait for a cordoned Node, and are placed when it is uncordoned."""
    (node,) = nodes(trial, 1)
    trial.call("PATCH", f"{NODES}/{node}", {"spec": {"unschedulable": True}})
    with trial.measured():
        for name in trial.names():
            pod(trial, name)
        trial.until(PODS, trial.count, lambda one: one["status"].get("conditions"))
        trial.call("PATCH", f"{NODES}/{node}", {"spec": {"unschedulable": False}})
        trial.until(PODS, trial.count, lambda one: one["spec"].get("nodeName"))


def _requests(cpu: str) -> Json:
    return {"resources": {"requests": {"cpu": cpu, "memory": "10Mi"}}}


def _only(node: str) -> Json:
    return {"nodeSelectorTerms": [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}]}


def _place(trial: Trial, specs: Mapping[str, Json]) -> dict[str, str]:
    """Measures from the creation of these pods until all are bound. Returns their Nodes."""
    with trial.measured():
        for name, spec in specs.items():
            pod(trial, name, LABELS | {"name": name}, **spec)
        pods = trial.until(PODS, len(specs), lambda one: one["spec"].get("nodeName"), "labelSelector=name")
    return {one["metadata"]["name"]: one["spec"]["nodeName"] for one in pods}


row = partial(Row, needs=("scheduler",))
ROWS = [
    row(schedule_resources, 100, covers="NodeResourcesFit NodeResourcesBalancedAllocation"),
    row(schedule_nodes, 50, covers="ImageLocality"),
    row(schedule_taints, 10, covers="TaintToleration"),
    row(schedule_node_affinity, 100, covers="NodeAffinity"),
    row(schedule_ports, 100, covers="NodePorts"),
    row(schedule_spread, 100, covers="PodTopologySpread"),
    row(schedule_anti_affinity, 100, covers="InterPodAffinity"),
    row(schedule_bound_volumes, 50, covers="VolumeRestrictions NodeVolumeLimits VolumeZone"),
    Row(schedule_local_volumes, 30, needs=("scheduler", "controller-manager"), covers="VolumeBinding"),
    row(schedule_devices, 50, covers="DynamicResources"),
    row(schedule_preemption, 100),
    row(schedule_waiting, 50, covers="NodeUnschedulable"),
]
