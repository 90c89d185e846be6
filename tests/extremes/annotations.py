"""Gives Trireme's annotations extreme values. As a program, it only checks that each name in the source has a row."""

import json
import re
import sys
from collections.abc import Callable
from typing import Any

from cluster import Cluster
from table import FIRST_TIME, INT32, INT64, LAST_TIME, REPOSITORY

# The annotations by the object on which they are read.
ANNOTATIONS = {
    "claim": "io/backup-interval io/failover-after io/standby io/standby-max-lag",
    "volume": "io/backup-request io/last-error io/last-backup io/state io/restore-if-lost io/provisioned-for io/fill "
    "io/unchanged io/placement io/checked-in-history",
    "snapshot content": "io/restore-size io/storage-class io/max-size",
    "node": "io/behind-nat io/faults io/kubelet-server io/local-volume-space io/local-volumes-unsized "
    "io/local-volume-backups io/wireguard-endpoints io/wireguard-public-key io/answer io/reboot",
    "node lease": "io/self-fence-after-seconds",
    "election": "local/epoch local/quiet-holder",
    "cron job": "io/schedule-changed-at",
    "system namespace": "io/rollback-to",
    "config map": "io/endpoint",
}
# Labels, classes, conditions, finalizers, images, types, keys of a user's `extra`, API versions, and
# annotations that are never read or only compared with "true".
OTHER_NAMES = """
    io/AddressAssigned io/DirectoryCreated io/PortsReserved io/local io/node io/nvidia-runtime io/pool io/snapshot-data
    io/snapshot-source io/volume-is-moving local/addons local/dns local/pause io/certificate io/node-name io/v1
    io/outdated-settings io/Protected io/allow-http io/only-named-secrets io/redirects io/simulated
    io/requested-by-tenant
"""
# Kubernetes' annotations with numbers.
FOREIGN = {
    "replica set": [f"deployment.kubernetes.io/{name}" for name in ["revision", "desired-replicas", "max-replicas"]],
    "pod": ["controller.kubernetes.io/pod-deletion-cost"],
}
NUMBERS = [0, -1, INT32, -INT32 - 1, 2**32 - 1, INT64, -INT64 - 1, 2**64 - 1]
TEXTS = ["", "true", "1ns", "999999999999999d", f"{INT64}s", "9" * 400 + "h", f"9e{INT32}", "-8Ei", f"1.{INT64}"]


def documents(time: str, number: int) -> list[Any]:
    """The forms of the annotations that hold JSON."""
    backup = {"time": time, "id": "0", "generation": number, "chosenIn": number}
    transition = {"generation": number, "revision": number, "isAutomatic": True, "stage": "copying", "parts": []}
    failure = {"time": time, "repeats": number % 2**32, "why": ""}
    standby = {"at": "a/a.image", "of": "b/b.image", "inferiorSince": time}
    return [
        backup,
        {"backup": "0", "digest": "", "until": time},
        {"generation": number, "failure": failure, "transition": transition, "standby": standby},
        {"from": {"backup": backup}, "unplacedSince": time},
    ]


def names(row: str) -> list[str]:
    return [f"trireme.{name}" for name in row.split()]


def uncovered() -> list[str]:
    source = "".join(file.read_text() for file in (REPOSITORY / "src").rglob("*.rs"))
    found = set(re.findall(r"trireme\.(?:io|local)/[\w.-]*\w", source))
    known = set(names(" ".join([*ANNOTATIONS.values(), OTHER_NAMES])))
    return [f"{name} is in only one of src and tests/extremes/annotations.py" for name in sorted(found ^ known)]


def run(cluster: Cluster, paths: dict[str, str], settle: Callable[[], None]) -> None:
    """Sets one annotation of each object at a time, and restores it at the end."""
    rows = {paths[target]: keys for target, keys in ({t: names(r) for t, r in ANNOTATIONS.items()} | FOREIGN).items()}
    structured = map(json.dumps, documents(LAST_TIME, 2**64 - 1) + documents(FIRST_TIME, 0))
    values = [*map(str, NUMBERS), *TEXTS, LAST_TIME, FIRST_TIME, *structured]
    for turn in range(max(map(len, rows.values()))):
        keys = {path: row[turn] for path, row in rows.items() if turn < len(row)}
        before = {path: cluster.must("GET", path)["metadata"].get("annotations", {}) for path in keys}
        for value in values:
            for path, key in keys.items():
                cluster.call("PATCH", path, {"metadata": {"annotations": {key: value}}})
            settle()
        for path, key in keys.items():
            cluster.must("PATCH", path, {"metadata": {"annotations": {key: before[path].get(key)}}})


if __name__ == "__main__":
    sys.exit("\n".join(uncovered()) or 0)
