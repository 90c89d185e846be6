"""One side of one story: its namespace, its names, and the requests that the judge sends for it."""

import json
import os
import time
from collections.abc import Iterable

from cluster import MERGE_PATCH, Cluster, Failure, Json, wait

from stories.kinds import EVENTS, KINDS, LEASES
from stories.mirror import PREFIX, Mirror, prefix
from stories.story import dig
from stories.view import state

STRATEGIC = "application/strategic-merge-patch+json"
LEASE_NAMESPACE = "kube-node-lease"
NOW = {"gracePeriodSeconds": 0, "propagationPolicy": "Background"}


class Stage:
    """Sends requests in which `$` stands for the story's prefix."""

    def __init__(self, mirror: Mirror, number: int, tag: str) -> None:
        self.mirror = mirror
        self.prefix = prefix(number, tag)
        self.namespace = self.prefix + "ns"
        self.store = mirror.open(self.prefix)

    def open(self) -> None:
        self.send("POST", "Namespace", "", {"metadata": {"name": "$ns"}})
        wait(f"the service account of {self.namespace}", lambda: self.store.get("ServiceAccount", "default"))

    def close(self) -> None:
        """Empties and finalizes the namespace. Kubernetes' controller would send hundreds of requests for that."""
        try:
            remove(self.mirror.cluster, self.namespace, self._objects())
            self.mirror.cluster.send("DELETE", EVENTS.path(self.namespace))
            deadline = time.monotonic() + 3
            while (
                is_used := any(KINDS[kind].namespaced for kind, _ in self._objects())
            ) and time.monotonic() < deadline:
                time.sleep(0.2)
            if not is_used and (namespace := self.store.get("Namespace", self.namespace)):
                self.send("PUT", "Namespace", "$ns/finalize", {**namespace, "spec": {}})
        finally:
            self.mirror.close(self.prefix)

    def _objects(self) -> list[tuple[str, Json]]:
        return [(kind, item) for (kind, _), item in self.store.snapshot().objects.items()]

    def send(self, method: str, kind: str, name: str, body: Json = None, patch: str = MERGE_PATCH) -> tuple[int, Json]:
        """`name` may end with a subresource."""
        path = KINDS[kind].path(self.namespace, name).replace("$", self.prefix)
        body = json.loads(json.dumps(body).replace("$", self.prefix))
        code, answer = self.mirror.cluster.send(
            method, path, body, {"Content-Type": patch} if method == "PATCH" else {}
        )
        self.store.touch()
        if code == 201 and not name:
            self._await(answer)
        if code > 500:
            raise Failure(f"{self.mirror.cluster.sandbox}: {method} {path}: {code} {answer}")
        return code, answer

    def _await(self, item: Json) -> None:
        """Gives the watch a moment to show a new object, which the next step may refer to."""
        deadline = time.monotonic() + 10
        while item["metadata"]["uid"] not in self.store.uids and time.monotonic() < deadline:
            time.sleep(0.03)

    def find(self, target: str) -> tuple[str, list[Json]]:
        """Returns the kind and the objects of `KIND/NAME`, `KIND/APP#INDEX` or `KIND/APP#all`."""
        kind, _, name = target.partition("/")
        app, _, index = name.replace("$", self.prefix).partition("#")
        if not index:
            return kind, [item] if (item := self.store.get(kind, app)) else []
        found = [one for one in self.store.snapshot().all(kind) if dig(one, "metadata", "labels", "app") == app]
        found.sort(key=lambda item: self.order(kind, item))
        return kind, found if index == "all" else found[int(index) :][:1]

    def order(self, kind: str, item: Json) -> tuple[bool, str, str, str, str]:
        """Returns a sort key that is the same on both sides. Live objects come first."""
        words = state(kind, item)
        is_over = any(word in words for word in ("terminating", "Succeeded", "Failed"))
        name = self.store.names.text(item["metadata"]["name"])
        labels = self.store.names.text(json.dumps(item["metadata"].get("labels"), sort_keys=True))
        return is_over, name, dig(item, "spec", "nodeName") or "~", words, labels


def remove(cluster: Cluster, namespace: str, objects: list[tuple[str, Json]]) -> None:
    """Removes a story. The namespace is first, so that its controllers create nothing more."""
    cluster.send("DELETE", KINDS["Namespace"].path(name=namespace))
    for kind in sorted({kind for kind, _ in objects if KINDS[kind].namespaced}, key=list(KINDS).index, reverse=True):
        cluster.send("DELETE", KINDS[kind].path(namespace), NOW)
    for kind, item in objects:
        name = item["metadata"]["name"]
        path = KINDS[kind].path(namespace, name)
        if not KINDS[kind].namespaced and kind != "Namespace":
            cluster.send("DELETE", path, NOW)
        if item["metadata"].get("finalizers"):
            cluster.send("PATCH", path, {"metadata": {"finalizers": None}})
        if kind == "Node":
            cluster.send("DELETE", LEASES.path(LEASE_NAMESPACE, name))


def sweep(cluster: Cluster) -> None:
    """Removes the remains of this run, and of runs that were killed."""
    for kind in (kind for kind in KINDS if not KINDS[kind].namespaced):
        for item in cluster.call("GET", KINDS[kind].path())["items"]:
            match = PREFIX.match(dig(item, "spec", "nodeName") or item["metadata"]["name"])
            is_over = match and (int(match[1]) == os.getpid() or not os.path.exists(f"/proc/{match[1]}"))
            # A namespace that is being deleted has been emptied already.
            if match and is_over and dig(item, "status", "phase") != "Terminating":
                namespace = match[0] + "ns"
                remove(
                    cluster, namespace, list(_contents(cluster, namespace)) if kind == "Namespace" else [(kind, item)]
                )


def _contents(cluster: Cluster, namespace: str) -> Iterable[tuple[str, Json]]:
    for kind in (kind for kind in KINDS if KINDS[kind].namespaced):
        yield from ((kind, item) for item in cluster.call("GET", KINDS[kind].path(namespace))["items"])
