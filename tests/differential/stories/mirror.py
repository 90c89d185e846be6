"""Follows a sandbox with one watch per kind, and files each object under its story.

Time is counted in pulses: round trips through the API server, a controller and a watch. A pulse counts for at most
a second, so an overloaded sandbox has a slower clock, and slowness is not taken for a difference.
"""

import http.client
import os
import re
import threading
import time
from dataclasses import dataclass

from cluster import Cluster, Failure, Json

from stories import manifests
from stories.kinds import EVENTS, KINDS, Kind
from stories.story import dig
from stories.view import Key, Names, View, essence, name_of, view

PREFIX = re.compile(r"st(\d+)-\d+[a-z]-")
PULSE, LONGEST_PULSE = 0.25, 1.0


def prefix(number: int, tag: str) -> str:
    """Returns the start of the names of a story's namespace and cluster-scoped objects."""
    return f"st{os.getpid()}-{number}{tag}-"


@dataclass(frozen=True)
class Snapshot:
    """A story's objects at one moment."""

    objects: dict[Key, Json]
    view: View

    def all(self, kind: str) -> list[Json]:
        return [item for key, item in self.objects.items() if key[0] == kind]


class Store:
    """The objects and events of one story on one side."""

    def __init__(self, mirror: Mirror, start: str) -> None:
        self.names = Names(start)
        self.uids: set[str] = set()
        self.has_gap = False
        self._mirror = mirror
        self._changed = len(mirror.clock)
        self._lock = threading.Lock()
        self._objects: dict[Key, Json] = {}
        self._essences: dict[Key, Json] = {}
        self._seen: dict[Key, Json] = {}
        self._events: set[str] = set()
        self._view: View | None = None

    def touch(self) -> None:
        self._changed = len(self._mirror.clock)

    def idle(self) -> float:
        """Returns the seconds since the end of the pulse in which the last visible change fell."""
        clock = self._mirror.clock
        return clock[-1] - clock[min(self._changed, len(clock) - 1)]

    def get(self, kind: str, name: str) -> Json:
        return self._objects.get((kind, name))

    def put(self, kind: str, item: Json, exists: bool) -> None:
        key = (kind, name_of(kind, item))
        fields = (essence(kind, item), dig(item, "spec", "nodeName")) if exists else None
        with self._lock:
            self.names.learn(kind, item)
            self.uids.add(item["metadata"]["uid"])
            if fields != self._essences.get(key):
                self._seen.pop(key, None)
                self._view = None
                self.touch()
            if exists:
                self._objects[key], self._essences[key] = item, fields
            elif key in self._objects:
                del self._objects[key], self._essences[key]

    def note(self, event: Json) -> None:
        about = event["involvedObject"]
        entry = f"{about.get('kind')}/{about.get('name')}/{event.get('type')} {event.get('reason')}"
        with self._lock:
            if entry not in self._events:
                self._events.add(entry)
                self._view = None
                self.touch()

    def snapshot(self) -> Snapshot:
        with self._lock:
            if self._view is None:
                for key in self._objects.keys() - self._seen.keys():
                    self._seen[key] = self.names.tree(self._essences[key][0])
                self._view = view(self._objects, self._seen, self._events, self.names)
            return Snapshot(dict(self._objects), self._view)


class Mirror:
    """The watches and the clock of one sandbox."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.clock = [0.0]
        self.pulsed = time.monotonic()
        self.namespace = prefix(0, cluster.tag) + "ns"
        self._stores: dict[str, Store] = {}
        self._closed = threading.Event()

    def start(self) -> None:
        for name, kind in {**KINDS, "Event": EVENTS}.items():
            threading.Thread(target=self._follow, args=(name, kind, self._version(kind)), daemon=True).start()
        store = self.open(prefix(0, self.cluster.tag))
        self.cluster.call("POST", KINDS["Namespace"].path(), {"metadata": {"name": self.namespace}})
        pulse = manifests.create("ReplicaSet", "pulse", {"spec": {"replicas": 0}, "pod": {"nodeSelector": None}})
        pulse["spec"]["template"]["spec"].pop("tolerations")
        self.cluster.call("POST", KINDS["ReplicaSet"].path(self.namespace), pulse)
        threading.Thread(target=self._pulse, args=(store,), daemon=True).start()

    def stop(self) -> None:
        self._closed.set()

    def open(self, start: str) -> Store:
        self._stores[start] = Store(self, start)
        return self._stores[start]

    def close(self, start: str) -> None:
        self._stores.pop(start, None)

    def _version(self, kind: Kind) -> str:
        return str(self.cluster.call("GET", kind.path() + "?limit=1")["metadata"]["resourceVersion"])

    def _follow(self, name: str, kind: Kind, version: str) -> None:
        while not self._closed.is_set():
            try:
                version = version or self._version(kind)
                for event in self.cluster.watch(
                    f"{kind.path()}?watch=1&allowWatchBookmarks=1&resourceVersion={version}"
                ):
                    if event["type"] == "ERROR":
                        version = ""
                        for store in list(self._stores.values()):
                            store.has_gap = True
                        break
                    version = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        self._file(name, event["object"], event["type"] != "DELETED")
            except Failure, OSError, http.client.HTTPException, ValueError:
                time.sleep(1)

    def _file(self, kind: str, item: Json, exists: bool) -> None:
        about = item["involvedObject"] if kind == "Event" else item["metadata"]
        match = PREFIX.match(
            about.get("namespace") or (about.get("name", "") if kind == "Event" else name_of(kind, item))
        )
        if store := match and self._stores.get(match[0]):
            if kind != "Event":
                store.put(kind, item, exists)
            elif exists:
                store.note(item)

    def _pulse(self, store: Store) -> None:
        path = KINDS["ReplicaSet"].path(self.namespace, "pulse")
        while not self._closed.wait(PULSE):
            try:
                sent = self.cluster.call("PATCH", path, {"spec": {"minReadySeconds": len(self.clock)}})
            except Failure:
                continue
            generation = sent["metadata"]["generation"]
            while (dig(store.get("ReplicaSet", "pulse"), "status", "observedGeneration") or 0) < generation:
                if self._closed.wait(0.03):
                    return
            self.clock.append(self.clock[-1] + min(LONGEST_PULSE, time.monotonic() - self.pulsed))
            self.pulsed = time.monotonic()
