"""The CPU time and the memory of running processes, as the kernel counts them."""

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from cluster import Failure

# Processes are idle if they use less than this share of a core during one window.
IDLE_SHARE = 0.08
WINDOW_SECONDS = 0.25
SETTLE_SECONDS = 180
# Kubernetes is never idle once it has many definitions or objects.
UPSTREAM_SETTLE_SECONDS = 5


@dataclass(frozen=True)
class Usage:
    """What one process has used during the work of a row."""

    cpu_seconds: float
    peak_bytes: int
    bytes_before: int


def cpu_seconds(pid: int) -> float:
    """Includes the children that have ended, such as kube-proxy's `nft`."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    # The ID that clock_getcpuclockid(3) returns. That clock counts nanoseconds, where /proc counts hundredths.
    return time.clock_gettime(~pid << 3 | 2) + children


def memory(pid: int, field: str) -> int:
    """Returns a field of /proc/PID/status in bytes, or 0 if the process has exited."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith(f"{field}:"))


def settle(pids: Mapping[str, int], *, is_upstream: bool) -> dict[str, float]:
    """Waits until the processes are idle. Returns their CPU times at the moment when they became so.

    If Kubernetes stays busy, the times from before the wait are returned, which favours it.
    """
    first = {name: cpu_seconds(pid) for name, pid in pids.items()}
    deadline = time.monotonic() + (UPSTREAM_SETTLE_SECONDS if is_upstream else SETTLE_SECONDS)
    while time.monotonic() < deadline:
        before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        time.sleep(WINDOW_SECONDS)
        used = sum(map(cpu_seconds, pids.values())) - sum(before.values())
        if used < IDLE_SHARE * WINDOW_SECONDS and not any(map(_is_runnable, pids.values())):
            return before
    if is_upstream:
        return first
    raise Failure(f"the components are still busy after {SETTLE_SECONDS} s")


def _is_runnable(pid: int) -> bool:
    """On a busy machine, a process can have work and yet get no CPU time."""
    try:
        return any(") R " in file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/stat"))
    except ProcessLookupError, FileNotFoundError:
        return True  # A thread has just ended.


class Meter:
    """Measures from one idle moment to the next, so that work in the background counts too."""

    def __init__(self, pids: Mapping[str, int], *, is_upstream: bool) -> None:
        self._is_upstream = is_upstream
        settle(pids, is_upstream=is_upstream)
        for pid in pids.values():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak.
        self._bytes = {name: memory(pid, "VmRSS") for name, pid in pids.items()}
        self._seconds = {pid: cpu_seconds(pid) for pid in pids.values()}

    def read(self, pids: Mapping[str, int]) -> dict[str, Usage]:
        """A component that was restarted has another pid, and counts from its start."""
        seconds = settle(pids, is_upstream=self._is_upstream)
        return {
            name: Usage(seconds[name] - self._seconds.get(pid, 0), memory(pid, "VmHWM"), self._bytes.get(name, 0))
            for name, pid in pids.items()
        }
