"""The planted difference: in the namespaces of one side, a policy keeps the controllers from deleting pods."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import Cluster

API = "/apis/admissionregistration.k8s.io/v1"


@contextmanager
def planted(cluster: Cluster) -> Iterator[None]:
    """Keeps the policy in force for this run's namespaces on the side of `cluster`."""
    name = f"stories-{os.getpid()}"
    is_planted = f"request.namespace.matches('^st{os.getpid()}-[0-9]+{cluster.tag}-ns$')"
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["DELETE"]}
    specs = {
        "validatingadmissionpolicies": {
            "matchConstraints": {"resourceRules": [rule]},
            "matchConditions": [{"name": "side", "expression": is_planted}],
            "failurePolicy": "Ignore",
            "validations": [{"expression": "!request.userInfo.username.contains('controller')"}],
        },
        "validatingadmissionpolicybindings": {"policyName": name, "validationActions": ["Deny"]},
    }
    try:
        for plural, spec in specs.items():
            cluster.call("POST", f"{API}/{plural}", {"metadata": {"name": name}, "spec": spec})
        yield
    finally:
        for plural in specs:
            cluster.send("DELETE", f"{API}/{plural}/{name}")
