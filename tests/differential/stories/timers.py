"""Says how long a story must stay unchanged before it counts as settled.

Most reactions are immediate. For the others, a rule recognises the state in which a timer runs. The rules only make
the judge wait: they never decide what is right.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from cluster import Json

from stories.mirror import Snapshot
from stories.story import condition, dig

QUIET = 0.5
PATIENCE = 10.0
# A timer that a story sets to at most this many seconds is waited for.
SHORT = 15


@dataclass(frozen=True)
class Timer:
    """While a timer is `due`, the judge waits up to `seconds` even for sides that agree. Otherwise it waits that long
    only for sides that differ."""

    reason: str
    seconds: float
    due: bool = True


Nodes = Mapping[str, str]
Rule = Callable[[Json, Snapshot, Nodes], Iterator[Timer]]


def _is_short(seconds: int | None) -> bool:
    return seconds is not None and seconds <= SHORT


def _taints(node: Json, effect: str) -> set[str]:
    return {taint["key"] for taint in dig(node, "spec", "taints") or [] if taint["effect"] == effect}


def _node(node: Json, _: Snapshot, states: Nodes) -> Iterator[Timer]:
    ready = condition(node, "Ready").get("status")
    if states.get(node["metadata"]["name"]) == "silent" and ready != "Unknown":
        yield Timer("grace period", 60)
    key = "node.kubernetes.io/unreachable" if ready == "Unknown" else "node.kubernetes.io/not-ready"
    tainted = (_taints(node, "NoSchedule") | _taints(node, "NoExecute")) & {"node.kubernetes.io/not-ready", key}
    if tainted if ready == "True" else key not in _taints(node, "NoExecute"):
        yield Timer(f"taints for {ready}", 15)


def _pod(pod: Json, snapshot: Snapshot, _: Nodes) -> Iterator[Timer]:
    spec, is_deleted = pod["spec"], "deletionTimestamp" in pod["metadata"]
    if "nodeName" not in spec:
        if not condition(pod, "PodScheduled") and not is_deleted and spec["schedulerName"] == "default-scheduler":
            yield Timer("first scheduling", PATIENCE)
        yield Timer("scheduler's back-off or pod collector's period", 25 if is_deleted else 15, due=False)
    elif not (node := snapshot.objects.get(("Node", spec["nodeName"]))):
        yield Timer("pod collector's quarantine", 90)
    elif is_deleted:
        if "node.kubernetes.io/out-of-service" in _taints(node, "NoExecute") | _taints(node, "NoSchedule"):
            yield Timer("pod collector's period", 25)
    elif pod["status"]["phase"] == "Failed":
        if {owner["kind"] for owner in pod["metadata"].get("ownerReferences", [])} & {"DaemonSet", "StatefulSet"}:
            yield Timer("back-off after a failure", PATIENCE)
    elif keys := _taints(node, "NoExecute"):
        for toleration in spec.get("tolerations", []):
            if _is_short(seconds := toleration.get("tolerationSeconds")) and toleration.get("key", "") in {"", *keys}:
                yield Timer("toleration", seconds + 3)


def _job(job: Json, *_: object) -> Iterator[Timer]:
    spec, status = job["spec"], job.get("status", {})
    if any(condition(job, name).get("status") == "True" for name in ("Complete", "Failed")):
        if _is_short(seconds := spec.get("ttlSecondsAfterFinished")):
            yield Timer("time to live", seconds + 3)
    elif not spec.get("suspend") and "deletionTimestamp" not in job["metadata"]:
        if _is_short(seconds := spec.get("activeDeadlineSeconds")) and not condition(job, "FailureTarget"):
            yield Timer("deadline", seconds + 3)
        if failed := status.get("failed"):
            missing = spec.get("completions", spec["parallelism"]) - status.get("succeeded", 0)
            is_short_of_pods = status.get("active", 0) < min(spec["parallelism"], missing)
            due = is_short_of_pods and not status.get("terminating") and "failedIndexes" not in status
            yield Timer(f"back-off {failed}", 5 + 10 * 2 ** min(failed - 1, 3), due and failed < 3)


def _workload(item: Json, *_: object) -> Iterator[Timer]:
    spec, status = item["spec"], item.get("status", {})
    if status.get("observedGeneration") != item["metadata"]["generation"]:
        yield Timer("first sync", 3)
    ready = status.get("readyReplicas", status.get("numberReady", 0))
    available = status.get("availableReplicas", status.get("numberAvailable", 0))
    if _is_short(seconds := spec.get("minReadySeconds")) and ready != available:
        yield Timer("minReadySeconds", seconds + 3)
    progress = condition(item, "Progressing")
    is_rolling = progress.get("status") == "True" and progress.get("reason") != "NewReplicaSetAvailable"
    if _is_short(seconds := spec.get("progressDeadlineSeconds")) and is_rolling:
        yield Timer("progress deadline", seconds + 4)


def _claim(claim: Json, snapshot: Snapshot, _: Nodes) -> Iterator[Timer]:
    """The binder looks at a waiting claim again only every 15 s."""
    own = snapshot.objects.get(("PersistentVolume", claim["spec"].get("volumeName")))
    if dig(claim, "status", "phase") != "Bound" or not dig(own, "spec", "claimRef"):
        yield Timer("binder's period", 20, due=False)
        for volume in snapshot.all("PersistentVolume"):
            is_newer = int(volume["metadata"]["resourceVersion"]) > int(claim["metadata"]["resourceVersion"])
            if is_newer and dig(volume, "status", "phase") == "Available":
                yield Timer(f"binder's period for {volume['metadata']['name']}", 17)


def _namespace(namespace: Json, *_: object) -> Iterator[Timer]:
    if "deletionTimestamp" in namespace["metadata"]:
        yield Timer("namespace deletion", 40, due=not dig(namespace, "status", "conditions"))


RULES: dict[str, Rule] = {
    "Node": _node,
    "Pod": _pod,
    "Job": _job,
    "PersistentVolumeClaim": _claim,
    "Namespace": _namespace,
    **dict.fromkeys(["Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet"], _workload),
}
# The Job controller collects the changes of pods for a second.
QUIET_WITH = {"Job": 1.25}


def timers(snapshot: Snapshot, nodes: Nodes) -> Iterator[Timer]:
    for (kind, name), item in snapshot.objects.items():
        for timer in RULES[kind](item, snapshot, nodes) if kind in RULES else ():
            yield Timer(f"{name}: {timer.reason}", timer.seconds, timer.due)
    if any("FailedCreate" in event for event in snapshot.view.details["events"]):
        yield Timer("retry of a refused pod", 45, due=False)


def quiet(snapshot: Snapshot) -> float:
    """Returns the seconds without a change after which equal sides have settled."""
    return max(QUIET, *(QUIET_WITH.get(kind, 0.0) for kind, _ in snapshot.objects), 0.0)
