"""PodDisruptionBudgets and evictions. A story has one budget: Kubernetes updates an arbitrary one of several."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

BUDGET = "PodDisruptionBudget/pdb"


def _limit(d: Draft) -> Json:
    return {d.pick("minAvailable", "maxUnavailable"): d.pick(0, 1, 2, "50%", "100%")}


def _budget(d: Draft) -> Step:
    expression = {"key": "app", "operator": "In", "values": [d.app()]}
    selector = d.pick({"matchLabels": {"app": d.app()}}, {"matchExpressions": [expression]}, {})
    policy = d.some(unhealthyPodEvictionPolicy=["AlwaysAllow", "IfHealthyBudget"])
    return {"create": BUDGET, "spec": {"selector": selector, **_limit(d), **policy}}


BUDGETS = Subject(
    _budget,
    [
        (6, lambda d: {"evict": d.pod(), **d.some(rounds=[0])}),
        (2, lambda d: {"patch": BUDGET, "spec": {"minAvailable": None, "maxUnavailable": None, **_limit(d)}}),
        (1, lambda d: {"patch": BUDGET, "spec": {"unhealthyPodEvictionPolicy": d.pick("AlwaysAllow", None)}}),
        (1, lambda d: {"patch": BUDGET, "spec": {"selector": d.pick(None, {})}}),
    ],
    (("deployments", "replicasets", "statefulsets", "daemonsets"), ("pods",)),
)
