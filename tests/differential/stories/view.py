"""Reduces a story's objects to what a user can see and Kubernetes determines.

`essence` removes the values that differ by nature from one object, and `Names` replaces generated names.
"""

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from cluster import Json

from stories.kinds import KINDS
from stories.manifests import RANK_TAINT
from stories.story import condition, dig, merge

Key = tuple[str, str]

TIME = re.compile(r"(Time|Timestamp|At|timeAdded)$")
RANDOM = "[bcdfghjklmnpqrstvwxz2456789]"
GENERATED = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "UID"),
    (re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z"), "TIME"),
    (re.compile(r"198\.18\.\d+\.\d+"), "IP"),
    (re.compile(rf"-{RANDOM}{{5}}\b"), "-*"),
]
HASH_LABELS = ("pod-template-hash", "controller.kubernetes.io/hash", "controller-revision-hash")
TRIGGER_TIME = {"metadata": {"annotations": {"endpoints.kubernetes.io/last-change-trigger-time": None}}}

# By kind, a merge patch that removes the fields that the judge writes or that are allocated at random.
UNSEEN: dict[str, Json] = {
    "Pod": {
        "spec": {"nodeName": None},
        "status": dict.fromkeys(["containerStatuses", "initContainerStatuses", "podIP", "podIPs"]),
    },
    "Node": {
        "spec": {"podCIDR": None, "podCIDRs": None},
        "status": dict.fromkeys(["nodeInfo", "daemonEndpoints", "capacity", "allocatable", "volumesInUse"]),
    },
    "Service": {"spec": None},
    "Endpoints": TRIGGER_TIME,
    "EndpointSlice": TRIGGER_TIME,
    "ControllerRevision": {"data": None},
}


def _scrub(value: Json, generation: int | None) -> Json:
    if isinstance(value, list):
        return [_scrub(one, generation) for one in value]
    if not isinstance(value, dict):
        return value
    kept = {}
    for key, one in value.items():
        if one is None or one == [] or one == {} or key == "resourceVersion":
            continue
        if key == "conditions" and isinstance(one, list):
            one = {entry["type"]: entry for entry in one}
        elif key == "observedGeneration":
            one = "current" if one == generation else "old"
        elif TIME.search(key):
            one = "TIME"
        kept[key] = _scrub(one, generation)
    return kept


def essence(kind: str, item: Json) -> Json:
    """Returns the compared fields of an object."""
    metadata = item["metadata"]
    fields = ("labels", "annotations", "finalizers", "ownerReferences", "deletionTimestamp")
    shown = {**item, "metadata": {key: metadata.get(key) for key in fields}, "kind": None, "apiVersion": None}
    seen = _scrub(merge(shown, UNSEEN.get(kind, {})), metadata.get("generation"))
    if path := KINDS[kind].template:
        template = dig(seen, *path) or {}
        template["spec"] = {"images": [one["image"] for one in dig(template, "spec", "containers") or []]}
    if kind in ("ConfigMap", "Secret"):
        seen["data"] = dict.fromkeys(seen.get("data", {}), "DATA")
    if kind == "Pod":
        return _pod(seen, item["spec"].get("nodeName"))
    if kind == "Node":
        taints = dig(seen, "spec", "taints") or []
        seen.setdefault("spec", {})["taints"] = {
            f"{one['key']}:{one['effect']}": one for one in taints if not one["key"].startswith(RANK_TAINT)
        }
    if kind in ("Endpoints", "EndpointSlice"):
        return json.loads(re.sub(r'"nodeName": "[^"]+"', '"nodeName": "NODE"', json.dumps(seen)))
    return seen


def _pod(seen: Json, node: str | None) -> Json:
    # The scheduler's message counts the nodes of other stories.
    if dig(seen, "status", "conditions", "PodScheduled", "reason") == "Unschedulable":
        seen["status"]["conditions"]["PodScheduled"].pop("message", None)
    # Unlike 1.34, 1.35 clears a nomination at the binding, and nominates a pod that waits for its claims.
    if node or any(one.keys() & {"persistentVolumeClaim", "ephemeral"} for one in seen["spec"].get("volumes", [])):
        seen["status"].pop("nominatedNodeName", None)
    return json.loads(json.dumps(seen).replace(node, "NODE")) if node else seen


def state(kind: str, item: Json) -> str:
    """Returns an object's state in a few words."""
    words = [dig(item, "status", "phase") or "exists"]
    if kind == "Pod":
        words += ["ready"] * (condition(item, "Ready").get("status") == "True")
        words += ["unbound"] * ("nodeName" not in item["spec"])
    return " ".join(words + ["terminating"] * ("deletionTimestamp" in item["metadata"]))


def name_of(kind: str, item: Json) -> str:
    """Returns an object's name. An attachment, whose name is a hash, is named after its volume and node."""
    if kind == "VolumeAttachment":
        return f"{dig(item, 'spec', 'source', 'persistentVolumeName')}@{item['spec']['nodeName']}"
    return str(item["metadata"]["name"])


class Names:
    """Replaces the prefix by `$`, random suffixes by `*`, and template hashes by `h1`, `h2`, … in their order."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._hashes: dict[str, str] = {}

    def learn(self, kind: str, item: Json) -> None:
        if kind in ("ReplicaSet", "ControllerRevision"):
            for label in HASH_LABELS:
                if (value := dig(item, "metadata", "labels", label)) and value not in self._hashes:
                    self._hashes = {**self._hashes, value: f"h{len(self._hashes) + 1}"}

    def text(self, text: str) -> str:
        text = text.replace(self._prefix, "$")
        for value, alias in self._hashes.items():
            text = text.replace(value, alias)
        for pattern, replacement in GENERATED:
            text = pattern.sub(replacement, text)
        return text

    def tree(self, tree: Json) -> Json:
        return _sorted(json.loads(self.text(json.dumps(tree))))


def _sorted(value: Json) -> Json:
    if isinstance(value, dict):
        return {key: _sorted(value[key]) for key in sorted(value)}
    return sorted(map(_sorted, value), key=json.dumps) if isinstance(value, list) else value


@dataclass(frozen=True)
class View:
    """One side of a story.

    `outline` has the objects, their states, and the nodes of each app; `details` has their fields and events.
    `choices` says which pod is on which node. Kubernetes leaves that open, but later steps depend on it.
    """

    outline: Json
    details: Json
    choices: list[str]


def view(objects: Mapping[Key, Json], seen: Mapping[Key, Json], events: Iterable[str], names: Names) -> View:
    """`seen` has the essence of each object after `Names.tree`. An event is `KIND/NAME/TYPE REASON`."""
    groups: dict[str, list[tuple[str, Json]]] = defaultdict(list)
    nodes: dict[str, list[str]] = defaultdict(list)
    choices = []
    for (kind, name), item in objects.items():
        alias = names.text(name)
        groups[f"{kind}/{alias}"].append((state(kind, item), seen[kind, name]))
        if kind == "Pod" and (node := names.text(item["spec"].get("nodeName", ""))):
            choices.append(f"{alias} {node} {state(kind, item)}")
            app = dig(item, "metadata", "labels", "app") or alias
            # A DaemonSet may surge on any of its nodes.
            if node not in nodes[app] or "matchFields" not in str(item["spec"].get("affinity")):
                nodes[app].append(node)
    outline = {
        "objects": {name: _count(one for one, _ in members) for name, members in groups.items()},
        "nodes": {app: " ".join(sorted(found)) for app, found in nodes.items()},
    }
    details = {name: _distinct(members) for name, members in groups.items()}
    return View(outline, {**details, "events": {names.text(event): True for event in events}}, sorted(choices))


def _count(states: Iterable[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(Counter(states).items()))


def _distinct(members: list[tuple[str, Json]]) -> Json:
    """Returns the fields of one object, or those of several objects with one name as a list in a fixed order."""
    if len(members) == 1:
        return members[0][1]
    return [fields for _, fields in sorted(members, key=lambda member: (member[0], json.dumps(member[1])))]
