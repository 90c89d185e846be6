"""Reads a pod's containers on the node: the requests that containerd got, and what their processes see."""

import base64
import hashlib
import json
import os
import signal
import stat
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from cluster import TIMEOUT, Failure, Json, wait

from . import statuses
from .side import NUDGE, Side

RUNTIME_FILES = ("/etc/hosts", "/etc/hostname", "/etc/resolv.conf")
MAX_FILES, MAX_TEXT = 200, 2048
# The files by controller. The empty name is cgroup v2.
CGROUP_FILES = {
    "cpu": ("cpu.shares", "cpu.cfs_quota_us", "cpu.cfs_period_us"),
    "memory": ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes"),
    "pids": ("pids.max",),
    "": ("cpu.weight", "cpu.max", "memory.max", "memory.swap.max", "memory.oom.group", "pids.max"),
}
PROCESS_FIELDS = ("Uid", "Gid", "Groups", "CapEff", "CapBnd", "NoNewPrivs", "Seccomp")
# Only the kubelet that wrote such a value reads it.
OPAQUE_ANNOTATIONS = ("io.kubernetes.container.hash",)


class Machine:
    """The node's view of one side's pod."""

    def __init__(self, side: Side) -> None:
        self._side = side
        self._records: dict[str, Json] = {}

    def inspect(self, paths: list[str]) -> Json:
        """Describes the sandbox and the newest run of each container. `paths` are read besides the mounts."""
        found = {}
        for name, container in self._ids().items():
            record = self._record(container)
            found["sandbox"] = _sandbox_request(self._record(record["SandboxID"]))
            found[name] = {"request": _container_request(record["Config"])}
            with suppress(FileNotFoundError, ProcessLookupError):
                mounted = [mount["container_path"] for mount in record["Config"].get("mounts", [])]
                found[name] |= _process(self._process(container), [*mounted, *RUNTIME_FILES, *paths])
        return found

    def exit(self, name: str, code: int) -> None:
        """Ends the default process of a container."""
        container = self._ids()[name]
        process = self._process(container)
        wait(f"{name} to handle SIGUSR1", lambda: int(_status(process)["SigCgt"], 16) >> (signal.SIGUSR1 - 1) & 1)
        (process / "root/dev/exit").write_text(f"{code}\n")
        (process / "root/dev/exit").chmod(0o644)
        self._ctr("tasks", "kill", "--signal", "USR1", container)

    def kill_sandbox(self) -> None:
        """Kills the pause process."""
        container = next(iter(self._ids().values()))
        self._ctr("tasks", "kill", "--signal", "KILL", self._record(container)["SandboxID"])

    def _ids(self) -> dict[str, str]:
        started = [one for one in statuses.containers(self._side.history[-1]) if "containerID" in one]
        return {one["name"]: one["containerID"].partition("://")[2] for one in started}

    def _process(self, container: str) -> Path:
        task = self._side.host / "containerd/state/io.containerd.runtime.v2.task/k8s.io" / container
        return Path("/proc") / (task / "init.pid").read_text().strip()

    def _record(self, container: str) -> Json:
        """Returns the CRI plug-in's metadata, which containerd keeps as JSON in an extension."""
        if container not in self._records:
            extensions = json.loads(self._ctr("containers", "info", container))["Extensions"]
            value = next(one["value"] for key, one in extensions.items() if key.endswith(".metadata"))
            self._records[container] = json.loads(base64.b64decode(value))["Metadata"]
        return self._records[container]

    def _ctr(self, *arguments: str) -> str:
        command = ["ctr", "--address", str(self._side.host / "containerd.sock"), "--namespace", "k8s.io", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        if done.returncode:
            raise Failure(f"{' '.join(command)}: {done.stderr.strip()}")
        return done.stdout


def _sandbox_request(record: Json) -> Json:
    config = _pruned(record["Config"])
    dns = config.get("dns_config", {})
    dns["options"] = sorted(dns.get("options", []))
    config.get("annotations", {}).pop(NUDGE, None)
    return config | {"handler": record["RuntimeHandler"]}


def _container_request(given: Json) -> Json:
    config = _pruned(given)
    config["envs"] = {one["key"]: one.get("value", "") for one in config.get("envs", [])}
    config["mounts"] = {one.pop("container_path"): one for one in config.get("mounts", [])}
    annotations = config["annotations"]
    annotations |= {key: json.loads(text) for key, text in annotations.items() if text.startswith(("[", "{"))}
    annotations |= {key: "<opaque>" for key in OPAQUE_ANNOTATIONS if key in annotations}
    return config


def _pruned(value: Json) -> Json:
    """Copies a request without the empty messages that mean the same as absent ones."""
    if isinstance(value, dict):
        pruned = {key: _pruned(one) for key, one in value.items()}
        return {key: one for key, one in pruned.items() if one != {} or key.startswith(("run_as", "seccomp", "appar"))}
    return [_pruned(one) for one in value] if isinstance(value, list) else value


def _process(process: Path, paths: list[str]) -> Json:
    status = _status(process)
    variables = (process / "environ").read_bytes().decode(errors="backslashreplace").split("\0")
    return {
        "process": {key: status[key] for key in PROCESS_FIELDS},
        "environment": {name: value for name, _, value in (one.partition("=") for one in variables if one)},
        "mounts": _mounts(process, paths),
        "files": {key: value for path in paths for key, value in islice(_files(process / "root", path), MAX_FILES)},
        "cgroups": dict(_cgroups(process)),
    }


def _status(process: Path) -> dict[str, str]:
    lines = (line.partition(":") for line in (process / "status").read_text().splitlines())
    return {key: " ".join(value.split()) for key, _, value in lines}


def _mounts(process: Path, paths: list[str]) -> dict[str, str]:
    found = {}
    for line in (process / "mountinfo").read_text().splitlines():
        own, filesystem = (half.split(" ") for half in line.split(" - "))
        if any(Path(own[4]).is_relative_to(path) for path in paths):
            propagation = [tag.partition(":")[0] for tag in own[6:]]
            found[own[4]] = " ".join([filesystem[0], own[5], *propagation, filesystem[2] * (filesystem[0] == "tmpfs")])
    return found


def _files(root: Path, path: str) -> Iterator[tuple[str, str]]:
    """Yields the mode, the owner and the content of a path and of all below it. No link is followed."""
    file = root / path.lstrip("/")
    try:
        facts = file.lstat()
    except FileNotFoundError, NotADirectoryError:
        return
    head = f"{stat.filemode(facts.st_mode)} {facts.st_uid}:{facts.st_gid}"
    if stat.S_ISLNK(facts.st_mode):
        yield path, f"{head} -> {os.readlink(file)}"
    elif stat.S_ISREG(facts.st_mode):
        data = file.read_bytes()
        text = data.decode(errors="backslashreplace")
        yield path, f"{head} {text if len(data) <= MAX_TEXT else 'SHA-1 ' + hashlib.sha1(data).hexdigest()}"
    else:
        yield path, head
        for name in sorted(os.listdir(file)) if stat.S_ISDIR(facts.st_mode) else ():
            yield from _files(root, f"{path.rstrip('/')}/{name}")


def _cgroups(process: Path) -> Iterator[tuple[str, str]]:
    for line in (process / "cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        folder = Path("/sys/fs/cgroup", controllers, group.lstrip("/"))
        names = [name for controller in controllers.split(",") for name in CGROUP_FILES.get(controller, ())]
        for level, file in [
            (level, at / name) for level, at in (("own", folder), ("pod", folder.parent)) for name in names
        ]:
            if file.exists():
                yield f"{level} {file.name}", file.read_text().strip()
