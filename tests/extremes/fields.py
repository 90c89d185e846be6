"""Stores objects with the extremes of each field: one object for each value, and one with all values of a round.

Pods are costly, so they get only the latter, and each of their seeds has fields that do not hide each other.
"""

import json
from pathlib import Path
from typing import Any

import yaml
from cluster import Cluster
from table import REPOSITORY, ROUNDS, VALUES, Leaf, Table, get

# Workloads that ask for many pods go to CAPPED, which has a quota. Quotas and LimitRanges go to LIMITED.
NAMESPACES = [FREE, CAPPED, LIMITED, PODS] = ["free", "capped", "limited", "pods"]
SAMPLES = [
    "src/model/strategy/kinds/testdata/mistakes.txt",
    "src/control/apiserver/tests/api/common/testdata/samples.txt",
]


def kind_of(item: Any) -> str:
    return f"{item['apiVersion']}/{item['kind']}"


def read_seeds() -> dict[str, list[Any]]:
    """Valid objects by kind: those of seeds.yaml, or else the sample of the API's tests."""
    lines = [line for file in SAMPLES for line in (REPOSITORY / file).read_text().splitlines()]
    samples = [json.loads(line) for line in lines if line.startswith("{")]
    seeds: dict[str, list[Any]] = {}
    # The round trip separates the parts that YAML's aliases share.
    for seed in json.loads(json.dumps(yaml.safe_load(Path(__file__).with_name("seeds.yaml").read_text()))):
        seeds.setdefault(kind_of(seed), []).append({"metadata": {"name": "NAME"}} | seed)
    return {kind_of(sample): [sample | {"metadata": {"name": "NAME"}}] for sample in samples} | seeds


def namespace_of(item: Any) -> str:
    if any((get(item, ("spec", count)) or 0) > 2 for count in ["replicas", "parallelism", "maxReplicas"]):
        return CAPPED
    return {"Pod": PODS, "NetworkPolicy": PODS, "ResourceQuota": LIMITED, "LimitRange": LIMITED}.get(item["kind"], FREE)


class Fields:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.table = Table()
        self.seeds = read_seeds()
        self.created: list[str] = []
        self.reached: set[str] = set()
        # The last answer for each field of the served kinds.
        self.answers: dict[str, str] = {}

    def create(self, item: Any, is_dry: bool = False) -> Any:
        """Creates an object without its status, and with a new name in place of NAME."""
        body = json.dumps({key: value for key, value in item.items() if key != "status"})
        body = body.replace("NAME", f"x{self.cluster.requests}")
        path = self.cluster.collection(kind_of(item), namespace_of(item))
        answer = self.cluster.call("POST", path + "?dryRun=All" * is_dry, json.loads(body))
        if answer and not is_dry:
            self.created.append(f"{path}/{answer['metadata']['name']}")
            if other := self.companion(answer):
                name = answer["metadata"]["name"]
                other = json.loads(json.dumps(other | {"metadata": {"name": name}}).replace("NAME", name))
                path = self.cluster.collection(kind_of(other), namespace_of(item))
                self.cluster.wait(
                    f"{path}/{name}", lambda: not self.cluster.call("POST", path, other) and self.cluster.answer, 5
                )
        return answer

    def companion(self, item: Any) -> Any:
        """The object of the same name without which no component would read the numbers of this one."""
        pod = self.seeds["v1/Pod"][0]
        spec = {key: pod["spec"][key] for key in ["nodeSelector", "containers"]}
        match item["kind"]:
            case "HorizontalPodAutoscaler" | "PodDisruptionBudget":
                return self.seeds["apps/v1/ReplicaSet"][0]
            case "Service":
                return self.seeds["v1/Endpoints"][0]
            case "Endpoints" | "EndpointSlice":
                return {"apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 81}]}}
            case "ResourceClaim":
                return pod | {"spec": spec | {"resourceClaims": [{"name": "a", "resourceClaimName": "NAME"}]}}
            case "PersistentVolumeClaim" if item["spec"].get("storageClassName") != "extreme":
                spec["volumes"] = [{"name": "a", "persistentVolumeClaim": {"claimName": "NAME"}}]
                spec["containers"] = [spec["containers"][0] | {"volumeMounts": [{"name": "a", "mountPath": "/a"}]}]
                return pod | {"spec": spec}
            case "PriorityClass":
                return pod | {"spec": spec | {"priorityClassName": "NAME"}}
            # A pod's overhead is rounded to thousandths, and then differs from that of its class.
            case "RuntimeClass" if "1n" not in (get(item, ("overhead", "podFixed")) or {}).values():
                return pod | {"spec": spec | {"runtimeClassName": "NAME"}}
        return None

    def set_status(self, path: str, item: Any, is_dry: bool = False) -> Any:
        patch = {"status": item["status"]}
        return self.cluster.call("PATCH", f"{path}/status" + "?dryRun=All" * is_dry, patch)

    def places(self, kind: str) -> list[tuple[Any, list[Leaf]]]:
        """Each seed with its leaves: those that it has a value for, and the nearest one of each other field."""
        seeds = self.seeds.get(kind, [{}])
        found = [(seed, leaf) for seed in reversed(seeds) for leaf in self.table.leaves(kind, seed)]
        # Metadata is the same in all kinds.
        found = [(seed, leaf) for seed, leaf in found if "metadata" not in leaf.place or kind == "v1/ConfigMap"]
        chosen = [(seed, leaf) for seed, leaf in found if get(seed, leaf.place) is not None]
        for seed, leaf in sorted(found, key=lambda pair: len(pair[1].parents)):
            self.answers.setdefault(leaf.field, f"{kind} has no valid seed")
            if all((leaf.field, leaf.place[0]) != (other.field, other.place[0]) for _, other in chosen):
                chosen.append((seed, leaf))
        return [(seed, [leaf for of, leaf in chosen if of is seed]) for seed in seeds if seed and chosen]

    def run(self, kind: str) -> None:
        for seed, leaves in self.places(kind):
            if not self.create(seed, is_dry=all(leaf.place[0] != "status" for leaf in leaves)):
                self.cluster.fail(f"a seed of {kind} is refused: {self.cluster.answer[90:]!r}")
                continue
            trial = Trial(self, seed, self.created[-1] if self.created else "")
            for round in ROUNDS:
                trial.round(round, leaves)


class Trial:
    """The objects that are made from one seed."""

    def __init__(self, fields: Fields, seed: Any, plain: str) -> None:
        self.fields = fields
        self.seed = seed
        # The unchanged object, for dry runs of statuses, and the one that gets them.
        self.plain = plain
        self.target = ""
        self.stored: list[tuple[Leaf, Any]] = []

    def accepts(self, leaf: Leaf, item: Any) -> bool:
        if leaf.place[0] == "status":
            return bool(self.fields.set_status(self.plain, item, is_dry=True))
        return bool(self.fields.create(item, is_dry=True))

    def store(self, leaf: Leaf, item: Any) -> Any:
        if leaf.place[0] != "status":
            return self.fields.create(item)
        answer = self.target and self.fields.set_status(self.target, item)
        # Some statuses cannot be taken back.
        if not answer and self.fields.create(self.seed):
            self.target = self.fields.created[-1]
            answer = self.fields.set_status(self.target, item)
        return answer

    def note(self, leaf: Leaf, value: Any, answer: Any) -> None:
        """A field is reached if a value was stored. The server respells times and quantities."""
        kept = get(answer, leaf.place)
        is_respelled = leaf.type == "Quantity" and kept not in (None, get(self.seed, leaf.place))
        if is_respelled or str(kept)[:19] == str(value)[:19]:
            self.fields.reached.add(leaf.field)

    def extreme(self, round: str, leaf: Leaf) -> Any:
        """The first value that the API accepts, unless an earlier round had it. It is stored, except in a pod's spec."""
        is_status = leaf.place[0] == "status"
        is_alone = is_status or self.seed["kind"] != "Pod"
        for value in VALUES[leaf.type].get(round, []):
            if (leaf, value) in self.stored:
                break
            item = leaf.set(self.seed, value)
            answer = self.accepts(leaf, item) if is_status or not is_alone else True
            if answer and is_alone:
                answer = self.store(leaf, item)
                self.note(leaf, value, answer)
            if answer:
                self.stored.append((leaf, value))
                self.fields.answers[leaf.field] = "it is not stored"
                return value
            self.fields.answers[leaf.field] = json.loads(self.fields.cluster.answer)["message"]
        return None

    def round(self, name: str, leaves: list[Leaf]) -> None:
        packed = self.seed
        members = []
        for leaf in leaves:
            value = self.extreme(name, leaf)
            if value is None:
                continue
            if self.accepts(leaf, leaf.set(packed, value)):
                packed = leaf.set(packed, value)
                members.append((leaf, value))
            elif self.seed["kind"] == "Pod":
                self.note(leaf, value, self.store(leaf, leaf.set(self.seed, value)))
        if members and (answer := self.fields.create(packed)):
            for leaf, value in members:
                self.note(leaf, value, answer)
            if "status" in packed:
                self.fields.set_status(self.fields.created[-1], packed)
