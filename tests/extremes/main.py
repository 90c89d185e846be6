"""Passes extreme numbers through the cluster of a chapter of tests/hosts: main.py KUBECONFIG fields|annotations.

Fails on an answer with 5xx, a counted panic, a stuck deletion, and a field that is neither reached nor in unreached.txt.
"""

import itertools
import sys
from pathlib import Path
from typing import Any

import annotations
import parameters
from cluster import Cluster
from fields import CAPPED, FREE, LIMITED, NAMESPACES, PODS, Fields
from table import FIRST_TIME, INT32, INT64, LAST_TIME, get

FORMATS = ["application/json;as=Table;g=meta.k8s.io;v=v1", "application/vnd.kubernetes.protobuf"]
QUOTA = 10


def pods(cluster: Cluster, namespace: str) -> dict[str, Any]:
    path = cluster.collection("v1/Pod", namespace)
    return {f"{path}/{pod['metadata']['name']}": pod for pod in cluster.must("GET", path)["items"]}


def lacks_kubelet(pod: Any) -> bool:
    return bool(pod["spec"].get("nodeName", "h1") != "h1")


def prepare(cluster: Cluster) -> None:
    for name in NAMESPACES:
        cluster.must("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    cluster.must("POST", "/apis/resource.k8s.io/v1/deviceclasses", {"metadata": {"name": "any"}, "spec": {}})
    quotas = cluster.collection("v1/ResourceQuota", CAPPED)
    cluster.must("POST", quotas, {"metadata": {"name": "cap"}, "spec": {"hard": {"pods": QUOTA}}})
    cluster.wait("the quota counts", lambda: not get(cluster.must("GET", f"{quotas}/cap"), ("status", "used")))


def try_kind(cluster: Cluster, fields: Fields, kind: str) -> None:
    earlier = len(fields.created)
    fields.run(kind)
    paths = fields.created[earlier:]
    for collection, format in itertools.product({path.rsplit("/", 1)[0] for path in paths}, FORMATS):
        cluster.call("GET", collection, accept=format)
    # These kinds act on requests. Each object meets one before it is deleted, so that it does not hold up the test.
    for path in paths:
        if f"/{LIMITED}/" in path or "/flowcontrol." in path or "/apiservices/" in path:
            pod = {"metadata": {"name": "x"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
            cluster.call("POST", cluster.collection("v1/Pod", LIMITED) + "?dryRun=All", pod)
            cluster.call("DELETE", path)
        elif "/customresourcedefinitions/" in path:
            group = path.rsplit("/things.", 1)[1]
            for number in [INT64, -INT64 - 1, 0]:
                thing = {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": "x"}, "n": number}
                cluster.call("POST", f"/apis/{group}/v1/things?dryRun=All", thing)
            cluster.call("DELETE", path)


def exercise_workloads(cluster: Cluster, fields: Fields) -> None:
    """Plays the kubelet for the workloads' pods, which no scheduler takes, and starts a rollout of each workload."""
    for (path, pod), time in zip(
        (pods(cluster, FREE) | pods(cluster, CAPPED)).items(), itertools.cycle([FIRST_TIME, FIRST_TIME, LAST_TIME])
    ):
        if pod["spec"]["schedulerName"] != "none":
            continue
        is_job = pod["spec"]["restartPolicy"] != "Always"
        state = {"terminated": {"exitCode": INT32, "finishedAt": time}} if is_job else {"running": {"startedAt": time}}
        container = {"name": "c", "image": "i", "imageID": "", "ready": True, "restartCount": INT32, "state": state}
        ready = {"type": "Ready", "status": "True", "lastTransitionTime": time}
        status = {"startTime": time, "conditions": [ready], "containerStatuses": [container]}
        cluster.call("PATCH", f"{path}/status", {"status": status | {"phase": "Failed" if is_job else "Running"}})
    rolling = [path for path in fields.created if path.split("/")[-2] in ["deployments", "statefulsets", "daemonsets"]]
    for path in rolling:
        cluster.call("PATCH", path, {"spec": {"template": {"metadata": {"annotations": {"next": ""}}}}})

    unseen = rolling.copy()

    def behind() -> Any:
        while unseen:
            item = cluster.must("GET", unseen[-1])
            if item["status"].get("observedGeneration", 0) < item["metadata"]["generation"]:
                return unseen[-1], item["spec"] | {"template": None}, item["status"]
            unseen.pop()
        return None

    cluster.wait("the controllers have seen the rollouts", behind)
    for path in rolling:
        if f"/{CAPPED}/" in path:
            cluster.must("PATCH", path, {"spec": {"replicas": INT32 - 1}})
    if sum(pod["status"]["phase"] != "Failed" for pod in pods(cluster, CAPPED).values()) > QUOTA:
        cluster.fail("the workloads have more pods than their quota")


def check_pods(cluster: Cluster) -> None:
    def waiting() -> list[str]:
        """The pods that have neither started nor met an error."""
        events = cluster.must("GET", cluster.collection("v1/Event", PODS) + "?fieldSelector=type=Warning")["items"]
        done = {one["involvedObject"]["name"] for one in events}
        pending = [pod for pod in pods(cluster, PODS).values() if pod["status"].get("phase") == "Pending"]
        return sorted({pod["metadata"]["name"] for pod in pending if not lacks_kubelet(pod)} - done)

    cluster.wait("the scheduler and the kubelet have tried each pod", waiting)
    running = [pod for pod in pods(cluster, PODS).values() if pod["status"].get("phase") == "Running"]
    print(f"{len(running)} of {len(pods(cluster, PODS))} pods run")
    if not any(pod["spec"]["terminationGracePeriodSeconds"] == INT64 for pod in running):
        cluster.fail("no pod with the longest grace period runs")
    for pod in running:
        requests = get(pod, ("spec", "containers", 0, "resources", "requests")) or {}
        if any("e" in amount.lower() for amount in requests.values()):
            cluster.fail(f"a pod runs with the requests {requests}")


def delete_all(cluster: Cluster, fields: Fields) -> None:
    # A hook may sleep for as long as the grace period, so that must be shortened.
    for path, pod in pods(cluster, PODS).items():
        cluster.call("DELETE", path)
        if lacks_kubelet(pod):
            cluster.call("DELETE", path, {"gracePeriodSeconds": 0})
        elif get(pod, ("spec", "containers", 0, "lifecycle", "preStop")):
            cluster.call("DELETE", path, {"gracePeriodSeconds": 1})
    left = [path for path in fields.created if "/namespaces/" not in path.rsplit("/", 1)[0]]
    left += [f"/api/v1/namespaces/{name}" for name in NAMESPACES]
    for path in left:
        cluster.call("DELETE", path)

    def remaining() -> Any:
        while left and not cluster.call("GET", left[-1]):
            left.pop()
        return left[-1:]

    cluster.wait("all objects are deleted", remaining)
    for path in left:
        if item := cluster.call("GET", path):
            print(path, item["metadata"].get("finalizers"), item.get("status"))


def check_coverage(cluster: Cluster, fields: Fields) -> None:
    lines = Path(__file__).with_name("unreached.txt").read_text().splitlines()
    excused = {line for line in lines if line and not line.startswith("#")}
    unreached = fields.answers.keys() - fields.reached
    for field in sorted(unreached - excused):
        cluster.fail(f"{field} needs a seed, or a reason in unreached.txt: {fields.answers[field]}")
    for field in sorted(excused - unreached):
        cluster.fail(f"{field} does not belong in unreached.txt")
    print(f"{len(fields.reached)} of {len(fields.answers)} fields reached, in {len(fields.created)} objects")


def try_fields(cluster: Cluster) -> None:
    fields = Fields(cluster)
    prepare(cluster)
    for kind in sorted(cluster.resources.keys() & fields.table.kinds.keys() - {"v1/Pod"}):
        try_kind(cluster, fields, kind)
    exercise_workloads(cluster, fields)
    parameters.scale(cluster, next(path for path in fields.created if f"/{CAPPED}/deployments/" in path))
    for namespace in [FREE, CAPPED]:
        cluster.must("DELETE", f"/api/v1/namespaces/{namespace}")
    # Pods come last, so that they meet the Nodes and the NetworkPolicies, and run only briefly.
    try_kind(cluster, fields, "v1/Pod")
    check_coverage(cluster, fields)
    check_pods(cluster)
    running = next(path for path, pod in pods(cluster, PODS).items() if pod["status"].get("phase") == "Running")
    parameters.run(cluster, running)
    delete_all(cluster, fields)


def try_annotations(cluster: Cluster) -> None:
    def first(kind: str) -> str:
        path = cluster.collection(kind, "default")
        return f"{path}/{cluster.must('GET', path)['items'][0]['metadata']['name']}"

    def settle() -> None:
        """Gives the components the time of one reconcile."""
        path = first("apps/v1/Deployment")
        changed = cluster.must("PATCH", path, {"spec": {"progressDeadlineSeconds": 600 + cluster.requests}})
        wanted = changed["metadata"]["generation"]
        cluster.wait("a reconcile", lambda: cluster.must("GET", path)["status"]["observedGeneration"] < wanted)

    for mistake in annotations.uncovered():
        cluster.fail(mistake)
    claim = "/api/v1/namespaces/default/persistentvolumeclaims/odd"
    paths = {
        "claim": claim,
        "volume": "/api/v1/persistentvolumes/" + cluster.must("GET", claim)["spec"]["volumeName"],
        "snapshot content": first("snapshot.storage.k8s.io/v1/VolumeSnapshotContent"),
        "node": "/api/v1/nodes/h1",
        "node lease": "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/h1",
        "election": "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler",
        "cron job": first("batch/v1/CronJob"),
        "system namespace": "/api/v1/namespaces/kube-system",
        "config map": first("v1/ConfigMap"),
        "replica set": first("apps/v1/ReplicaSet"),
        "pod": first("v1/Pod"),
    }
    annotations.run(cluster, paths, settle)


def main() -> int:
    cluster = Cluster(Path(sys.argv[1]))
    {"fields": try_fields, "annotations": try_annotations}[sys.argv[2]](cluster)
    for page in ["/metrics", "/api/v1/nodes/h1/proxy/metrics"]:
        if b"\ntrireme_panics_total 0\n" not in cluster.must("GET", page):
            cluster.fail(f"{page} does not show trireme_panics_total 0")
    print(f"{cluster.requests} requests, {len(cluster.failures)} failures")
    return bool(cluster.failures)


if __name__ == "__main__":
    sys.exit(main())
