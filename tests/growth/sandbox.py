"""A sandbox of one master that returns to the same state before each measurement.

Its components run as separate processes, so that each has its own figures. Its kubelet is stopped: Nodes and pods are
API objects only.
"""

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from cluster import ROOT, Cluster, Failure, wait

NAME = "growth"
MASTER = "m1"
ADDRESS = "10.90.0.11"
# No election delays a start, and Nodes stay Ready without a kubelet.
FLAGS = [
    "scheduler=--leader-elect=false",
    "controller-manager=--leader-elect=false",
    "controller-manager=--node-monitor-grace-period=1h",
    "controller-manager=--node-startup-grace-period=1h",
]
UPSTREAM_FLAGS = [
    # Trireme's components have no rate limits.
    *(f"{name}=--kube-api-{limit}=10000" for name in ("scheduler", "controller-manager") for limit in ("qps", "burst")),
    # conda-forge's etcd reports a watch's progress only by this timer.
    "store=--experimental-watch-progress-notify-interval=1s",
]


class Sandbox:
    def __init__(self, is_upstream: bool) -> None:
        self.is_upstream = is_upstream
        self.cluster = Cluster(NAME, "a")
        self.folder = self.cluster.folder / MASTER
        self.pids: dict[str, int] = {}
        self._saved = self.folder / "saved-store"

    def save(self) -> None:
        """Removes the pods of the cluster DNS, stops all components, and keeps a copy of the store."""
        self.cluster.call("DELETE", "/apis/apps/v1/namespaces/kube-system/deployments/kube-dns")
        wait("the deletion of all pods", lambda: not self.cluster.call("GET", "/api/v1/pods")["items"])
        self.cluster.call("PATCH", f"/api/v1/nodes/{MASTER}", {"spec": {"unschedulable": True}})
        running = {file.stem for file in self.folder.glob("*.pid")} - {"containerd", "store"}
        for component in *sorted(running, reverse=True), "store":
            self._control("stop", component)
        run("cp", "--archive", self.folder / "store", self._saved)

    def reset(self, components: Sequence[str]) -> None:
        """Starts only these components, on the saved store."""
        self.kill()
        for folder in "store", "archive":
            shutil.rmtree(self.folder / folder, ignore_errors=True)
        run("cp", "--archive", self._saved, self.folder / "store")
        self.start(components)

    def start(self, components: Sequence[str]) -> None:
        for component in components:
            self._control("start", component)
            self.pids[component] = int((self.folder / f"{component}.pid").read_text())
            if component == "apiserver":
                wait("the API server's readiness", self._is_ready, 180)

    def kill(self) -> None:
        while self.pids:
            self._control("kill", self.pids.popitem()[0])

    def _is_ready(self) -> bool:
        with suppress(Failure):
            return self.cluster.send("GET", "/readyz")[0] == 200
        return False

    def _control(self, verb: str, component: str) -> None:
        run(ROOT / "deploy/sandbox", "--name", NAME, verb, MASTER, component)


@contextmanager
def sandbox(port: int, upstream: Path | None) -> Iterator[Sandbox]:
    """Runs Trireme with an archive, as hosts do, or the programs of Kubernetes in the folder `upstream`."""
    archive = ROOT / ".sandbox" / NAME / MASTER / "archive"
    flags = FLAGS + (UPSTREAM_FLAGS if upstream else [f"store=--archive-dir={archive}"])
    options = [f"--name={NAME}", f"--port={port}", "--masters=1", "--workers=0", "--closed", "--no-demo"]
    options += [f"--flag={flag}" for flag in flags] + ([f"--upstream={upstream}"] if upstream else [])
    run(ROOT / "deploy/down", "--name", NAME)
    try:
        run(ROOT / "deploy/up", *options)
        made = Sandbox(upstream is not None)
        made.save()
        yield made
        run(ROOT / "deploy/sandbox", "--name", NAME, "panics")
    finally:
        run(ROOT / "deploy/down", "--name", NAME)


def run(*command: str | Path) -> None:
    result = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    if result.returncode:
        raise Failure(f"{' '.join(map(str, command))}: {result.stderr or result.stdout}")
