"""Volumes, claims, classes and attachments."""

from cluster import Json

from stories.manifests import claim_spec
from stories.story import Step
from stories.subjects.draft import Draft, Subject


def _names(d: Draft, kind: str) -> list[str]:
    return [step["create"].partition("/")[2] for step in d.steps if step.get("create", "").startswith(f"{kind}/")]


def _any(d: Draft, kind: str) -> str:
    return f"{kind}/{d.pick(*_names(d, kind))}"


def _volume(d: Draft) -> Step:
    """No two volumes have the same size, so that the best match is unique."""
    number = d.serial()
    rack = {"key": "rack", "operator": "In", "values": [d.pick("r1", "r2")]}
    spec = {"storageClassName": "$class", "capacity": {"storage": f"{number}Gi"}} | d.some(
        accessModes=[["ReadWriteOnce", "ReadWriteMany"], ["ReadWriteOncePod"]],
        nodeAffinity=[{"required": {"nodeSelectorTerms": [{"matchExpressions": [rack]}]}}],
    )
    return {"create": f"PersistentVolume/$v{number}", "spec": spec}


def _claim(d: Draft) -> Step:
    options = d.some(0.3, accessModes=[["ReadWriteMany"], ["ReadWriteOncePod"]])
    return {"create": f"PersistentVolumeClaim/c{d.serial()}", "spec": {"storageClassName": "$class", **options}}


def _user(d: Draft) -> Step:
    claim: Json = {"persistentVolumeClaim": {"claimName": d.pick(*_names(d, "PersistentVolumeClaim"))}}
    ephemeral = {"ephemeral": {"volumeClaimTemplate": {"spec": {**claim_spec(), "storageClassName": "$class"}}}}
    pod = {"volumes": [{"name": "data", **d.pick(claim, claim, claim, ephemeral)}]}
    return d.create(f"Pod/p{d.serial()}", pod=pod | d.some(0.3, nodeSelector=[{"rack": "r2"}]))


def _opening(d: Draft) -> list[Step]:
    storage = d.some(
        0.5,
        provisioner=["kubernetes.io/no-provisioner"],
        volumeBindingMode=["WaitForFirstConsumer"],
        reclaimPolicy=["Retain"],
    )
    d.steps += [{"create": "StorageClass/$class", **storage, "together": True}, _volume(d), _claim(d)]
    return [_user(d)]


VOLUMES = Subject(
    _opening,
    [
        (2, _volume),
        (3, _claim),
        (4, _user),
        (3, lambda d: {"delete": d.pod()}),
        (1, lambda d: {"report": d.pod(), "state": "succeeded"}),
        (2, lambda d: {"delete": _any(d, "PersistentVolumeClaim")}),
        (1, lambda d: {"delete": _any(d, "PersistentVolume")}),
        (1, lambda d: {"patch": _any(d, "PersistentVolume"), "spec": {"claimRef": None}}),
    ],
)
