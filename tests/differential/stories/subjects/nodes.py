"""Nodes that come, go and fail, and their taints."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject, nothing


def _join(d: Draft) -> Step:
    if len(d.nodes) < 4:
        d.nodes.append(f"$n{len(d.nodes) + 1}")
    return {"create": f"Node/{d.nodes[-1]}"}


def _fail(d: Draft) -> list[Step]:
    node = d.node()
    failure = {"kubelet": node, "state": d.pick("notready", "notready", "silent")}
    return [failure, {"kubelet": node, "state": "ready"}][: d.pick(1, 2, 2)]


def _leave(d: Draft) -> list[Step]:
    """The pods of a deleted node stay for a minute, so most nodes are emptied first."""
    node = d.node()
    drain: list[Step] = [{"taint": node, "key": "drain", "effect": "NoExecute"}]
    return [*d.pick(drain, drain, drain, []), {"delete": node}]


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
    ],
    (("deployments", "replicasets", "statefulsets", "daemonsets"), ()),
)


def _toleration(d: Draft) -> Json:
    match = d.pick(
        {"key": d.pick("a", "b"), "operator": "Exists"}, {"key": d.pick("a", "b"), "value": d.pick("x", "y")}
    )
    timed = {"effect": "NoExecute", "tolerationSeconds": d.pick(0, 2, 3600)}
    return match | d.pick({}, {"effect": "NoSchedule"}, {"effect": "NoExecute"}, timed, timed)


def _tolerant(d: Draft) -> Step:
    return d.create(f"Pod/p{d.serial()}", pod={"tolerations": [_toleration(d) for _ in range(d.pick(1, 2, 3))]})


def _taint(d: Draft) -> Step:
    effect = d.pick("NoExecute", "NoExecute", "NoSchedule")
    return {"taint": d.pick("Node/$n1", d.node()), "key": d.pick("a", "b"), "value": d.pick("x", "y"), "effect": effect}


TAINTS = Subject(
    lambda d: [{**_tolerant(d), "together": True}, {**_tolerant(d), "together": True}, _tolerant(d)],
    [(4, _taint), (2, _tolerant), (1, lambda d: {"untaint": d.node(), "key": d.pick("a", "b")})],
)
