"""Three masters, each limited to 1 GB, hold 500 MB of Secrets, under 30 clients that list tables and 50 that stall.

One master restarts, and one loses its data and rejoins by a snapshot. The exit code is 1 if a master is killed, if a
leader on another master changes, or if a Secret is missing.
"""

import base64
import http.client
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from cluster import ROOT, Cluster, Failure, wait
from meter import memory
from objects import SECRETS
from sandbox import run

NAME = "small-masters"
MASTERS = ("m1", "m2", "m3")
LIMIT_BYTES = 10**9
SECRET_COUNT = 1000
SECRET_BYTES = 500_000
LISTERS = 30
STALLERS = 50
READY_SECONDS = 300
TABLE = {"Accept": "application/json;as=Table;v=v1;g=meta.k8s.io"}
# An ordinary user: an administrator is exempt from flow control.
READER = {"Impersonate-User": "reader"}
IS_V1 = Path("/sys/fs/cgroup/memory").exists()
CGROUPS = Path("/sys/fs/cgroup/memory" if IS_V1 else "/sys/fs/cgroup")


def control(*arguments: str) -> str:
    command = [str(ROOT / "deploy/sandbox"), "--name", NAME, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False).stdout


class Master:
    """The process of a master's control plane and store, in a cgroup of its own."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.folder = cluster.folder / name
        self.cgroup = CGROUPS / f"{NAME}-{name}"
        self.cgroup.mkdir(exist_ok=True)
        (self.cgroup / ("memory.limit_in_bytes" if IS_V1 else "memory.max")).write_text(str(LIMIT_BYTES))
        self.pid = self._confine()

    def _confine(self) -> int:
        pid = int((self.folder / "trireme.pid").read_text())
        (self.cgroup / "cgroup.procs").write_text(str(pid))
        return pid

    def megabytes(self, field: str) -> int:
        with suppress(FileNotFoundError, ProcessLookupError):
            if used := memory(self.pid, field):
                return round(used / 1e6)
        raise Failure(f"{self.name} has died: see {self.folder}/trireme.log")

    def restart(self, *, loses_data: bool) -> None:
        self.megabytes("VmRSS")
        control("stop", self.name, "trireme")
        if loses_data:
            shutil.rmtree(self.folder / "store")
        control("start", self.name, "trireme")
        self.pid = self._confine()
        wait(f"the readiness of {self.name}", self._is_ready, READY_SECONDS)

    def _is_ready(self) -> bool:
        self.megabytes("VmRSS")
        options = (f"--kubeconfig={self.cluster.kubeconfig}", "--server=https://127.0.0.1:6443", "--request-timeout=9s")
        request = ("kubectl", *options, "--tls-server-name=kubernetes", "get", "--raw=/readyz")
        if self.cluster.on(self.name, *request).stdout != "ok":
            return False
        # The API server may use the other members while its own still receives the snapshot.
        with suppress(FileNotFoundError):
            stored = sum(file.stat().st_size for file in (self.folder / "store").rglob("*.sst"))
            return stored > SECRET_COUNT * SECRET_BYTES // 2
        return False


def fill(cluster: Cluster) -> None:
    def create(number: int) -> None:
        release = base64.b64encode(random.Random(number).randbytes(SECRET_BYTES // 4 * 3)).decode()
        cluster.call("POST", SECRETS, {"metadata": {"name": f"release-{number}"}, "data": {"release": release}})

    for command in "role --verb=list,watch --resource=secrets", "rolebinding --role=reader --user=reader":
        cluster.kubectl("create", *command.split(), "reader").check_returncode()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(create, range(SECRET_COUNT)))


@contextmanager
def clients(cluster: Cluster) -> Iterator[Counter[int]]:
    """Yields the number of tables by their status; 0 stands for a broken connection."""
    statuses: Counter[int] = Counter()
    done = threading.Event()

    def list_tables() -> None:
        while not done.is_set():
            status = 0
            with suppress(OSError, http.client.HTTPException), closing(cluster.connect()) as connection:
                connection.request("GET", f"{SECRETS}?limit=500", headers=READER | TABLE)
                response = connection.getresponse()
                response.read()
                status = response.status
            statuses[status] += 1
            done.wait(1)

    def stall(query: str) -> None:
        while not done.is_set():
            with closing(cluster.connect()) as connection:
                with suppress(OSError):
                    connection.request("GET", f"{SECRETS}?{query}", headers=READER)
                done.wait(45)

    with ThreadPoolExecutor(LISTERS + STALLERS) as pool:
        running = [pool.submit(list_tables) for _ in range(LISTERS)]
        running += [pool.submit(stall, f"watch={number % 2}") for number in range(STALLERS)]
        try:
            yield statuses
        finally:
            done.set()
    for one in running:
        one.result()


def leaders(cluster: Cluster) -> dict[str, tuple[str, int]]:
    """The master of each leader, with the store's term or the transitions of the Lease."""

    def read() -> dict[str, tuple[str, int]] | None:
        hosts = dict(map(str.split, control("leader").splitlines()))
        if len(hosts) < 3 or "none" in hosts.values():
            return None
        found = {"store": (hosts.pop("store"), 0)}
        for role, host in hosts.items():
            lease = cluster.call("GET", f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-{role}")
            found[role] = host, lease["spec"].get("leaseTransitions", 0)
        return found

    return wait("the leaders", read)


def prove(cluster: Cluster, masters: list[Master]) -> None:
    def show(step: str) -> None:
        figures = (f"{one.megabytes('VmRSS')} MB, peak {one.megabytes('VmHWM')}" for one in masters)
        print(f"| {step} | {' | '.join(figures)} |", flush=True)

    def disturb(step: str, master: Master | None, *, loses_data: bool = False) -> None:
        before = leaders(cluster)
        begun = time.monotonic()
        if master:
            master.restart(loses_data=loses_data)
            step = f"{master.name} {step} in {time.monotonic() - begun:.0f} s"
        time.sleep(30)
        show(step)
        after = leaders(cluster)
        for role, (host, _) in before.items():
            if after[role] != before[role] and (not master or host != master.name):
                raise Failure(f"the leader of the {role} has changed from {before[role]} to {after[role]}")

    print(f"| | {' | '.join(MASTERS)} |\n|---|--:|--:|--:|")
    fill(cluster)
    disturb("filled", None)
    with clients(cluster) as statuses:
        disturb("under load", None)
        disturb("restarts", masters[1])
        disturb("rejoins", masters[2], loses_data=True)
    print(f"\nTables by status: {dict(statuses)}")
    page = cluster.call("GET", f"{SECRETS}?limit=1")
    if page["metadata"]["remainingItemCount"] + 1 != SECRET_COUNT or not statuses[200]:
        raise Failure(f"expected {SECRET_COUNT} Secrets and some tables, not {page['metadata']} and {statuses}")


def remove() -> None:
    run(ROOT / "deploy/down", "--name", NAME)
    for cgroup in CGROUPS.glob(f"{NAME}-*"):
        cgroup.rmdir()


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the sandbox is removed.
    remove()
    try:
        options = ("--port=6555", "--workers=0", "--one-process", "--closed", "--no-demo")
        run(ROOT / "deploy/up", f"--name={NAME}", *options)
        cluster = Cluster(NAME, "a")
        prove(cluster, [Master(cluster, name) for name in MASTERS])
    finally:
        remove()


if __name__ == "__main__":
    try:
        main()
    except Failure as error:
        sys.exit(f"error: {error}")
