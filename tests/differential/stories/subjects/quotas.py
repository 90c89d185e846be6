"""ResourceQuotas and LimitRanges."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

QUOTA = "ResourceQuota/quota"
COMPUTE: dict[str, list[Json]] = {"pods": [2, 4], "requests.cpu": ["500m", 2], "limits.memory": ["1Gi"]}
COUNTS: dict[str, list[Json]] = {
    "count/pods": [5],
    "configmaps": [2],
    "services": [1],
    "count/replicasets.apps": [1],
    "persistentvolumeclaims": [1],
    "requests.storage": ["1Gi"],
    "requests.example.com/slot": [2],
}


def _quota(d: Draft, target: str = QUOTA) -> Step:
    scope = d.pick("", "", "", "BestEffort", "NotBestEffort", "Terminating", "NotTerminating")
    hard = {"pods": d.pick(2, 3, 6)} | ({} if scope == "BestEffort" else d.some(0.4, **COMPUTE))
    return {
        "create": target,
        "spec": {"hard": hard, "scopes": [scope]} if scope else {"hard": hard | d.some(0.5, **COUNTS)},
    }


def _resources(d: Draft) -> Json:
    return {"resources": d.some(0.8, requests=[{"cpu": "100m"}, {"cpu": "400m"}], limits=[{"memory": "300Mi"}])}


def _pod(d: Draft) -> Step:
    first = {"name": "i", "image": "v1", **_resources(d), **d.some(restartPolicy=["Always"])}
    pod = d.some(0.3, activeDeadlineSeconds=[3600], initContainers=[[first]])
    return d.create(f"Pod/p{d.serial()}", container=_resources(d), pod=pod, **d.some(0.2, slots=[1], image=["stuck"]))


def _limits(d: Draft) -> Step:
    limit = {"type": "Container", "default": {"memory": "200Mi"}, "defaultRequest": {"cpu": "100m"}}
    return {"create": f"LimitRange/limits{d.serial()}", "spec": {"limits": [limit | d.some(min=[{"cpu": "50m"}])]}}


def _replica_set(d: Draft) -> Step:
    return d.create("ReplicaSet/rs", spec={"replicas": d.pick(2, 4)}, container=_resources(d))


QUOTAS = Subject(
    lambda d: [_pod(d), _quota(d)],
    [
        (4, _pod),
        (1, _limits),
        (1, _replica_set),
        (1, lambda d: _quota(d, f"{QUOTA}{d.serial()}")),
        (1, lambda d: {"patch": QUOTA, "spec": {"hard": {"pods": d.pick(1, 8), "requests.cpu": None}}}),
        (2, lambda d: {"create": f"{d.pick('ConfigMap', 'Service', 'PersistentVolumeClaim')}/o{d.pick(1, 2)}"}),
        (1, lambda d: {"delete": f"{d.pick('ConfigMap', 'Service', 'PersistentVolumeClaim')}/o1"}),
        (2, lambda d: {"report": d.pod(), "state": d.pick("failed", "succeeded")}),
        (2, lambda d: {"delete": d.pod()}),
    ],
)
