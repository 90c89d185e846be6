"""The planted difference: in the namespaces of one side, a policy keeps the controllers from deleting pods."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from cluster import Cluster, Json

API = "/apis/admissionregistration.k8s.io/v1"


@contextmanager
def planted(cluster: Cluster) -> Iterator[Json]:
    """Yields the labels of the namespaces that the policy applies to."""
    name = f"stories-{os.getpid()}"
    labels = {"planted": name}
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["DELETE"]}
    specs = {
        "validatingadmissionpolicies": {
            "matchConstraints": {"resourceRules": [rule], "namespaceSelector": {"matchLabels": labels}},
            "validations": [{"expression": "!request.userInfo.username.contains('controller')"}],
        },
        "validatingadmissionpolicybindings": {"policyName": name, "validationActions": ["Deny"]},
    }
    try:
        for plural, spec in specs.items():
            cluster.call("POST", f"{API}/{plural}", {"metadata": {"name": name}, "spec": spec})
        yield labels
    finally:
        for plural in specs:
            cluster.send("DELETE", f"{API}/{plural}/{name}")
