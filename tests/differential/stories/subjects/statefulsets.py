"""StatefulSets and their claims."""

from cluster import Json

from stories.manifests import claim_spec
from stories.story import Step
from stories.subjects.draft import Draft, Subject

SET = "StatefulSet/sts"


def _strategy(d: Draft) -> Json:
    rolling = {"type": "RollingUpdate", "rollingUpdate": {"partition": d.pick(0, 0, 1, 2)}}
    return d.pick(rolling, rolling, {"type": d.pick("OnDelete", "RollingUpdate"), "rollingUpdate": None})


def _retention(d: Draft) -> Json:
    return {"whenDeleted": d.pick("Retain", "Delete"), "whenScaled": d.pick("Retain", "Delete")}


def _opening(d: Draft) -> list[Step]:
    spec = {"replicas": d.pick(1, 2, 3)} | d.some(
        podManagementPolicy=["Parallel"],
        updateStrategy=[_strategy(d)],
        revisionHistoryLimit=[0, 1],
        ordinals=[{"start": 1}],
        minReadySeconds=[2],
        serviceName=[""],
    )
    if d.pick(True, False):
        return [d.create(SET, spec=spec)]
    claim = {"metadata": {"name": "data"}, "spec": {**claim_spec(), "storageClassName": "$disks"}}
    spec |= {"volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": _retention(d)}
    driver = {"create": "CSIDriver/$csi", "spec": {"attachRequired": False}, "together": True}
    return [driver, {"create": "StorageClass/$disks"}, d.create(SET, spec=spec)]


# No image here leaves a pod unready: the correction of a stuck rollout differs on purpose.
STATEFUL_SETS = Subject(
    _opening,
    [
        (4, lambda d: {"patch": SET, "image": d.pick("v1", "v2", "v3", "fresh", "stuck")}),
        (4, lambda d: {"patch": SET, "spec": {"replicas": d.pick(0, 1, 2, 3)}}),
        (2, lambda d: {"patch": SET, "image": d.pick("v1", "v2", "v4"), "rounds": 2}),
        (1, lambda d: {"patch": SET, "spec": {d.pick("minReadySeconds", "revisionHistoryLimit"): d.pick(0, 2)}}),
        (2, lambda d: {"patch": SET, "spec": {"updateStrategy": _strategy(d)}}),
        (1, lambda d: {"patch": SET, "spec": {"ordinals": {"start": d.pick(0, 1, 2)}}}),
        (1, lambda d: {"patch": SET, "spec": {"persistentVolumeClaimRetentionPolicy": _retention(d)}}),
        (1, lambda d: {"delete": "PersistentVolumeClaim/sts#0"}),
    ],
    ((), ("pods", "pods", "owners", "nodes")),
)
