"""Reads a pod's statuses and events: the words that a case waits for, and the order of the states."""

import json
import re

from cluster import Json

STATUS_LISTS = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
# Events by chance: a kubelet's cache or the node authorizer is slow, or a probe meets a container that has just exited.
NOISE = re.compile(
    r"failed to sync \w+ cache|no relationship found between node"
    r"|probe errored .*(no running task|CONTAINER_EXITED|stopped|not found$)"
)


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
        message = one.get("message", "").removeprefix("(combined from similar events): ")
        if not NOISE.search(message):
            about = one["involvedObject"].get("fieldPath", "pod")
            found.setdefault(f"{about} {one['type']} {one['reason']}", set()).add(message)
    return {key: sorted(messages) for key, messages in found.items()}


def timeline(history: list[Json]) -> dict[str, list[str]]:
    """Returns the states of the phase and of each container, in the order of their first showing, and the final one last.

    A condition comes and goes, so it has a sorted list of its states, and then the last one.
    """
    tracks: dict[str, list[str]] = {}
    conditions: dict[str, list[str]] = {}
    for pod in history:
        status = pod["status"]
        tracks.setdefault("phase", []).append(f"{status['phase']} {status.get('reason', '')}".strip())
        for one in containers(pod):
            tracks.setdefault(one["name"], []).append(_run(one))
        for one in status.get("conditions", []):
            conditions.setdefault(one["type"], []).append(f"{one['status']} {one.get('reason', '')}".strip())
    found = {
        track: [*dict.fromkeys(one for one in states if one != states[-1]), states[-1]]
        for track, states in tracks.items()
    }
    last = {one["type"] for one in history[-1]["status"].get("conditions", [])}
    return found | {
        kind: sorted({*states}) + [f"finally {states[-1]}"] * (kind in last) for kind, states in conditions.items()
    }


def _run(container: Json) -> str:
    kind, reason = _state(container)
    last = _container(container)["lastState"].get("terminated")
    flags = [flag for flag in ("started", "ready") if container.get(flag)]
    parts = [kind, reason, *flags, f"after {last['reason']}" if last else ""]
    return f"run {container['restartCount']}: {' '.join(filter(None, parts))}"


def _state(container: Json) -> tuple[str, str]:
    states = ((kind, details.get("reason", "")) for kind, details in container["state"].items())
    return next(states, ("", ""))


def _container(status: Json) -> Json:
    # Kubernetes forgets the run before a terminated one whenever it removes dead containers.
    status = status | {"lastState": {} if "terminated" in status["state"] else status.get("lastState", {})}
    return json.loads(json.dumps(status).replace(status.get("containerID", "\0"), "<the current ID>"))
