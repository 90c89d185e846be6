"""The scheduler's filters, and preemption.

Kubernetes leaves open which of two waiting pods with one priority gets a free place. So the pods that compete here
have different priorities.
"""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def _term(d: Draft, app: str) -> Json:
    return {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": d.pick("host", "rack")}


def _node_affinity(d: Draft, _: str) -> Step:
    match = d.pick(
        {"key": "rack", "operator": d.pick("In", "NotIn"), "values": [d.pick("r1", "r2")]},
        {"key": "disk", "operator": d.pick("Exists", "DoesNotExist")},
        {"key": "disk", "operator": d.pick("Gt", "Lt"), "values": ["5"]},
    )
    return {"pod": {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [match]}]}}}}}


def _pod_affinity(d: Draft, name: str) -> Step:
    return {
        "pod": {"affinity": {d.pick("podAffinity", "podAntiAffinity"): {REQUIRED: [_term(d, d.pick(name, *d.apps))]}}}
    }


def _spread(d: Draft, name: str) -> Step:
    constraint = {**_term(d, name), "maxSkew": d.pick(1, 1, 2), "whenUnsatisfiable": "DoNotSchedule"}
    options = d.some(0.3, minDomains=[3], nodeTaintsPolicy=["Honor"])
    return {"pod": {"topologySpreadConstraints": [constraint | options]}}


def _port(d: Draft, _: str) -> Step:
    return {"container": {"ports": [{"containerPort": 80, "hostPort": 8000 + d.serial()}]}}


def _constrained(d: Draft) -> Step:
    name = f"app{d.serial()}"
    fields = d.pick(_node_affinity, _pod_affinity, _spread, _port)(d, name)
    return d.create(f"ReplicaSet/{name}", spec={"replicas": d.pick(1, 2, 3, 4)}, **fields)


def _gated(d: Draft) -> list[Step]:
    name = f"Pod/p{d.serial()}"
    gated = d.create(name, pod={"schedulingGates": [{"name": "example.com/gate"}]})
    return [gated, {"patch": name, "pod": {"schedulingGates": None, **d.some(nodeSelector=[{"rack": "r2"}])}}]


def _scale(d: Draft) -> Step:
    name = d.pick(*(name for name, kind in d.apps.items() if kind == "ReplicaSet"))
    return {"patch": f"ReplicaSet/{name}", "spec": {"replicas": d.pick(0, 1, 3, 4)}}


SCHEDULING = Subject(
    _constrained,
    [
        (4, _constrained),
        (2, _scale),
        (1, _gated),
        (2, lambda d: {"patch": d.node(), "metadata": {"labels": {"disk": d.pick("1", "9", None)}}}),
        (1, lambda d: {"patch": d.node(), "spec": {"unschedulable": d.pick(True, False)}}),
        (1, lambda d: {"delete": d.pod()}),
    ],
)


def _prioritised(d: Draft) -> list[Step]:
    number = d.serial()
    policy = d.some(0.15, preemptionPolicy=["Never"])
    priority = {"create": f"PriorityClass/$c{number}", "value": d.pick(100, 200, 300) + number, **policy}
    pod = {"priorityClassName": f"$c{number}"} | d.some(0.2, nodeSelector=[{"rack": "r1"}])
    return [priority, d.create(f"Pod/p{number}", slots=d.pick(1, 1, 2), pod=pod, **d.some(0.25, image=["stuck"]))]


def _crowd(d: Draft) -> list[Step]:
    steps: list[Step] = [{"patch": f"Node/{node}", "slots": 2, "together": True} for node in d.nodes]
    return steps + [step for _ in d.nodes for step in _prioritised(d)]


def _protect(d: Draft) -> Step:
    spec = {"selector": {"matchLabels": {"app": d.app()}}, "minAvailable": 1}
    return {"create": f"PodDisruptionBudget/pdb{d.serial()}", "spec": spec}


PREEMPTION = Subject(
    _crowd,
    [
        (7, _prioritised),
        (1, _protect),
        (1, lambda d: {"delete": d.pod(), "gracePeriodSeconds": 0}),
        (1, lambda d: {"patch": d.node(), "spec": {"unschedulable": d.pick(True, False)}}),
    ],
)
