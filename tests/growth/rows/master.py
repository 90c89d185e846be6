"""A master's start, and the commands that read a cluster's data."""

import hashlib
import json
import os
import shutil
import tempfile
from datetime import UTC, datetime
from pathlib import Path

from objects import PODS, SECRETS, pod, releases
from sandbox import ADDRESS, MASTER, NAME
from startup import await_components
from trial import Row, Trial, expect

CONTROL_PLANE = ("scheduler", "controller-manager")
# Lays $1 over /etc, in a mount namespace of the command's own.
WITH_ETC = 'mount -t overlay overlay -o "lowerdir=$1:/etc" /etc && shift && exec "$@"'


def start_secrets(trial: Trial) -> None:
    """The control plane is killed, and starts with N Secrets with large values."""
    releases(trial)
    _restart(trial)
    trial.until(SECRETS, trial.count)


def start_pods(trial: Trial) -> None:
    """The control plane is killed, and starts with N pods."""
    for name in trial.names():
        pod(trial, name, nodeName=MASTER)
    _restart(trial)
    trial.until(PODS, trial.count)


def backup(trial: Trial) -> None:
    """`trireme backup` saves N Secrets with large values."""
    releases(trial)
    for key in "etcd/ca.key", "front-proxy-ca.key":  # A sandbox keeps these from its masters.
        shutil.copy(trial.cluster.folder / "pki" / key, trial.sandbox.folder / "pki" / key)
    file = _scratch(trial) / "backup"
    _trireme(trial, "backup", file)
    expect(file.stat().st_size > trial.count * trial.size // 2, "the Secrets in the backup")


def history(trial: Trial) -> None:
    """`trireme history` shows one of N Secrets with large values."""
    name = releases(trial)[-1]
    expect(name in _trireme(trial, "history", f"secret/{name}"), "the Secret's history")


def history_at(trial: Trial) -> None:
    """`trireme history --at` prints N Secrets with large values."""
    names = releases(trial)
    expect(set(_trireme(trial, "history", "secrets", f"--at={_now()}").split()) >= set(names), "every Secret")


def undo(trial: Trial) -> None:
    """`trireme undo` brings back N deleted Secrets with large values."""
    releases(trial)
    before = _now()
    trial.call("DELETE", SECRETS)
    _trireme(trial, "undo", "--namespace=default", f"--since={before}", "--yes")
    trial.until(SECRETS, trial.count)


def store_restore(trial: Trial) -> None:
    """`trireme store restore` replays an archive with N Secrets with large values."""
    name = releases(trial)[-1]
    _trireme(trial, "history", f"secret/{name}")  # Waits for the archive.
    data = _scratch(trial) / "store"
    _trireme(trial, "store", "restore", f"--archive={trial.sandbox.folder}/archive", f"--data-dir={data}")
    size = sum(file.stat().st_size for file in (data / "member").rglob("*"))
    expect(size > trial.count * trial.size // 2, "the Secrets in the restored store")


def _restart(trial: Trial) -> None:
    components = list(trial.sandbox.pids)
    with trial.measured():
        trial.sandbox.kill()
        trial.sandbox.start(components)
        await_components(trial)


def _now() -> str:
    return datetime.now(UTC).isoformat()


def _scratch(trial: Trial) -> Path:
    return Path(trial.stack.enter_context(tempfile.TemporaryDirectory(dir=trial.sandbox.folder)))


def _trireme(trial: Trial, *arguments: str | Path) -> str:
    """Measures a command on the master. A sandbox has no /etc/trireme, so this writes what the commands need of it."""
    folder = trial.sandbox.folder
    scratch = _scratch(trial)
    backups = scratch / "backups" / hashlib.sha256((folder / "pki/sa.pub").read_bytes()).hexdigest()[:12]
    backups.mkdir(parents=True)
    (backups / "archive").symlink_to(folder / "archive")
    places = {place: str(folder / place) for place in ("store", "kubelet", "runtime", "cni", "cniData")}
    master = {"name": MASTER, "address": ADDRESS}
    host = master | {"role": "master", "places": places | {"config": str(folder)}}
    (scratch / "etc/trireme").mkdir(parents=True)
    setup = {"cluster": {"token": NAME, "masters": [master], "hasty": True}, "host": host}
    (scratch / "etc/trireme/host.json").write_text(json.dumps(setup))
    (scratch / "etc/trireme/config.yaml").write_text(json.dumps({"backup": {"dir": str(backups.parent)}}))
    inside = ("nsenter", f"--net={trial.cluster.namespace(MASTER)}", "unshare", "--mount", "sh", "-c", WITH_ETC, "sh")
    with trial.measured():
        return trial.command(*inside, scratch / "etc", os.environ["TRIREME_BIN"], *arguments)


ROWS = [
    Row(start_secrets, 30, 50_000, needs=CONTROL_PLANE),
    Row(start_pods, 200, needs=CONTROL_PLANE),
    Row(backup, 30, 50_000, upstream=False),
    Row(history, 30, 50_000, upstream=False),
    Row(history_at, 30, 50_000, upstream=False),
    Row(undo, 30, 50_000, upstream=False),
    Row(store_restore, 30, 50_000, upstream=False),
]
