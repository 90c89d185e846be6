"""The controllers of pods and of their endpoints. No scheduler runs, and a row reports what a kubelet would."""

from datetime import UTC, datetime, timedelta
from functools import partial

from cluster import Json
from objects import (
    CLAIM_SPEC,
    CLAIMS,
    DEPLOYMENTS,
    LABELS,
    PODS,
    SELECTOR,
    SERVICES,
    SLICES,
    ZONE,
    address,
    has,
    namespaced,
    nodes,
    ready_pod,
    status_is,
    template,
)
from sandbox import MASTER
from trial import Row, Trial

BUDGETS = namespaced("policy/v1", "poddisruptionbudgets")
CRONJOBS = namespaced("batch/v1", "cronjobs")
ENDPOINTS = namespaced("v1", "endpoints")
JOBS = namespaced("batch/v1", "jobs")
PORTS = [{"port": 80}]


def deployments(trial: Trial) -> None:
    """N Deployments each get a pod."""
    with trial.measured():
        for name in trial.names():
            _deployment(trial, name)
        trial.until(DEPLOYMENTS, trial.count, status_is("replicas", 1))


def replicaset(trial: Trial) -> None:
    """A ReplicaSet gets N pods."""
    _replicas(trial, namespaced("apps/v1", "replicasets"), selector=SELECTOR)


def replicationcontroller(trial: Trial) -> None:
    """A ReplicationController gets N pods."""
    _replicas(trial, namespaced("v1", "replicationcontrollers"), selector=LABELS)


def statefulset(trial: Trial) -> None:
    """A StatefulSet gets N pods at once, each with a claim."""
    claims = [{"metadata": {"name": "data"}, "spec": CLAIM_SPEC}]
    path = namespaced("apps/v1", "statefulsets")
    _replicas(trial, path, selector=SELECTOR, podManagementPolicy="Parallel", volumeClaimTemplates=claims)
    trial.until(CLAIMS, trial.count)


def daemonset(trial: Trial) -> None:
    """A DaemonSet gets a pod on each of N nodes."""
    nodes(trial, trial.count)
    path = namespaced("apps/v1", "daemonsets")
    in_zone = {"nodeSelectorTerms": [{"matchExpressions": [{"key": ZONE, "operator": "Exists"}]}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": in_zone}}
    with trial.measured():
        trial.create(path, "web", spec={"selector": SELECTOR, "template": template(trial, affinity=affinity)})
        trial.until(path, 1, status_is("currentNumberScheduled", trial.count))


def job(trial: Trial) -> None:
    """An indexed Job runs N pods at once, which succeed one after another."""
    with trial.measured():
        spec = _job(trial) | {"completions": trial.count, "parallelism": trial.count, "completionMode": "Indexed"}
        trial.create(JOBS, "web", spec=spec)
        _succeed(trial)
        trial.until(JOBS, 1, has("Complete"))


def finished_jobs(trial: Trial) -> None:
    """N Jobs finish, and are deleted with their pods after a time to live of zero."""
    with trial.measured():
        for name in trial.names():
            trial.create(JOBS, name, spec=_job(trial) | {"ttlSecondsAfterFinished": 0})
        _succeed(trial)
        trial.until(JOBS, 0)
        trial.until(PODS, 0)


def cronjobs(trial: Trial) -> None:
    """N yearly CronJobs are resumed, and each makes up for its missed Job."""
    names = trial.names()
    last = f"{datetime.now(UTC) - timedelta(days=400):%Y-%m-%dT%H:%M:%SZ}"
    for name in names:
        job = {"spec": _job(trial) | {"suspend": True}}
        trial.create(CRONJOBS, name, spec={"schedule": "@yearly", "suspend": True, "jobTemplate": job})
        trial.set_status(CRONJOBS, name, lastScheduleTime=last)
    with trial.measured():
        for name in names:
            trial.call("PATCH", f"{CRONJOBS}/{name}", {"spec": {"suspend": False}})
        trial.until(JOBS, trial.count)


def autoscalers(trial: Trial) -> None:
    """Ten HorizontalPodAutoscalers each raise one of N Deployments to their minimum."""
    names = trial.names()
    for name in names:
        _deployment(trial, name)
    trial.until(PODS, trial.count)
    # Autoscalers work by a timer, so the cost of N of them would depend on how long the row takes.
    with trial.measured():
        for name in names[:10]:
            target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}
            spec = {"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 3}
            trial.create(namespaced("autoscaling/v2", "horizontalpodautoscalers"), name, spec=spec)
        trial.until(PODS, trial.count + 10)


def budgets(trial: Trial) -> None:
    """N PodDisruptionBudgets each count a pod of their own."""
    with trial.measured():
        for number, name in enumerate(trial.names()):
            trial.create(BUDGETS, name, spec={"minAvailable": 1, "selector": {"matchLabels": {"app": name}}})
            ready_pod(trial, name, number, {"app": name})
        trial.until(BUDGETS, trial.count, status_is("currentHealthy", 1))


def services(trial: Trial) -> None:
    """N Services each get a ready pod of their own."""
    with trial.measured():
        for number, name in enumerate(trial.names()):
            trial.create(SERVICES, name, spec={"selector": {"app": name}, "ports": PORTS})
            ready_pod(trial, name, number, {"app": name})
        trial.until(SLICES, trial.count, _ready_endpoints, "labelSelector=kubernetes.io/service-name!=kubernetes")
        trial.until(ENDPOINTS, trial.count, _addresses, "fieldSelector=metadata.name!=kubernetes")


def service_endpoints(trial: Trial) -> None:
    """A Service with N ready pods gets ten more, one after another."""
    for number, name in enumerate(trial.names()):
        ready_pod(trial, name, number)
    trial.create(SERVICES, "web", spec={"selector": LABELS, "ports": PORTS})
    trial.until(ENDPOINTS, 1, lambda one: _addresses(one) == trial.count, "fieldSelector=metadata.name=web")

    def add(name: str, number: int) -> None:
        ready_pod(trial, name, number)
        trial.until(SLICES, 1, lambda one: address(number) in _ready_endpoints(one))
        trial.until(ENDPOINTS, 1, lambda one: _addresses(one) == number + 1, "fieldSelector=metadata.name=web")

    with trial.measured():
        for number, name in enumerate(trial.names(10), trial.count):
            add(name, number)


def mirrored_endpoints(trial: Trial) -> None:
    """The Endpoints of N Services without a selector are mirrored."""
    with trial.measured():
        for number, name in enumerate(trial.names()):
            trial.create(SERVICES, name, spec={"ports": PORTS})
            trial.create(ENDPOINTS, name, subsets=[{"addresses": [{"ip": address(number)}], "ports": PORTS}])
        trial.until(SLICES, trial.count, _ready_endpoints, "labelSelector=kubernetes.io/service-name!=kubernetes")


def _deployment(trial: Trial, name: str) -> None:
    labels = {"app": name}
    trial.create(DEPLOYMENTS, name, spec={"selector": {"matchLabels": labels}, "template": template(trial, labels)})


def _replicas(trial: Trial, path: str, **spec: Json) -> None:
    with trial.measured():
        trial.create(path, "web", spec={"replicas": trial.count, "template": template(trial), **spec})
        trial.until(path, 1, status_is("replicas", trial.count))


def _job(trial: Trial) -> Json:
    return {"template": template(trial, restartPolicy="Never", nodeName=MASTER)}


def _succeed(trial: Trial) -> None:
    for pod in trial.until(PODS, trial.count):
        trial.set_status(PODS, pod["metadata"]["name"], phase="Succeeded")


def _ready_endpoints(one: Json) -> list[str]:
    return [endpoint["addresses"][0] for endpoint in one.get("endpoints") or [] if endpoint["conditions"]["ready"]]


def _addresses(endpoints: Json) -> int:
    return sum(len(subset.get("addresses", [])) for subset in endpoints.get("subsets", []))


row = partial(Row, needs=("controller-manager",))
ROWS = [
    row(deployments, 30, covers="deployment"),
    row(replicaset, 100, covers="replicaset"),
    row(replicationcontroller, 100, covers="replicationcontroller"),
    row(statefulset, 50, covers="statefulset"),
    row(daemonset, 20, covers="daemonset"),
    row(job, 50, covers="job"),
    row(finished_jobs, 30, covers="ttl-after-finished"),
    row(cronjobs, 30, covers="cronjob"),
    row(autoscalers, 20, covers="horizontal-pod-autoscaler"),
    row(budgets, 50, covers="disruption"),
    row(services, 50, covers="endpoints endpointslice"),
    row(service_endpoints, 50, covers="endpoints endpointslice"),
    row(mirrored_endpoints, 50, covers="endpointslice-mirroring"),
]
