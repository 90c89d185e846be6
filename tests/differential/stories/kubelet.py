"""The kubelets of a story's hollow nodes.

They renew their Leases all the time, but change pods only in rounds, when both sides have settled. So a rollout
passes through the same states on both sides, and each of them is compared.
"""

import threading
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime

from cluster import Failure, Json

from stories.kinds import LEASES
from stories.manifests import rank
from stories.mirror import Snapshot
from stories.stage import LEASE_NAMESPACE, STRATEGIC, Stage
from stories.story import condition, dig

HEARTBEAT = 3.0
HOUR = 3600
PRESSURES = ("MemoryPressure", "DiskPressure", "PIDPressure")
ENDED = {"succeeded": "Succeeded", "failed": "Failed", "refused": "Failed"}
POD_STATES = ("ready", "fresh", "unready", "pending", *ENDED)
# An image whose pods end by themselves does so this often, and then runs. Otherwise a ReplicaSet would never settle.
ENDINGS = 3


def stamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def behaviour(pod: Json) -> str:
    """Returns the name of a pod's image, which says how it behaves."""
    return str(pod["spec"]["containers"][0]["image"].partition(":")[0])


def node_conditions(state: str) -> list[Json]:
    """`state` is `ready`, `notready` or the name of a pressure."""
    now = stamp(time.time())
    values = {"Ready": state != "notready", **{name: state == name for name in PRESSURES}}
    times = {"lastHeartbeatTime": now, "lastTransitionTime": now}
    return [
        {"type": name, "status": str(on), "reason": "Hollow", "message": "", **times} for name, on in values.items()
    ]


def _lease(name: str) -> Json:
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    return {"metadata": {"name": name}, "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": now}}


class Kubelets:
    """The state of the nodes and pods of one side."""

    def __init__(self, stage: Stage) -> None:
        self.nodes: dict[str, str] = {}
        self._stage = stage
        self._pods: dict[str, str] = {}
        self._numbers: dict[str, int] = {}
        self._endings: Counter[str] = Counter()
        self._start = time.time()
        self._closed = threading.Event()
        threading.Thread(target=self._beat, daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _beat(self) -> None:
        while not self._closed.wait(HEARTBEAT):
            for name, state in list(self.nodes.items()):
                # A missed heartbeat shows as a node that is Unknown, and the story is then played again.
                with suppress(Failure):
                    if state != "silent":
                        self._renew(name)

    def _renew(self, name: str) -> None:
        self._stage.mirror.cluster.send("PATCH", LEASES.path(LEASE_NAMESPACE, name), _lease(name))

    def register(self, name: str) -> None:
        self._stage.mirror.cluster.send("POST", LEASES.path(LEASE_NAMESPACE), _lease(name))
        self.nodes[name] = "ready"

    def forget(self, name: str) -> None:
        self.nodes.pop(name, None)
        self._stage.mirror.cluster.send("DELETE", LEASES.path(LEASE_NAMESPACE, name))

    def set_node(self, name: str, state: str) -> None:
        self.nodes[name] = state
        if state != "silent":
            self._renew(name)
            self._stage.send("PATCH", "Node", f"{name}/status", {"status": {"conditions": node_conditions(state)}})

    def round(self, snapshot: Snapshot) -> bool:
        """Removes the terminating pods and starts the new ones. Returns whether there were any."""
        pods = [pod for pod in snapshot.all("Pod") if self.nodes.get(pod["spec"].get("nodeName"), "silent") != "silent"]
        pods.sort(key=lambda pod: (pod["spec"]["nodeName"], self._stage.order("Pod", pod)))
        removed = [self._remove(pod) for pod in pods if "deletionTimestamp" in pod["metadata"]]
        started = [self._run(pod) for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        return any(removed + started)

    def _remove(self, pod: Json) -> bool:
        metadata = pod["metadata"]
        is_running = pod["status"]["phase"] not in ENDED.values()
        if is_running and behaviour(pod) == "stuck":
            return False
        if is_running and metadata.get("finalizers"):
            self.report(pod, "failed", {"exitCode": 143})
        elif not metadata.get("deletionGracePeriodSeconds"):
            return False
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
        self._stage.send("DELETE", "Pod", metadata["name"], options)
        return True

    def _run(self, pod: Json) -> bool:
        if pod["status"]["phase"] in ENDED.values() or self.nodes[pod["spec"]["nodeName"]] == "notready":
            return False
        state = self._pods.get(pod["metadata"]["uid"])
        if state is None:
            state = behaviour(pod) if behaviour(pod) in POD_STATES else "ready"
            self._endings[state] += 1
            state = "ready" if state in ENDED and self._endings[state] > ENDINGS else state
        elif state not in ("ready", "fresh") or condition(pod, "Ready").get("status") == "True":
            return False
        self.report(pod, state, {})
        return True

    def report(self, pod: Json, state: str, options: Json) -> None:
        """Posts a pod's status. A pod that has ended stays so."""
        if pod["status"]["phase"] in ENDED.values() or "nodeName" not in pod["spec"]:
            return
        uid = pod["metadata"]["uid"]
        self._pods[uid] = state
        status = pod_status(pod, state, options, self._start, self._numbers.setdefault(uid, len(self._numbers) + 1))
        patch = {"metadata": {"uid": uid}, "status": status}
        self._stage.send("PATCH", "Pod", f"{pod['metadata']['name']}/status", patch, STRATEGIC)


def pod_status(pod: Json, state: str, options: Json, start: float, number: int) -> Json:
    """Returns the status of the story's pod with this number.

    Times lie in the past, so that no back-off has to be waited for. They also break the ties of controllers: a pod on
    a node of a higher rank is younger and has more restarts, and no two pods have the same start time.
    """
    started = stamp(start - 3 * HOUR + number)
    if state == "refused":
        return {"phase": "Failed", "reason": "OutOfcpu", "message": "Pod was rejected", "startTime": started}
    place = rank(pod["spec"]["nodeName"])
    is_ready = state in ("ready", "fresh")
    since = stamp(time.time() if state == "fresh" else start - 2 * HOUR * 8 ** max(0, 4 - place))
    ready = [
        {"type": one, "status": str(is_ready), "lastTransitionTime": since} for one in ("Ready", "ContainersReady")
    ]
    life: Json = {"running": {"startedAt": started}}
    if state in ENDED:
        code = options.get("exitCode", int(state == "failed"))
        life = {"terminated": {"exitCode": code, "startedAt": started, "finishedAt": stamp(start - HOUR + number)}}
    elif state == "pending":
        life = {"waiting": {"reason": "ContainerCreating"}}
    restarts = options.get("restarts", place if dig(pod, "spec", "restartPolicy") == "Always" else 0)
    common = {"ready": is_ready, "restartCount": restarts, "imageID": "", "state": life}
    address = {} if state == "pending" else {"podIP": f"198.18.{number // 250}.{number % 250 + 1}"}
    return {
        "phase": ENDED.get(state, "Pending" if state == "pending" else "Running"),
        "startTime": started,
        "conditions": ready,
        "containerStatuses": [
            {"name": one["name"], "image": one["image"], **common} for one in pod["spec"]["containers"]
        ],
        **address,
    }
