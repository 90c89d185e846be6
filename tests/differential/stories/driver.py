"""The provisioner and the attacher of the CSI driver `$csi`. Like the kubelets, they act in rounds."""

from cluster import Json

from stories import manifests
from stories.mirror import Snapshot
from stories.stage import Stage
from stories.story import dig

PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"


def round(stage: Stage, snapshot: Snapshot) -> bool:
    """Provisions, deletes and attaches volumes. Returns whether there was anything to do."""
    driver = stage.prefix + "csi"
    requests: list[tuple[str, str, str, Json]] = []
    for claim in sorted(snapshot.all("PersistentVolumeClaim"), key=lambda claim: claim["metadata"]["name"]):
        wanted = dig(claim, "metadata", "annotations", "volume.kubernetes.io/storage-provisioner") == driver
        storage = snapshot.objects.get(("StorageClass", claim["spec"].get("storageClassName")))
        if wanted and storage and "volumeName" not in claim["spec"]:
            requests += [("POST", "PersistentVolume", "", new) for new in _provision(snapshot, claim, storage)]
    for volume in snapshot.all("PersistentVolume"):
        is_free = dig(volume, "status", "phase") == "Released" and "deletionTimestamp" not in volume["metadata"]
        is_ours = dig(volume, "metadata", "annotations", PROVISIONED_BY) == driver
        if is_free and is_ours and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            requests.append(("DELETE", "PersistentVolume", volume["metadata"]["name"], None))
    for attachment in snapshot.all("VolumeAttachment"):
        if not dig(attachment, "status", "attached"):
            name = f"{attachment['metadata']['name']}/status"
            requests.append(("PATCH", "VolumeAttachment", name, {"status": {"attached": True}}))
    for request in requests:
        stage.send(*request)
    return bool(requests)


def _provision(snapshot: Snapshot, claim: Json, storage: Json) -> list[Json]:
    """Returns the volume for a claim, unless it has one. A volume for a selected node is tied to that node's rack."""
    metadata = claim["metadata"]
    volumes = snapshot.all("PersistentVolume")
    if any(dig(volume, "spec", "claimRef", "uid") == metadata["uid"] for volume in volumes):
        return []
    earlier = sum(dig(volume, "spec", "claimRef", "name") == metadata["name"] for volume in volumes)
    spec = {
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "storageClassName": storage["metadata"]["name"],
        "persistentVolumeReclaimPolicy": storage["reclaimPolicy"],
        "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
        | {key: metadata[key] for key in ("namespace", "name", "uid")},
    }
    if node := snapshot.objects.get(("Node", metadata["annotations"].get("volume.kubernetes.io/selected-node"))):
        rack = {"key": "rack", "operator": "In", "values": [node["metadata"]["labels"].get("rack", "")]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rack]}]}}
    fields = {"metadata": {"annotations": {PROVISIONED_BY: "$csi"}}, "spec": spec}
    return [manifests.create("PersistentVolume", f"$pv-{metadata['name']}.{earlier}", fields)]
