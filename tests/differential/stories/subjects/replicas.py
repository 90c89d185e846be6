"""Deployments, ReplicaSets and ReplicationControllers."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

DEPLOYMENT = "Deployment/deploy"
AROUND = ("pods", "pods", "owners", "nodes")


def _strategy(d: Draft) -> Json:
    surge, unavailable = d.pick((1, 0), (0, 1), (2, 1), ("50%", "50%"), ("100%", 0), (0, "100%"), ("10%", "10%"))
    rolling = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
    return d.pick(rolling, rolling, {"type": "Recreate", "rollingUpdate": None})


def _expression(app: str) -> Json:
    return {"matchLabels": None, "matchExpressions": [{"key": "app", "operator": "In", "values": [app]}]}


def _deployment(d: Draft) -> Step:
    options = d.some(strategy=[_strategy(d)], revisionHistoryLimit=[0, 1], minReadySeconds=[500])
    options |= d.some(0.15, paused=[True], selector=[_expression("deploy")])
    return d.create(DEPLOYMENT, spec={"replicas": d.pick(1, 2, 3, 4), **options})


def _restart(d: Draft) -> Json:
    return {"template": {"metadata": {d.pick("labels", "annotations"): {"run": f"r{d.serial()}"}}}}


def _roll_back(d: Draft) -> Step:
    annotations = {"deprecated.deployment.rollback.to": d.pick("0", "1", "2")}
    return {"patch": DEPLOYMENT, "metadata": {"annotations": annotations}}


DEPLOYMENTS = Subject(
    _deployment,
    [
        (5, lambda d: {"patch": DEPLOYMENT, "image": d.image()}),
        (2, lambda d: {"patch": DEPLOYMENT, "image": d.image(), "rounds": d.pick(0, 1)}),
        (4, lambda d: {"patch": DEPLOYMENT, "spec": {"replicas": d.pick(0, 1, 2, 3, 5)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "image": d.image(), "spec": {"replicas": d.pick(1, 3)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "spec": _restart(d)}),
        (1, _roll_back),
        (2, lambda d: {"patch": DEPLOYMENT, "spec": {"paused": d.pick(True, False)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "spec": {"strategy": _strategy(d)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "spec": {"revisionHistoryLimit": d.pick(0, 1)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "spec": {"minReadySeconds": d.pick(0, 2)}}),
        (1, lambda d: {"patch": DEPLOYMENT, "spec": {"progressDeadlineSeconds": 4, "minReadySeconds": 0}}),
        (1, lambda d: {"patch": DEPLOYMENT, "metadata": {"annotations": {"kubernetes.io/change-cause": d.image()}}}),
        (1, lambda d: {"delete": f"ReplicaSet/deploy#{d.pick(0, -1)}"}),
    ],
    ((), AROUND),
)


def _set(d: Draft) -> str:
    return "ReplicaSet/rs" if "rs" in d.apps else "ReplicationController/rc"


def _replica_set(d: Draft) -> Step:
    spec = {"replicas": d.pick(1, 2, 3), **d.some(minReadySeconds=[2, 600])}
    image = d.some(image=["refused", "failed", "succeeded", "stuck", "fresh"])
    return d.create(d.pick("ReplicaSet/rs", "ReplicationController/rc"), spec=spec, **image)


def _cost(d: Draft) -> Step:
    annotations = {"controller.kubernetes.io/pod-deletion-cost": str(d.pick(-1, 1) * d.serial())}
    return {"patch": d.pod(_set(d).partition("/")[2]), "metadata": {"annotations": annotations}}


REPLICA_SETS = Subject(
    _replica_set,
    [
        (5, lambda d: {"patch": _set(d), "spec": {"replicas": d.pick(0, 1, 2, 4)}}),
        (2, lambda d: {"patch": _set(d), "image": d.image()}),
        (1, lambda d: {"patch": _set(d), "spec": {"minReadySeconds": d.pick(0, 600)}}),
        (1, lambda d: {"patch": _set(d), "spec": _restart(d)}),
        (1, _cost),
    ],
    ((), AROUND),
)
