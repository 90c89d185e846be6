"""Waits until each running component has done one piece of work, so that its start is not part of a later figure."""

from cluster import wait
from objects import NAMESPACES, PODS, SERVICES, pod_spec
from sandbox import MASTER
from trial import WAIT_SECONDS, Trial, expect


def await_components(trial: Trial) -> None:
    probes = {"controller-manager": _controllers, "scheduler": _scheduler, "proxy": _proxy}
    for component in trial.sandbox.pids:
        if component in probes:
            probes[component](trial, {"generateName": "probe-"})


def rules(trial: Trial) -> str:
    """Returns the master's nftables rules."""
    result = trial.cluster.on(MASTER, "nft", "list", "ruleset")
    expect(result.returncode == 0, f"the rules from nft, not: {result.stderr}")
    return result.stdout


def _controllers(trial: Trial, metadata: dict[str, str]) -> None:
    """Waits for the garbage collector too, which starts last."""
    namespace = trial.call("POST", NAMESPACES, {"metadata": metadata})["metadata"]["name"]
    trial.until(f"{NAMESPACES}/{namespace}/serviceaccounts", 1)
    path = f"{NAMESPACES}/{namespace}/podtemplates"
    owner = {"apiVersion": "v1", "kind": "PodTemplate", "name": "deleted", "uid": "deleted"}
    trial.call("POST", path, {"metadata": metadata | {"ownerReferences": [owner]}, "template": {"spec": pod_spec()}})
    trial.until(path, 0)


def _scheduler(trial: Trial, metadata: dict[str, str]) -> None:
    spec = pod_spec(nodeSelector={"example.com/nowhere": ""})
    name = trial.call("POST", PODS, {"metadata": metadata, "spec": spec})["metadata"]["name"]
    trial.until(PODS, 1, lambda pod: pod["status"].get("conditions"), f"fieldSelector=metadata.name={name}")
    trial.call("DELETE", f"{PODS}/{name}")


def _proxy(trial: Trial, metadata: dict[str, str]) -> None:
    service = trial.call("POST", SERVICES, {"metadata": metadata, "spec": {"ports": [{"port": 80}]}})
    wait("kube-proxy's rules", lambda: f"{service['spec']['clusterIP']} " in rules(trial), WAIT_SECONDS)
