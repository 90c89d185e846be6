"""Nodes that come, go and fail, and their taints."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject, nothing

SECONDS = (-1, 0, 2, 2, 3600, 3600)
# Without these, admission adds tolerations, which an edit would have to repeat.
HEALTH = [{"key": f"node.kubernetes.io/{key}", "operator": "Exists"} for key in ("not-ready", "unreachable")]


def _join(d: Draft) -> Step:
    if len(d.nodes) < 4:
        d.nodes.append(f"$n{len(d.nodes) + 1}")
    return {"create": f"Node/{d.nodes[-1]}"}


def _fail(d: Draft) -> list[Step]:
    node = d.node()
    failure = {"kubelet": node, "state": d.pick("notready", "notready", "silent")}
    return [failure, {"kubelet": node, "state": "ready"}][: d.pick(1, 2, 2)]


def _leave(d: Draft) -> list[Step]:
    """The pods of a deleted node stay for a minute, so most nodes are emptied first.

    Kubernetes then removes them in random order, and that order decides which pods a StatefulSet creates first.
    """
    node = d.node()
    drain: list[Step] = [{"taint": node, "key": "drain", "effect": "NoExecute"}]
    return [*d.pick(drain, drain, drain, drain if "StatefulSet" in d.apps.values() else []), {"delete": node}]


def _retire(d: Draft) -> list[Step]:
    node = d.node()
    taint = {"taint": node, "key": "node.kubernetes.io/out-of-service", "effect": d.pick("NoExecute", "NoSchedule")}
    return [{"kubelet": node, "state": "silent"}, taint]


NODES = Subject(
    nothing,
    [
        (3, lambda d: {"patch": d.node(), "spec": {"unschedulable": d.pick(True, True, False)}}),
        (2, lambda d: {"kubelet": d.node(), "state": d.pick("MemoryPressure", "DiskPressure", "PIDPressure", "ready")}),
        (2, lambda d: {"taint": d.node(), "key": "a", "effect": d.pick("NoSchedule", "NoExecute")}),
        (1, lambda d: {"untaint": d.node(), "key": "a"}),
        (2, _join),
        (3, _fail),
        (1, _leave),
        (1, _retire),
        (1, lambda d: {"patch": d.node(), "metadata": {"labels": {"kubernetes.io/arch": d.pick("amd64", "arm64")}}}),
    ],
    (("deployments", "replicasets", "statefulsets", "daemonsets"), ()),
)


def _toleration(d: Draft) -> Json:
    key = d.pick("a", "b")
    timed: Json = {"effect": "NoExecute", "tolerationSeconds": d.pick(*SECONDS)}
    if d.random.random() < 0.15:
        return {"operator": "Exists", **timed}
    match = d.pick({"key": key, "operator": "Exists"}, {"key": key, "value": d.pick("x", "y")})
    return match | d.pick({}, {"effect": "NoSchedule"}, {"effect": "NoExecute"}, timed, timed)


def _tolerant(d: Draft) -> Step:
    """A pod with `nodeName` meets the taints that its node already has."""
    tolerations = [*HEALTH, *(_toleration(d) for _ in range(d.pick(1, 2, 3, 4)))]
    return d.create(f"Pod/p{d.serial()}", pod={"tolerations": tolerations, **d.some(0.3, nodeName=["$n1"])})


def _edit(d: Draft) -> Step:
    """Changes or removes the limits of a pod's tolerations."""
    target = f"Pod/{d.app()}"
    tolerations = []
    for old in d.creation(target)["pod"]["tolerations"]:
        kept = {key: value for key, value in old.items() if key != "tolerationSeconds"}
        tolerations.append(kept | (d.some(0.7, tolerationSeconds=SECONDS) if old.get("effect") == "NoExecute" else {}))
    return {"patch": target, "pod": {"tolerations": tolerations}}


def _taint(d: Draft) -> Step:
    taint = {
        "key": d.pick("a", "b"),
        "value": d.pick("x", "y"),
        "effect": d.pick("NoExecute", "NoExecute", "NoSchedule"),
    }
    added = d.some(0.3, timeAdded=["2020-01-01T00:00:00Z", "2100-01-01T00:00:00Z"])
    return {"taint": d.pick("Node/$n1", d.node()), **taint, **added}


TAINTS = Subject(
    lambda d: [{**_tolerant(d), "together": True}, {**_tolerant(d), "together": True}, _tolerant(d)],
    [(5, _taint), (2, _tolerant), (2, _edit), (1, lambda d: {"untaint": d.node(), "key": d.pick("a", "b")})],
)
