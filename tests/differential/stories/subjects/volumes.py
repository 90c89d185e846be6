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
    spec |= d.some(
        0.15,
        volumeMode=["Block"],
        persistentVolumeReclaimPolicy=["Delete"],
        claimRef=[{"namespace": "$ns", "name": f"c{number + 1}"}],
    )
    labels = d.some(0.2, disk=["ssd"], **{"topology.kubernetes.io/zone": ["z1__z2", "z2"]})
    source = d.pick(*[{}] * 4, {"csi": None, "nfs": {"server": "127.0.0.1", "path": "/none"}})
    return {"create": f"PersistentVolume/$v{number}", "metadata": {"labels": labels}, "spec": spec | source}


def _claim(d: Draft) -> Step:
    options = d.some(0.3, accessModes=[["ReadWriteMany"], ["ReadWriteOncePod"]]) | d.some(
        0.15,
        volumeMode=["Block"],
        selector=[{"matchLabels": {"disk": "ssd"}}],
        volumeName=_names(d, "PersistentVolume"),
    )
    return {"create": f"PersistentVolumeClaim/c{d.serial()}", "spec": {"storageClassName": "$class", **options}}


def _user(d: Draft) -> list[Step]:
    """A gate keeps the scheduler from racing with the creation of an ephemeral volume's claim."""
    claim: Json = {"persistentVolumeClaim": {"claimName": d.pick(*_names(d, "PersistentVolumeClaim"))}}
    ephemeral = {"ephemeral": {"volumeClaimTemplate": {"spec": {**claim_spec(), "storageClassName": "$class"}}}}
    source, name = d.pick(claim, claim, claim, ephemeral), f"Pod/p{d.serial()}"
    pod = {"volumes": [{"name": "data", **source}]} | d.some(0.3, nodeSelector=[{"rack": "r2"}])
    if source is claim:
        return [d.create(name, pod=pod)]
    gates = [{"name": "example.com/gate"}]
    return [d.create(name, pod={**pod, "schedulingGates": gates}), {"patch": name, "pod": {"schedulingGates": None}}]


def _lose(d: Draft) -> list[Step]:
    volume = _any(d, "PersistentVolume")
    return [{"delete": volume}, {"patch": volume, "metadata": {"finalizers": None}}]


def _expand(d: Draft) -> Step:
    return {"patch": _any(d, "PersistentVolumeClaim"), "spec": {"resources": {"requests": {"storage": "100Gi"}}}}


def _limit(d: Draft) -> Step:
    driver = {"name": "$csi", "nodeID": "node", "allocatable": {"count": d.pick(0, 1)}}
    return {"create": f"CSINode/{d.pick(*d.nodes)}", "spec": {"drivers": [driver]}}


def _opening(d: Draft) -> list[Step]:
    storage = d.some(
        0.5,
        provisioner=["kubernetes.io/no-provisioner"],
        volumeBindingMode=["WaitForFirstConsumer"],
        reclaimPolicy=["Retain"],
        allowVolumeExpansion=[True],
    ) | d.some(0.2, allowedTopologies=[[{"matchLabelExpressions": [{"key": "rack", "values": ["r2"]}]}]])
    if d.random.random() < 0.2:
        d.steps.append(
            {"create": "CSIDriver/$csi", "spec": d.some(0.7, attachRequired=[False], storageCapacity=[True])}
        )
    d.steps += [{"create": "StorageClass/$class", **storage, "together": True}, _volume(d)]
    d.steps.append(_claim(d))
    return _user(d)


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
        (1, _lose),
        (1, _expand),
        (1, _limit),
    ],
)
