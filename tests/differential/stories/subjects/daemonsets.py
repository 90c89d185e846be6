"""DaemonSets."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

SET = "DaemonSet/ds"


def _strategy(d: Draft) -> Json:
    surge, unavailable = d.pick((0, 1), (0, 2), (0, "100%"), (1, 0), ("100%", 0))
    rolling = {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
    return d.pick(rolling, rolling, rolling, {"type": "OnDelete", "rollingUpdate": None})


def _opening(d: Draft) -> Step:
    spec = d.some(updateStrategy=[_strategy(d)], revisionHistoryLimit=[0, 1], minReadySeconds=[2])
    return d.create(SET, spec=spec, pod=d.some(0.2, nodeSelector=[{"rack": "r1"}], hostNetwork=[True]))


DAEMON_SETS = Subject(
    _opening,
    [
        (4, lambda d: {"patch": SET, "image": d.pick("v1", "v2", "v3", "v4", d.image())}),
        (1, lambda d: {"patch": SET, "spec": {d.pick("minReadySeconds", "revisionHistoryLimit"): d.pick(0, 2)}}),
        (1, lambda d: {"patch": SET, "image": "v5", "rounds": 2}),
        (2, lambda d: {"patch": SET, "spec": {"updateStrategy": _strategy(d)}}),
        (2, lambda d: {"patch": SET, "pod": {"nodeSelector": {"rack": d.pick("r1", "r2", None)}}}),
        (1, lambda d: {"patch": SET, "pod": {"tolerations": [{"key": "a", "operator": "Exists"}]}}),
        (2, lambda d: {"patch": d.node(), "metadata": {"labels": {"rack": d.pick("r1", "r2")}}}),
        (1, lambda d: {"taint": d.node(), "key": "a", "effect": d.pick("NoSchedule", "NoExecute")}),
    ],
    ((), ("pods", "owners", "nodes")),
)
