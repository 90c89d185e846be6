"""PodDisruptionBudgets and evictions."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

BUDGET = "PodDisruptionBudget/pdb"


def _limit(d: Draft) -> Json:
    return {d.pick("minAvailable", "maxUnavailable"): d.pick(0, 1, 2, "50%", "100%")}


def _budget(d: Draft, target: str = BUDGET) -> Step:
    selector = d.pick({"matchLabels": {"app": d.app()}}, {"matchLabels": {"app": d.app()}}, {})
    policy = d.some(unhealthyPodEvictionPolicy=["AlwaysAllow", "IfHealthyBudget"])
    return {"create": target, "spec": {"selector": selector, **_limit(d), **policy}}


BUDGETS = Subject(
    _budget,
    [
        (6, lambda d: {"evict": d.pod(), **d.some(rounds=[0])}),
        (2, lambda d: {"patch": BUDGET, "spec": {"minAvailable": None, "maxUnavailable": None, **_limit(d)}}),
        (1, lambda d: _budget(d, f"{BUDGET}{d.serial()}")),
    ],
    (("deployments", "replicasets", "statefulsets", "daemonsets"), ("pods",)),
)
