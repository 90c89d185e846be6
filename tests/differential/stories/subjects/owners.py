"""Deletions with each propagation policy: of workloads, and in graphs of owner references."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject, nothing

POLICIES = ("Background", "Foreground", "Orphan")
HOLD = {"finalizers": ["example.com/hold"]}


def _recreate(d: Draft) -> list[Step]:
    """The new workload finds what the old one has orphaned."""
    app = d.app()
    target = f"{d.apps[app]}/{app}"
    # In Kubernetes, the controllers of these kinds race with the garbage collector during a foreground deletion.
    policies = [one for one in POLICIES if one != "Foreground" or d.apps[app] not in ("StatefulSet", "CronJob")]
    return [{"delete": target, "propagationPolicy": d.pick(*policies)}, d.creation(target)]


OWNERS = Subject(
    nothing,
    [(3, _recreate), (1, lambda d: {"patch": d.pod(), "metadata": {"ownerReferences": None}})],
    (("deployments", "replicasets", "statefulsets", "daemonsets", "jobs"), ()),
)

MAPS = [f"ConfigMap/{name}" for name in "abcde"]


def _owners(d: Draft, among: list[str]) -> list[Json]:
    chosen = d.random.sample(among, min(len(among), d.pick(1, 1, 2)))
    return [{"of": owner, **d.some(0.6, blockOwnerDeletion=[True])} for owner in chosen]


def _graph(d: Draft) -> list[Step]:
    """Only a leaf has a finalizer, because Kubernetes takes an owner that has outlived its dependents for a cycle."""
    steps: list[Step] = [{"create": name, "owners": _owners(d, MAPS[:index])} for index, name in enumerate(MAPS)]
    steps += [_reown(d) for _ in range(d.pick(0, 1, 2))]
    steps.append({"create": "ConfigMap/held", "owners": _owners(d, MAPS), "metadata": HOLD})
    pod = {"create": "Pod/p1", "owners": _owners(d, MAPS), **d.some(image=["stuck"])}
    return [*({**step, "together": True} for step in steps), pod]


def _reown(d: Draft) -> Step:
    """The new owners may form a cycle."""
    name = d.pick(*MAPS)
    return {"patch": name, "owners": _owners(d, [other for other in MAPS if other != name])}


def _dangling(d: Draft) -> Step:
    wrong = d.pick({"uid": "00000000-0000-0000-0000-000000000000"}, {"name": "absent"}, {"kind": "Secret"})
    return {"create": f"ConfigMap/x{d.serial()}", "owners": [{"of": d.pick(*MAPS), **wrong}]}


GARBAGE = Subject(
    _graph,
    [
        (6, lambda d: {"delete": d.pick(*MAPS), "propagationPolicy": d.pick(*POLICIES)}),
        (2, lambda d: {"patch": "ConfigMap/held", "metadata": {"finalizers": None}}),
        (1, _dangling),
        (1, lambda d: {"create": f"ConfigMap/x{d.serial()}", "owners": [d.node()]}),
        (1, lambda d: {"report": "Pod/p1", "state": "failed"}),
        (1, lambda d: {"delete": d.pick("ServiceAccount/default", "ConfigMap/kube-root-ca.crt")}),
    ],
)
