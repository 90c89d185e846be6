"""One case on one cluster: its objects, its pod's history, and the values that differ between the sides by nature."""

import itertools
import json
import re
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

from cluster import Cluster, Failure, Json

from .cases import NODE

NUDGE = "example.test/nudge"
# Below the kernel's ephemeral ports and Kubernetes' node ports.
_PORTS = itertools.cycle(range(23000, 24000))
_WITHOUT_NAMESPACE = {"CSIDriver", "PersistentVolume", "PriorityClass", "RuntimeClass", "StorageClass"}
_BY_CHANCE = [
    (re.compile(pattern), replacement)
    for pattern, replacement in [
        (r"\beyJ[\w-]+\.[\w-]+\.[\w-]+", "<token>"),
        (r"(?s)-----BEGIN CERTIFICATE-----.*-----END CERTIFICATE-----", "<certificate>"),
        (r"\b(?!1970)\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", "<time>"),
        (r"\.\.\d{4}(_\d\d){5}\.\d+", "..<time>"),
        (r"(?<!sha256:)\b[0-9a-f]{64}\b", "<id>"),
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<other uid>"),
        (r"current usage \(\d+\)", "current usage (<bytes>)"),
        (r"kube-api-access-\w{5}", "kube-api-access"),
        (r"(/containers/[\w-]+)/[0-9a-f]{8,32}\b", r"\1/<random>"),
        (r"\b(127\.0\.0\.1|\[::1\]):\d{5}->", "<local port>->"),
    ]
]


class Side:
    """Owns what a case creates, until `close`."""

    def __init__(self, cluster: Cluster, namespace: str, name: str) -> None:
        self.cluster = cluster
        self.namespace = namespace
        self.name = name
        self.path = f"/api/v1/namespaces/{namespace}/pods/{name}"
        self.host = cluster.folder / NODE
        self.scratch = self.host / "differential" / f"{namespace}-{name}"
        self.scratch.mkdir(parents=True)
        self.scratch.chmod(0o777)
        self.history: list[Json] = []
        self.is_gone = False
        self._closed = threading.Event()
        self._port = next(_PORTS)
        self._created: list[str] = []
        self._names = {"<scratch>": str(self.scratch), "<host>": str(self.host), "<namespace>": namespace}
        self._addresses: dict[str, str] = {}

    def create_pod(self, pod: Json) -> None:
        """Creates the pod, and records each of its versions in `history`."""
        pods = self.path.rpartition("/")[0]
        made = self.cluster.call("POST", pods, self.fill(pod))
        self._names["<uid>"] = made["metadata"]["uid"]
        self.history.append(made)
        threading.Thread(target=self._watch, args=(pods,), daemon=True).start()

    def apply(self, given: Json) -> None:
        """Creates an object, or sends it as a merge patch if this case has created it."""
        body = {"apiVersion": "v1"} | self.fill(given)
        path = self._path_of(body)
        if path in self._created:
            self.cluster.call("PATCH", path, body)
            return
        made = self.cluster.call("POST", path.rpartition("/")[0], body)
        self._created.append(path)
        if body["kind"] == "Service" and made["spec"].get("clusterIP", "None") != "None":
            self._addresses[made["spec"]["clusterIP"]] = f"<address of {body['metadata']['name']}>"

    def remove(self, given: Json) -> None:
        """Deletes an object that `apply` has created."""
        path = self._path_of({"apiVersion": "v1"} | self.fill(given))
        self.cluster.call("DELETE", path)
        self._created.remove(path)

    def events(self) -> list[Json]:
        """Returns the events about the pod."""
        selector = f"fieldSelector=involvedObject.uid={self._names['<uid>']}"
        return list(self.cluster.call("GET", f"/api/v1/namespaces/{self.namespace}/events?{selector}")["items"] or [])

    def close(self) -> None:
        """Deletes everything."""
        self._closed.set()
        if self.history and not self.is_gone:
            self.cluster.send("PATCH", self.path, {"metadata": {"finalizers": None}})
            self.cluster.send("DELETE", f"{self.path}?gracePeriodSeconds=0")
        for path in reversed(self._created):
            self.cluster.send("DELETE", path)
        _unmount_below(self.cluster, self.scratch)
        shutil.rmtree(self.scratch, ignore_errors=True)

    def fill(self, value: Json) -> Json:
        """Replaces placeholders such as `<namespace>` by this side's values."""

        def leaf(one: Json) -> Json:
            if one == "<port>":
                return self._port
            for name, actual in self._names.items() if isinstance(one, str) else ():
                one = one.replace(name, actual)
            return one.replace("<port>", str(self._port)) if isinstance(one, str) else one

        return _map(leaf, value)

    def neutral(self, value: Json) -> Json:
        """Replaces this side's values, and those that chance decides, by placeholders."""
        exact = [(actual, name) for name, actual in self._names.items()]
        exact.append((f"trireme-{self.cluster.sandbox}", "<sandbox>"))
        words = self._addresses | {str(self._port): "<port>"}
        numbers = re.compile(r"\b(" + "|".join(map(re.escape, words)) + r")\b")

        def leaf(one: Json) -> Json:
            if not isinstance(one, str):
                return "<port>" if one == self._port else one
            for actual, name in exact:
                one = one.replace(actual, name)
            for pattern, replacement in _BY_CHANCE:
                one = pattern.sub(replacement, one)
            return numbers.sub(lambda found: words[found[0]], one)

        return _map(leaf, value)

    def _watch(self, pods: str) -> None:
        while not (self.is_gone or self._closed.is_set()):
            version = self.history[-1]["metadata"]["resourceVersion"]
            query = f"watch=1&fieldSelector=metadata.name={self.name}&resourceVersion={version}"
            with suppress(OSError, HTTPException, Failure, json.JSONDecodeError):
                for event in self.cluster.watch(f"{pods}?{query}"):
                    if event["type"] == "ERROR":
                        self._record(self.cluster.call("GET", self.path))
                        break
                    self._record(event["object"])
                    if event["type"] == "DELETED":
                        self.is_gone = True
                        return
            self._closed.wait(1)

    def _record(self, pod: Json) -> None:
        status = pod["status"]
        if status.get("podIP") not in (None, status.get("hostIP")):
            self._addresses = self._addresses | {status["podIP"]: "<pod IP>"}
        self.history.append(pod)

    def _path_of(self, body: Json) -> str:
        kind, version = body["kind"], body["apiVersion"]
        root = "/api/v1" if version == "v1" else f"/apis/{version}"
        scope = "" if kind in _WITHOUT_NAMESPACE else f"/namespaces/{self.namespace}"
        return f"{root}{scope}/{kind.lower()}{'es' if kind.endswith('s') else 's'}/{body['metadata']['name']}"


def _unmount_below(cluster: Cluster, folder: Path) -> None:
    points = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines()]
    for point in reversed([point for point in points if Path(point).is_relative_to(folder)]):
        done = cluster.on(NODE, "umount", "--lazy", point)
        if done.returncode and Path(point).is_mount():
            raise Failure(f"cannot unmount {point}: {done.stderr}")


def _map(leaf: Callable[[Json], Json], value: Json) -> Json:
    if isinstance(value, dict):
        return {leaf(key): _map(leaf, one) for key, one in value.items()}
    return [_map(leaf, one) for one in value] if isinstance(value, list) else leaf(value)
