"""Performs the steps of a story. The first key of a step names its action and its target."""

from collections.abc import Callable

from cluster import Failure, Json

from stories import driver, manifests
from stories.kinds import KINDS
from stories.kubelet import POD_STATES, PRESSURES, Kubelets, node_conditions
from stories.mirror import Snapshot
from stories.stage import Stage
from stories.story import Step, Story, line, merge

# Keys that direct the judge, and are no part of a request.
DIRECTIONS = ("together", "rounds")
STATES = {"report": POD_STATES, "kubelet": ("ready", "notready", "silent", *PRESSURES)}
Answer = tuple[int, Json]
DONE: Answer = (200, None)


class Actor:
    """The user, the kubelets and the storage driver of one side."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.kubelets = Kubelets(stage)

    def perform(self, step: Step) -> list[Answer]:
        """Returns the API server's answers. A target that does not exist has none."""
        (action, target), *rest = step.items()
        fields = {key: value for key, value in rest if key not in DIRECTIONS}
        if owners := fields.pop("owners", None):
            fields = {**fields, "metadata": {**fields.get("metadata", {}), "ownerReferences": self._owners(owners)}}
        if action == "wait":
            return []
        if action == "create":
            return [self._create(target, fields)]
        kind, items = self.stage.find(target)
        return [ACTIONS[action](self, kind, item, fields) for item in items]

    def round(self, snapshot: Snapshot) -> bool:
        """Returns whether the kubelets or the driver had anything to do."""
        return any([self.kubelets.round(snapshot), driver.round(self.stage, snapshot)])

    def _owners(self, owners: list[Json]) -> list[Json]:
        """An owner is a target, or a map with the target in `of` and more fields of the reference."""
        references = []
        for owner in owners:
            fields = {"of": owner} if isinstance(owner, str) else dict(owner)
            kind, items = self.stage.find(fields.pop("of"))
            identities = [{key: item["metadata"][key] for key in ("name", "uid")} for item in items]
            references += [{"apiVersion": KINDS[kind].version, "kind": kind, **one, **fields} for one in identities]
        return references

    def _create(self, target: str, fields: Step) -> Answer:
        kind, _, name = target.partition("/")
        item = manifests.create(kind, name, fields)
        if kind == "Node":
            item = merge(item, {"status": {"conditions": node_conditions("ready")}})
        code, answer = self.stage.send("POST", kind, "", item)
        if kind == "Node" and code < 300:
            self.kubelets.register(answer["metadata"]["name"])
        return code, answer


def _patch(actor: Actor, kind: str, item: Json, fields: Step) -> Answer:
    patch = manifests.patch(kind, fields, item)
    return actor.stage.send("PATCH", kind, item["metadata"]["name"] + "/status" * ("status" in patch), patch)


def _resize(actor: Actor, kind: str, item: Json, fields: Step) -> Answer:
    return actor.stage.send("PATCH", kind, f"{item['metadata']['name']}/resize", manifests.patch(kind, fields, item))


def _delete(actor: Actor, kind: str, item: Json, options: Step) -> Answer:
    if kind == "Node":
        actor.kubelets.forget(item["metadata"]["name"])
    return actor.stage.send("DELETE", kind, item["metadata"]["name"], options)


def _evict(actor: Actor, kind: str, item: Json, options: Step) -> Answer:
    name = item["metadata"]["name"]
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}, "deleteOptions": options}
    return actor.stage.send("POST", kind, f"{name}/eviction", eviction)


def _retaint(adds: bool) -> Callable[[Actor, str, Json, Step], Answer]:
    def retaint(actor: Actor, kind: str, item: Json, taint: Step) -> Answer:
        name = item["metadata"]["name"]
        while True:
            code, node = actor.stage.send("GET", kind, name)
            if code >= 300:
                return code, node
            identity = {key: taint[key] for key in ("key", "effect") if key in taint}
            others = [one for one in node["spec"].get("taints", []) if not identity.items() <= one.items()]
            version = {"resourceVersion": node["metadata"]["resourceVersion"]}
            patch = {"metadata": version, "spec": {"taints": others + [taint] * adds}}
            if (answer := actor.stage.send("PATCH", kind, name, patch))[0] != 409:
                return answer

    return retaint


def _kubelet(actor: Actor, _: str, node: Json, fields: Step) -> Answer:
    actor.kubelets.set_node(node["metadata"]["name"], fields["state"])
    return DONE


def _report(actor: Actor, _: str, pod: Json, fields: Step) -> Answer:
    actor.kubelets.report(pod, fields["state"], fields)
    return DONE


ACTIONS: dict[str, Callable[[Actor, str, Json, Step], Answer]] = {
    "patch": _patch,
    "resize": _resize,
    "delete": _delete,
    "evict": _evict,
    "taint": _retaint(adds=True),
    "untaint": _retaint(adds=False),
    "kubelet": _kubelet,
    "report": _report,
}


def check(story: Story) -> None:
    """Refuses a story with an unknown action, kind or state."""
    for step in story:
        action, target = next(iter(step.items()))
        kind, _, name = str(target).partition("/")
        if action not in ("create", "wait", *ACTIONS):
            raise Failure(f"{line(step)}: the first key must be create, wait or one of {', '.join(ACTIONS)}")
        if action != "wait" and not (kind in KINDS and name):
            raise Failure(f"{line(step)}: the target must be KIND/NAME, with one of {', '.join(KINDS)}")
        if action == "create" and not KINDS[kind].namespaced and not name.startswith("$"):
            raise Failure(f"{line(step)}: the name of a {kind} must start with $, to keep stories apart")
        if action in STATES and step.get("state") not in STATES[action]:
            raise Failure(f"{line(step)}: `state` must be one of {', '.join(STATES[action])}")
