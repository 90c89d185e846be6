"""Finds the cases that Kubernetes cannot play, because it has switched off a feature that 1.35 has on."""

import json
import re

from cluster import Cluster

from .cases import Case

GATES = {
    "fileKeyRef": "EnvFiles",
    "hostnameOverride": "HostnameOverride",
    "restartPolicyRules": "ContainerRestartRules",
}


def switched_off(cluster: Cluster) -> set[str]:
    """Returns the feature gates that are off in the API server."""
    return set(re.findall(r'kubernetes_feature_enabled\{name="(\w+)".*\} 0', cluster.call("GET", "/metrics")))


def needed(case: Case) -> set[str]:
    return {gate for field, gate in GATES.items() if f'"{field}":' in json.dumps(case.spec)}
