"""Builds the webhook configurations and policies of `hooks.yaml` for one side.

A hook applies only to users in the group `PREFIX:HOOK`, so a step selects its hooks by impersonation, and no request
of another client is affected.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import yaml
from cluster import Json

from .scenario import expand
from .webhook import Webhook

GROUP = "/apis/admissionregistration.k8s.io/v1"
LABEL = "admission-judge"
# The last policy to be created: once it warns, all are in force.
LAST_POLICY = "describe"


def objects(prefix: str, server: Webhook, is_planted: bool) -> Iterator[tuple[str, Json]]:
    """Yields each object with the path of its collection."""
    table = yaml.safe_load(expand((Path(__file__).parent / "hooks.yaml").read_text(), {"prefix": prefix}))
    scope = {"namespaceSelector": {"matchLabels": {LABEL: prefix}}}
    for kind in ("mutating", "validating"):
        webhooks = [
            {
                "name": f"{name}.example.com",
                "clientConfig": {"url": f"https://{server.address}/{name}", "caBundle": server.bundle},
                **table["webhook"],
                **scope,
                **({"matchPolicy": "Exact"} if is_planted else {}),
                **_selected(prefix, name, fields),
            }
            for name, fields in table[kind].items()
        ]
        yield f"{GROUP}/{kind}webhookconfigurations", {"metadata": {"name": prefix}, "webhooks": webhooks}
    yield from _policy(f"{prefix}-freeze", table["freeze"], scope)
    for name, fields in table["policies"].items():
        yield from _policy(f"{prefix}-{name}", {**table["policy"], **_selected(prefix, name, fields)}, scope)


def _selected(prefix: str, name: str, fields: Mapping[str, Json]) -> dict[str, Json]:
    expressions = [f"'{prefix}:{name}' in request.userInfo.groups", *fields.get("matchConditions", [])]
    conditions = [{"name": f"c{number}", "expression": text} for number, text in enumerate(expressions)]
    return {**fields, "matchConditions": conditions}


def _policy(name: str, fields: Mapping[str, Json], scope: Mapping[str, Json]) -> Iterator[tuple[str, Json]]:
    spec = dict(fields)
    binding = {"policyName": name, "validationActions": ["Deny"], **spec.pop("binding", {})}
    spec["matchConstraints"] = {"resourceRules": spec.pop("rules"), **scope}
    yield f"{GROUP}/validatingadmissionpolicies", {"metadata": {"name": name}, "spec": spec}
    yield f"{GROUP}/validatingadmissionpolicybindings", {"metadata": {"name": name}, "spec": binding}
