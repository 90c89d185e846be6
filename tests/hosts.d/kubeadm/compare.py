"""compare.py BEFORE AFTER: every object of the first list is in the second, equal in all fields, with its resourceVersion.

The exceptions are the objects that a running control plane keeps writing, and those that docs/takeover.md names.
"""

import json
import re
import sys

# KIND/NAMESPACE/NAME of the objects that may be removed.
REMOVED = r"Pod/kube-system/(etcd|kube-(apiserver|controller-manager|scheduler))-h1 "
# The fields that may change, by object. A changed object must have a higher resourceVersion.
CHANGED = {
    r"Lease/": r"\.(spec\.|metadata\.annotations)",
    r"Event/": r"\.(count|lastTimestamp|deprecatedCount|deprecatedLastTimestamp|series)",
    r"Node/": r"\.status\.(images|conditions\[\d+\]\.lastHeartbeatTime)",
    r"(Endpoints|EndpointSlice)/default/kubernetes ": r"\.metadata\.generation",
    r"ConfigMap/kube-public/cluster-info ": r"\.data\.",
    r"CustomResourceDefinition/": r"\.metadata\.finalizers",
    r"(Deployment|ReplicaSet)/": r"\.status\.terminatingReplicas",
    r"(Cluster)?Role(Binding)?/[a-z-]*/(system:|kubeadm:|(admin|edit|view) )": r"\.(rules|subjects|metadata\.(labels|annotations))",
}
WRITTEN = r"\.metadata\.(resourceVersion|managedFields)"
# An empty field that the types of Kubernetes 1.34 lack.
NEW = '.status: "absent" became {}'


def objects(file):
    def name(item):
        return "/".join([item["kind"], item["metadata"].get("namespace", ""), item["metadata"]["name"]])

    return {name(item) + " " + item["apiVersion"]: item for item in json.load(open(file))["items"]}


def differences(old, new, path=""):
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() | new.keys()):
            yield from differences(old.get(key, "absent"), new.get(key, "absent"), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new)):
            yield from differences(*pair, f"{path}[{index}]")
    elif old != new:
        yield f"{path}: {json.dumps(old)[:300]} became {json.dumps(new)[-300:]}"


def version(item):
    return int(item["metadata"]["resourceVersion"])


before, after = map(objects, sys.argv[1:])
wrong = [f"{name} is missing" for name in before.keys() - after.keys() if not re.match(REMOVED, name)]
changed = [name for name in before if name in after and before[name] != after[name]]
for name in changed:
    old, new = before[name], after[name]
    allowed = [
        f"{fields}|{WRITTEN}"
        for names, fields in CHANGED.items()
        if re.match(names, name) and version(new) > version(old)
    ]
    wrong += [
        f"{name} {text}"
        for text in differences(old, new)
        if (old["kind"], text) != ("CSINode", NEW) and not any(re.match(fields, text) for fields in allowed)
    ]
kept = len(before.keys() & after.keys())
print(
    "\n".join(wrong)
    or f"{kept - len(changed)} objects are equal, {len(changed)} have expected changes, {len(before) - kept} mirror pods are removed"
)
sys.exit(bool(wrong) or not kept)
