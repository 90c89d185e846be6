"""Reads a pod's statuses and events: the words that a case waits for, and the order of the states."""

import json
import re
from collections.abc import Iterator

from cluster import Json

STATUS_LISTS = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
# Kubernetes' kubelet polls the runtime and merges updates, so it may skip these states. A `wait` still compares them.
SKIPPABLE = re.compile(
    r"^\S+ run \d+: running|^\S+ run \d+: terminated .*\(not the last\)"
    r"|^\S+ run \d+: waiting (ErrImagePull|ImagePullBackOff|CrashLoopBackOff|RunContainerError|PostStartHookError)"
    r"|^phase: Running|^(Ready|ContainersReady): (True|False ContainersNotReady)"
    r"|^(PodReadyToStartContainers|PodResizeInProgress): "
)
# Kubernetes' kubelet records this when its own cache is slow.
NOISE = re.compile(r"failed to sync \w+ cache")


def containers(pod: Json) -> list[Json]:
    """Returns the statuses of all kinds of containers."""
    return [one for key in STATUS_LISTS for one in pod["status"].get(key, [])]


def words(pod: Json) -> set[str]:
    """Returns what holds for the pod, in the words of a `wait`."""
    status = pod["status"]
    found = {status["phase"], status.get("reason", ""), f"generation={status.get('observedGeneration')}"}
    if "deletionTimestamp" in pod["metadata"]:
        found.add("Terminating")
    for one in status.get("conditions", []):
        found |= {one["type"] if one["status"] == "True" else "", f"{one['type']}={one.get('reason')}"}
    for one in containers(pod):
        name, (kind, reason) = one["name"], _state(one)
        found |= {f"{name}={kind}", f"{name}={reason}", f"{name}.restarts={one['restartCount']}"}
        found |= {f"{name}.{flag}" for flag in ("ready", "started") if one.get(flag)}
        found |= {f"{name}.{key}={value}" for key, value in one.get("resources", {}).get("limits", {}).items()}
    return found


def whole(pod: Json) -> Json:
    """Returns the status with maps for its lists, so that a difference has a name."""
    status = dict(pod["status"])
    conditions = status.pop("conditions", [])
    lists = {key: {one["name"]: _container(one) for one in status[key]} for key in STATUS_LISTS if key in status}
    order = {key: " ".join(one) for key, one in lists.items()}
    order["conditions"] = " ".join(one["type"] for one in conditions)
    return status | lists | {"conditions": {one["type"]: one for one in conditions}, "order": order}


def events(all_events: list[Json]) -> Json:
    """Returns the messages by container, type and reason."""
    found: dict[str, set[str]] = {}
    for one in all_events:
        if not NOISE.search(one.get("message", "")):
            about = one["involvedObject"].get("fieldPath", "pod")
            found.setdefault(f"{about} {one['type']} {one['reason']}", set()).add(one.get("message", ""))
    return {key: sorted(messages) for key, messages in found.items()}


def timeline(history: list[Json]) -> dict[str, list[str]]:
    """Returns the states of the phase, of each condition and of each container, in the order of their first showing."""
    tracks: dict[str, list[str]] = {}
    for pod in history:
        for track, state in _states(pod):
            if state not in tracks.setdefault(track, []):
                tracks[track].append(state)
    return {track: [_mark(state, states) for state in states] for track, states in tracks.items()}


def aligned(own: dict[str, list[str]], other: dict[str, list[str]]) -> dict[str, str]:
    """Returns a timeline without the skippable states that the other side has skipped."""
    kept = {
        track: [state for state in states if state in other.get(track, []) or not SKIPPABLE.search(state)]
        for track, states in own.items()
    }
    return {track: "; ".join(states).replace(f"{track} ", "") for track, states in kept.items() if states}


def _states(pod: Json) -> Iterator[tuple[str, str]]:
    status = pod["status"]
    yield "phase", f"phase: {status['phase']} {status.get('reason', '')}".strip()
    for one in status.get("conditions", []):
        yield one["type"], f"{one['type']}: {one['status']} {one.get('reason', '')}".strip()
    for one in containers(pod):
        last = one.get("lastState", {}).get("terminated")
        flags = [flag for flag in ("started", "ready") if one.get(flag)]
        parts = [*_state(one), *flags, f"after {last['reason']}" if last else ""]
        yield one["name"], f"{one['name']} run {one['restartCount']}: {' '.join(filter(None, parts))}"


def _mark(state: str, states: list[str]) -> str:
    is_passing = ": terminated" in state and state != states[-1]
    return f"{state} (not the last)" if is_passing else state


def _state(container: Json) -> tuple[str, str]:
    states = ((kind, details.get("reason", "")) for kind, details in container["state"].items())
    return next(states, ("", ""))


def _container(status: Json) -> Json:
    return json.loads(json.dumps(status).replace(status.get("containerID", "\0"), "<the current ID>"))
