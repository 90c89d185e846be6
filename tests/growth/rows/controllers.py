"""The controllers of namespaces, identities, nodes, volumes, devices and addresses."""

from collections.abc import Iterable
from functools import partial

from cluster import Json
from objects import (
    CLAIM_SPEC,
    CLAIMS,
    CONFIGMAPS,
    DEVICE_CLAIMS,
    DEVICE_REQUEST,
    DEVICES,
    DRIVER,
    LABELS,
    NAMESPACES,
    NODES,
    PODS,
    QUOTAS,
    RBAC,
    SECRETS,
    SELECTOR,
    SERVICES,
    STORAGE,
    VOLUMES,
    bound_claim,
    devices,
    has,
    namespaced,
    nodes,
    pod,
    releases,
    status_is,
    volume,
)
from sandbox import MASTER
from trial import Row, Trial, expect
from webhook import signing_request

OURS = "labelSelector=app=web"
SYSTEM_SECRETS = f"{NAMESPACES}/kube-system/secrets"


def namespaces(trial: Trial) -> None:
    """N namespaces get their service account and the root certificate."""
    names = set(trial.names())
    with trial.measured():
        for name in sorted(names):
            trial.create(NAMESPACES, name)
        for path in "/api/v1/serviceaccounts", "/api/v1/configmaps":
            trial.until(path, trial.count, lambda one: one["metadata"]["namespace"] in names)


def namespace_deletion(trial: Trial) -> None:
    """A namespace with N ConfigMaps is deleted."""
    trial.create(NAMESPACES, "web", {"labels": LABELS})
    for name in trial.names():
        trial.create(f"{NAMESPACES}/web/configmaps", name)
    with trial.measured():
        trial.call("DELETE", f"{NAMESPACES}/web")
        trial.until(NAMESPACES, 0, query=OURS)


def dependents(trial: Trial) -> None:
    """An owner of N ConfigMaps is deleted in the foreground."""
    uid = trial.create(CONFIGMAPS, "owner", {"labels": LABELS})["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid, "blockOwnerDeletion": True}
    for name in trial.names():
        trial.create(CONFIGMAPS, name, {"labels": LABELS, "ownerReferences": [owner]})
    with trial.measured():
        trial.call("DELETE", f"{CONFIGMAPS}/owner?propagationPolicy=Foreground")
        trial.until(CONFIGMAPS, 0, query=OURS)


def quota_usage(trial: Trial) -> None:
    """A ResourceQuota follows the deletion of N pods, one after another."""
    names = trial.names()
    for name in names:
        pod(trial, name)
    trial.create(QUOTAS, "all", spec={"hard": {"pods": "100000"}})
    trial.until(QUOTAS, 1, lambda one: one.get("status", {}).get("used", {}).get("pods", "0") != "0")
    with trial.measured():
        for name in names:
            trial.call("DELETE", f"{PODS}/{name}")
        trial.until(QUOTAS, 1, status_is("used", {"pods": "0"}))


def migration(trial: Trial) -> None:
    """A StorageVersionMigration writes N Secrets again."""
    releases(trial)
    path = "/apis/storagemigration.k8s.io/v1/storageversionmigrations"
    with trial.measured():
        trial.create(path, "secrets", spec={"resource": {"group": "", "resource": "secrets"}})
        trial.until(path, 1, has("Succeeded"))


def token_secrets(trial: Trial) -> None:
    """N Secrets get a service account's token."""
    with trial.measured():
        for name in trial.names():
            annotations = trial.padding() | {"kubernetes.io/service-account.name": "default"}
            trial.create(SECRETS, name, {"annotations": annotations}, type="kubernetes.io/service-account-token")
        trial.until(SECRETS, trial.count, lambda one: "token" in one.get("data", {}))


def expired_tokens(trial: Trial) -> None:
    """N expired bootstrap tokens are deleted."""
    with trial.measured():
        for number in range(trial.count):
            _bootstrap_token(trial, number, {"expiration": "2020-01-01T00:00:00Z"})
        trial.until(SYSTEM_SECRETS, 0, query=OURS)


def signing_tokens(trial: Trial) -> None:
    """Beside N bootstrap tokens, ten more sign `cluster-info`, one after another."""
    path = f"{NAMESPACES}/kube-public/configmaps"
    trial.call("PATCH", f"{path}/cluster-info", {"data": {"kubeconfig": trial.text()}})

    def add(numbers: Iterable[int]) -> None:
        for number in numbers:
            _bootstrap_token(trial, number, {"usage-bootstrap-signing": "true"})
        trial.until(path, 1, lambda one: f"jws-kubeconfig-{number:06}" in one["data"])

    add(range(trial.count))
    with trial.measured():
        for number in range(10):
            add([trial.count + number])


def certificates(trial: Trial) -> None:
    """N requests for a kubelet's client certificate are approved and signed."""
    path = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
    spec = {
        "request": signing_request(f"/O=system:nodes/CN=system:node:{MASTER}"),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"],
    }
    as_node = {"Impersonate-User": f"system:node:{MASTER}", "Impersonate-Group": "system:nodes"}
    with trial.measured():
        for name in trial.names():
            metadata = {"name": name, "labels": LABELS, "annotations": trial.padding()}
            trial.call("POST", path, {"metadata": metadata, "spec": spec}, as_node)
        trial.until(path, trial.count, lambda one: one.get("status", {}).get("certificate"), OURS)


def aggregated_roles(trial: Trial) -> None:
    """Ten ClusterRoles each aggregate the same N others."""
    path = f"{RBAC}/clusterroles"
    for name in trial.names():
        rules = [{"apiGroups": ["example.com"], "resources": [name], "verbs": ["get"]}]
        trial.create(path, name, {"labels": LABELS}, rules=rules)
    with trial.measured():
        for name in trial.names(10):
            trial.create(path, name, {"labels": {"app": "sum"}}, aggregationRule={"clusterRoleSelectors": [SELECTOR]})
        trial.until(path, 10, lambda one: len(one.get("rules") or []) == trial.count, "labelSelector=app=sum")


def new_nodes(trial: Trial) -> None:
    """N Nodes get a range for their pods, and a taint for their memory pressure."""
    pressure = [{"type": "Ready", "status": "True"}, {"type": "MemoryPressure", "status": "True"}]

    def is_done(node: Json) -> bool:
        taints = [taint["key"] for taint in node["spec"].get("taints", [])]
        return "podCIDR" in node["spec"] and taints == ["node.kubernetes.io/memory-pressure"]

    with trial.measured():
        for name in trial.names():
            trial.create(NODES, name, status={"conditions": pressure})
        trial.until(NODES, trial.count, is_done)


def tainted_node(trial: Trial) -> None:
    """A NoExecute taint evicts N pods."""
    (node,) = nodes(trial, 1)
    for name in trial.names():
        pod(trial, name, nodeName=node)
    with trial.measured():
        trial.call("PATCH", f"{NODES}/{node}", {"spec": {"taints": [{"key": "leave", "effect": "NoExecute"}]}})
        trial.until(PODS, trial.count, _is_terminating)


def stranded_pods(trial: Trial) -> None:
    """The N terminating pods of a Node that is out of service are collected."""
    (node,) = nodes(trial, 1)
    for name in trial.names():
        pod(trial, name, nodeName=node)
    trial.call("DELETE", PODS)
    taints = [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]
    with trial.measured():
        trial.call("PATCH", f"{NODES}/{node}", {"spec": {"taints": taints}})
        trial.set_status(NODES, node, conditions=[{"type": "Ready", "status": "False"}])
        trial.until(PODS, 0)


def claims(trial: Trial) -> None:
    """N claims are bound to N available volumes."""
    for name in trial.names():
        volume(trial, name)
    trial.until(VOLUMES, trial.count, status_is("phase", "Available"))
    with trial.measured():
        for name in trial.names():
            trial.create(CLAIMS, name, spec=CLAIM_SPEC)
        trial.until(CLAIMS, trial.count, status_is("phase", "Bound"))


def volume_protection(trial: Trial) -> None:
    """Beside N pods, N unused claims, volumes and VolumeAttributesClasses are deleted."""
    classes = f"{STORAGE}/volumeattributesclasses"
    names = trial.names()
    for name in names:
        pod(trial, name, nodeName=MASTER)
        bound_claim(trial, name)
        trial.create(classes, name, driverName=DRIVER, parameters={"name": name})
    with trial.measured():
        for path in CLAIMS, VOLUMES, classes:
            for name in names:
                expect(_is_terminating(trial.call("DELETE", f"{path}/{name}")), "a finalizer")
            trial.until(path, 0)


def attachments(trial: Trial) -> None:
    """The volumes of N pods get VolumeAttachments."""
    (node,) = nodes(trial, 1)
    trial.create(f"{STORAGE}/csidrivers", DRIVER, spec={"attachRequired": True})
    volumes = {name: bound_claim(trial, name) for name in trial.names()}
    with trial.measured():
        for name, own in volumes.items():
            pod(trial, name, nodeName=node, volumes=own)
        trial.until(f"{STORAGE}/volumeattachments", trial.count)


def ephemeral_volumes(trial: Trial) -> None:
    """N pods get a claim for an ephemeral volume."""
    with trial.measured():
        for name in trial.names():
            pod(trial, name, volumes=[{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": CLAIM_SPEC}}}])
        trial.until(CLAIMS, trial.count)


def device_claims(trial: Trial) -> None:
    """N pods get a ResourceClaim from a template."""
    trial.create(namespaced("resource.k8s.io/v1", "resourceclaimtemplates"), "one", spec={"spec": DEVICE_REQUEST})
    with trial.measured():
        for name in trial.names():
            pod(trial, name, resourceClaims=[{"name": "one", "resourceClaimTemplateName": "one"}])
        trial.until(PODS, trial.count, lambda one: one["status"].get("resourceClaimStatuses"))


def tainted_devices(trial: Trial) -> None:
    """A DeviceTaintRule evicts the pods of N devices."""
    names = trial.names()
    devices(trial, MASTER, names)
    for name in names:
        trial.create(DEVICE_CLAIMS, name, spec=DEVICE_REQUEST)
        user = pod(trial, name, nodeName=MASTER, resourceClaims=[{"name": "one", "resourceClaimName": name}])
        results = [{"request": "one", "driver": DRIVER, "pool": MASTER, "device": name}]
        users = [{"resource": "pods", "name": name, "uid": user["metadata"]["uid"]}]
        trial.set_status(DEVICE_CLAIMS, name, allocation={"devices": {"results": results}}, reservedFor=users)
    spec = {"deviceSelector": {"driver": DRIVER}, "taint": {"key": "example.com/broken", "effect": "NoExecute"}}
    with trial.measured():
        trial.create(f"{DEVICES}/devicetaintrules", "all", spec=spec)
        trial.until(PODS, trial.count, _is_terminating)


def load_balancers(trial: Trial) -> None:
    """N LoadBalancer Services get an address."""
    nodes(trial, 1, addresses=[{"type": "InternalIP", "address": "10.90.0.100"}])
    with trial.measured():
        for port, name in enumerate(trial.names(), 20000):
            trial.create(SERVICES, name, spec={"type": "LoadBalancer", "ports": [{"port": port}]})
        trial.until(SERVICES, trial.count, lambda one: one["status"].get("loadBalancer", {}).get("ingress"))


def service_ranges(trial: Trial) -> None:
    """N ServiceCIDRs become ready."""
    path = "/apis/networking.k8s.io/v1/servicecidrs"
    with trial.measured():
        for number, name in enumerate(trial.names()):
            trial.create(
                path, name, {"labels": LABELS}, spec={"cidrs": [f"10.{128 + number // 256}.{number % 256}.0/24"]}
            )
        trial.until(path, trial.count, has("Ready"), OURS)


def _bootstrap_token(trial: Trial, number: int, data: Json) -> None:
    data = {"token-id": f"{number:06}", "token-secret": trial.random.randbytes(8).hex(), **data}
    name = f"bootstrap-token-{number:06}"
    trial.create(SYSTEM_SECRETS, name, {"labels": LABELS}, type="bootstrap.kubernetes.io/token", stringData=data)


def _is_terminating(one: Json) -> bool:
    return "deletionTimestamp" in one["metadata"]


row = partial(Row, needs=("controller-manager",))
ROWS = [
    row(namespaces, 50, covers="serviceaccount root-ca-certificate-publisher"),
    row(namespace_deletion, 100, covers="namespace"),
    row(dependents, 100, covers="garbage-collector"),
    row(quota_usage, 50, covers="resourcequota"),
    row(migration, 50, 10_000, covers="storage-version-migrator", upstream=False),
    row(token_secrets, 50, covers="serviceaccount-token"),
    row(expired_tokens, 50, covers="token-cleaner"),
    row(signing_tokens, 20, covers="bootstrap-signer"),
    row(certificates, 30, covers="certificatesigningrequest-approving certificatesigningrequest-signing"),
    row(aggregated_roles, 50, covers="clusterrole-aggregation"),
    row(new_nodes, 20, covers="node-ipam node-lifecycle"),
    row(tainted_node, 50, covers="taint-eviction"),
    row(stranded_pods, 50, covers="pod-garbage-collector"),
    row(claims, 50, covers="persistentvolume-binder"),
    row(
        volume_protection,
        30,
        covers="persistentvolumeclaim-protection persistentvolume-protection volumeattributesclass-protection",
    ),
    row(attachments, 30, covers="persistentvolume-attach-detach"),
    row(ephemeral_volumes, 50, covers="ephemeral-volume"),
    row(device_claims, 50, covers="resourceclaim"),
    row(tainted_devices, 30, covers="device-taint-eviction", upstream=False),
    row(load_balancers, 30, covers="service-lb", upstream=False),
    row(service_ranges, 30, covers="service-cidr"),
]
