"""Expands a step's shorthand to an object or a patch. `$` stands for the story's prefix, and `$ns` is its namespace."""

from collections.abc import Callable

from cluster import Json

from stories.kinds import KINDS
from stories.story import Step, dig, merge

SLOT = "example.com/slot"
OWN = {"story": "$ns"}
TOLERATION = {"key": "story", "value": "$ns", "effect": "NoSchedule"}
RANK_TAINT = "story/rank-"
SHORTHAND = ("image", "container", "pod", "slots")


def rank(node: str) -> int:
    """Returns the digit that ends a node's name."""
    return int(node[-1]) if node[-1:].isdigit() else 1


def _node(name: str) -> Json:
    """Nodes of a higher rank have more PreferNoSchedule taints, so that no two nodes have the same score.

    Each node has its own region, and so its own rate limit in the node controller. The shared zone and the missing
    hostname label keep the scheduler's default spreading from adding to the score.
    """
    labels = {
        "host": name,
        "rack": f"r{2 - rank(name) % 2}",
        "topology.kubernetes.io/region": name,
        "topology.kubernetes.io/zone": "z1",
    }
    ranks = [{"key": f"{RANK_TAINT}{number}", "effect": "PreferNoSchedule"} for number in range(1, rank(name))]
    capacity = {"cpu": "16", "memory": "64Gi", "pods": "30", SLOT: "20"}
    return {
        "metadata": {
            "labels": {**OWN, **labels},
            "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"},
        },
        "spec": {"taints": [TOLERATION, *ranks]},
        "status": {"capacity": capacity},
    }


def _selecting(name: str) -> Json:
    return {"spec": {"selector": {"matchLabels": {"app": name}}}}


def claim_spec() -> Json:
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": ""}


def _volume(name: str) -> Json:
    source = {"driver": "$csi", "volumeHandle": name}
    return {"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": source}}


DEFAULTS: dict[str, Callable[[str], Json]] = {
    "Node": _node,
    "ReplicationController": lambda name: {"spec": {"selector": {"app": name}}},
    "ReplicaSet": _selecting,
    "Deployment": _selecting,
    "StatefulSet": lambda name: merge(_selecting(name), {"spec": {"serviceName": "svc"}}),
    "DaemonSet": _selecting,
    "CronJob": lambda _: {"spec": {"schedule": "0 0 1 1 *"}},
    # The label keeps the kube-proxies of the sandbox's real nodes from programming the Service.
    "Service": lambda _: {
        "metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "none"}},
        "spec": {"ports": [{"name": "web", "port": 80}]},
    },
    "PersistentVolumeClaim": lambda _: {"spec": claim_spec()},
    "PersistentVolume": _volume,
    "StorageClass": lambda _: {"provisioner": "$csi"},
}


def _template(kind: str, name: str) -> Json:
    spec = {
        "containers": [{"name": "c", "image": "v1"}],
        "nodeSelector": OWN,
        "tolerations": [TOLERATION],
        "automountServiceAccountToken": False,
        "restartPolicy": "Never" if kind in ("Job", "CronJob") else "Always",
    }
    return {"metadata": {"labels": {"app": name}}, "spec": spec}


def _nest(path: tuple[str, ...], value: Json) -> Json:
    return {path[0]: _nest(path[1:], value)} if path else value


def _pod_patch(step: Step, current: Json) -> Json:
    """Returns the merge patch of a pod spec that the shorthand stands for."""
    patch = dict(step.get("pod", {}))
    if "tolerations" in patch:
        patch["tolerations"] = [*(patch["tolerations"] or []), TOLERATION]
    container = step.get("container", {})
    if "image" in step:
        container = {**container, "image": step["image"]}
    if "slots" in step:
        container = merge({"resources": {"limits": {SLOT: step["slots"]}}}, container)
    if container:
        first, *others = patch.get("containers", current["containers"])
        patch["containers"] = [merge(first, container), *others]
    return patch


def patch(kind: str, fields: Step, current: Json) -> Json:
    """Returns the merge patch that `fields` stand for."""
    body = {key: value for key, value in fields.items() if key not in SHORTHAND}
    path = KINDS[kind].template
    if path is not None and (pod := _pod_patch(fields, dig(current, *path, "spec"))):
        return _combine(_nest(path, {"spec": pod}), body)
    if kind == "Node" and "slots" in fields:
        slots = {SLOT: str(fields["slots"])}
        return _combine(
            {"status": {"capacity": slots, "allocatable": {**current["status"]["capacity"], **slots}}}, body
        )
    return body


def _combine(first: Json, second: Json) -> Json:
    """Combines two merge patches, and keeps their nulls."""
    if isinstance(first, dict) and isinstance(second, dict):
        return {**first, **{key: _combine(first.get(key), value) for key, value in second.items()}}
    return second


def create(kind: str, name: str, fields: Step) -> Json:
    """Returns the object that a `create` step stands for."""
    base = {"apiVersion": KINDS[kind].version, "kind": kind, "metadata": {"name": name, "labels": {"app": name}}}
    if kind in DEFAULTS:
        base = merge(base, DEFAULTS[kind](name))
    if (path := KINDS[kind].template) is not None:
        base = merge(base, _nest(path, _template(kind, name)))
    return merge(base, patch(kind, fields, base))
