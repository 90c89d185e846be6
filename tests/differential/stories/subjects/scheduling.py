"""The scheduler's filters, and preemption.

Kubernetes leaves open which of two waiting pods with one priority gets a free place. So the pods that compete here
have different priorities.
"""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def _term(d: Draft, app: str) -> Json:
    return {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": d.pick("host", "rack")}


def _either(d: Draft, required: Json, preferred: Json) -> Json:
    return d.pick({REQUIRED: required}, {REQUIRED: required}, {PREFERRED: [{"weight": 100, **preferred}]})


def _node_affinity(d: Draft, _: str) -> Step:
    match = d.pick(
        {"key": "rack", "operator": d.pick("In", "NotIn"), "values": [d.pick("r1", "r2")]},
        {"key": "disk", "operator": d.pick("Exists", "DoesNotExist")},
        {"key": "disk", "operator": d.pick("Gt", "Lt"), "values": ["5"]},
    )
    name = {"key": "metadata.name", "operator": d.pick("In", "NotIn"), "values": [d.pick(*d.nodes)]}
    terms: list[Step] = [{"matchExpressions": [match]}, {"matchFields": [name]}]
    chosen = d.pick(terms[:1], terms[:1], terms[1:], terms, [terms[0] | terms[1]])
    return {"pod": {"affinity": {"nodeAffinity": _either(d, {"nodeSelectorTerms": chosen}, {"preference": chosen[0]})}}}


def _pod_affinity(d: Draft, name: str) -> Step:
    term = _term(d, d.pick(name, *d.apps))
    if d.random.random() < 0.25:
        term |= {"labelSelector": {}, d.pick("matchLabelKeys", "mismatchLabelKeys"): ["app"]}
    term |= d.some(
        0.15,
        namespaces=[["$ns"], ["other"]],
        namespaceSelector=[{"matchLabels": {"kubernetes.io/metadata.name": "$ns"}}],
    )
    return {
        "pod": {"affinity": {d.pick("podAffinity", "podAntiAffinity"): _either(d, [term], {"podAffinityTerm": term})}}
    }


def _spread(d: Draft, name: str) -> Step:
    hard = {"whenUnsatisfiable": "DoNotSchedule", **d.some(0.3, minDomains=[3])}
    constraint: Step = {
        **_term(d, name),
        "maxSkew": d.pick(1, 1, 2),
        **d.pick(hard, hard, {"whenUnsatisfiable": "ScheduleAnyway"}),
    }
    # Without either policy, the nodes of other stories would count.
    policies: Step = d.pick(
        {}, {"nodeTaintsPolicy": "Honor"}, {"nodeTaintsPolicy": "Honor", "nodeAffinityPolicy": "Ignore"}
    )
    selector: Step = d.pick({}, {}, {}, {"labelSelector": {}}, {"labelSelector": {}, "matchLabelKeys": ["app"]})
    pod = {"topologySpreadConstraints": [constraint | policies | selector]}
    return {"pod": pod | d.some(0.2, nodeSelector=[{"rack": "r1"}])}


def _port(d: Draft, _: str) -> Step:
    options = d.some(0.3, protocol=["UDP"], hostIP=["127.0.0.1"])
    return {"container": {"ports": [{"containerPort": 80, "hostPort": 8000 + d.serial(), **options}]}}


def _constrained(d: Draft) -> Step:
    name = f"app{d.serial()}"
    fields = d.pick(_node_affinity, _pod_affinity, _spread, _port)(d, name)
    return d.create(f"ReplicaSet/{name}", spec={"replicas": d.pick(1, 2, 3, 4)}, **fields)


def _gated(d: Draft) -> list[Step]:
    name = f"Pod/p{d.serial()}"
    gated = d.create(name, pod={"schedulingGates": [{"name": "example.com/gate"}]})
    nomination = {"patch": name, "status": {"nominatedNodeName": d.pick(*d.nodes)}}
    return [
        gated,
        *d.pick([], [nomination]),
        {"patch": name, "pod": {"schedulingGates": None, **d.some(nodeSelector=[{"rack": "r2"}])}},
    ]


def _scale(d: Draft) -> Step:
    name = d.pick(*(name for name, kind in d.apps.items() if kind == "ReplicaSet"))
    return {"patch": f"ReplicaSet/{name}", "spec": {"replicas": d.pick(0, 1, 3, 4)}}


SCHEDULING = Subject(
    _constrained,
    [
        (4, _constrained),
        (2, _scale),
        (1, _gated),
        (1, lambda d: d.create(f"Pod/p{d.serial()}", pod=d.pick({"schedulerName": "other"}, {"nodeName": "$n2"}))),
        (2, lambda d: {"patch": d.node(), "metadata": {"labels": {"disk": d.pick("1", "9", None)}}}),
        (1, lambda d: {"patch": d.node(), "spec": {"unschedulable": d.pick(True, False)}}),
        (1, lambda d: {"delete": d.pod()}),
    ],
)


def _demand(d: Draft) -> Step:
    """Returns the fields by which a pod competes. A node has 16 CPUs and 2 slots."""
    cpu = {"resources": {"requests": {"cpu": d.pick("7", "10")}}}
    init = {"name": "init", "image": "v1", **cpu, **d.some(0.5, restartPolicy=["Always"])}
    port = {"containerPort": 80, "hostPort": 80, **d.some(protocol=["UDP"], hostIP=["127.0.0.1", "127.0.0.2"])}
    anti = {"podAntiAffinity": {REQUIRED: [{"labelSelector": {}, "topologyKey": "host"}]}}
    disk = {"name": "disk", "iscsi": {"targetPortal": "127.0.0.1", "iqn": "iqn.2001-04.com.example:a", "lun": 0}}
    extra: Step = d.pick(
        *[{}] * 6,
        {"container": cpu},
        {"container": {"ports": [port]}},
        {"container": cpu, "pod": {"initContainers": [init]}},
        {"pod": d.pick(cpu, {"affinity": anti}, {"volumes": [disk]})},
    )
    return {"slots": d.pick(1, 1, 2), **extra}


def _prioritised(d: Draft) -> list[Step]:
    number = d.serial()
    policy = d.some(0.15, preemptionPolicy=["Never"])
    priority = {"create": f"PriorityClass/$c{number}", "value": d.pick(-100, 100, 200, 300) + number, **policy}
    fields = _demand(d) | d.some(0.4, image=["stuck"])
    pod = {"priorityClassName": f"$c{number}", **fields.pop("pod", {})} | d.some(0.2, nodeSelector=[{"rack": "r1"}])
    return [priority, d.create(f"Pod/p{number}", pod=pod, **fields)]


def _disturb(d: Draft) -> list[Step]:
    """Changes a node, to which a pod may be nominated. Kubernetes notices that only when some pod ends."""
    change: Step = d.pick(
        {"patch": d.node(), "spec": {"unschedulable": d.pick(True, True, False)}},
        {"taint": d.node(), "key": "a", "effect": "NoSchedule"},
        {"patch": d.node(), "slots": d.pick(1, 3)},
    )
    name = f"Pod/short{d.serial()}"
    short: Step = {"create": name, "pod": {"nodeName": "$n1", "terminationGracePeriodSeconds": 0}}
    return [{**change, "together": True}, {**short, "together": True}, {"delete": name}]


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
        (2, lambda d: {"delete": d.pod(), **d.some(0.6, gracePeriodSeconds=[0])}),
        (2, _disturb),
    ],
)
