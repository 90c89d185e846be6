"""A row of the table, and one run of it: its size, its seeded inputs, its requests and its measurement."""

import base64
import os
import random
import string
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster import Failure, Json
from meter import Meter, Usage, memory
from sandbox import Sandbox

WAIT_SECONDS = 90


@dataclass(frozen=True)
class Row:
    """`work` prepares its inputs, does the work in `Trial.measured`, and checks the result.

    Its name is the row's. Its docstring says what N, the count, counts. `size` is the length of each object's padding,
    or of the value that the docstring names.
    """

    work: Callable[[Trial], None]
    count: int
    size: int = 1000
    # The components beside the store and the API server.
    needs: tuple[str, ...] = ()
    # The controllers or plug-ins that do the work, separated by spaces.
    covers: str = ""
    # Whether Kubernetes 1.34 has the feature by default.
    upstream: bool = True

    @property
    def name(self) -> str:
        return self.work.__name__.replace("_", "-")


class Trial:
    """Objects are in the namespace `default`, and are written one after another. `stack` ends with the trial."""

    def __init__(self, sandbox: Sandbox, seed: str, count: int, size: int, stack: ExitStack) -> None:
        self.sandbox = sandbox
        self.cluster = sandbox.cluster
        self.call = sandbox.cluster.call
        self.random = random.Random(seed)
        self.count = count
        self.size = size
        self.stack = stack
        self.usage: dict[str, Usage] = {}
        # Processes that the row has started, and that are measured as components.
        self.own_pids: dict[str, int] = {}

    def names(self, count: int | None = None) -> list[str]:
        """Returns different names in random order; N of them by default."""
        letters = string.ascii_lowercase
        return [f"{''.join(self.random.choices(letters, k=6))}{number}" for number in range(count or self.count)]

    def text(self) -> str:
        """Returns `size` characters of base64 that hardly compress."""
        return base64.b64encode(self.random.randbytes(self.size // 4 * 3)).decode()

    def padding(self) -> Json:
        return {"example.com/padding": self.text()}

    def create(self, path: str, name: str, metadata: Json = None, **fields: Json) -> Json:
        """Creates an object with an annotation as its padding, unless `metadata` has other annotations."""
        metadata = {"name": name, "annotations": self.padding(), **(metadata or {})}
        return self.call("POST", path, {"metadata": metadata, **fields})

    def set_status(self, path: str, name: str, **status: Json) -> None:
        self.call("PATCH", f"{path}/{name}/status", {"status": status})

    def until(self, path: str, count: int, matches: Callable[[Json], object] = bool, query: str = "") -> list[Json]:
        """Waits until exactly `count` objects match, and returns them.

        It lists once and then watches, because the cost of polling would itself grow with the square of N.
        """
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            listed = self.call("GET", f"{path}?{query}")
            found = {one["metadata"]["uid"]: one for one in listed["items"] if matches(one)}
            seconds = round(deadline - time.monotonic())
            if len(found) == count:
                return list(found.values())
            expect(seconds > 0, f"{count} matching objects in {path} within {WAIT_SECONDS} s, not {len(found)}")
            since = f"resourceVersion={listed['metadata']['resourceVersion']}&timeoutSeconds={seconds}"
            for event in self.cluster.watch(f"{path}?watch=1&{since}&{query}"):
                if event["type"] == "ERROR":
                    break
                one = event["object"]
                found.pop(one["metadata"]["uid"], None)
                if event["type"] != "DELETED" and matches(one):
                    found[one["metadata"]["uid"]] = one
                if len(found) == count:
                    return list(found.values())

    @contextmanager
    def measured(self) -> Iterator[None]:
        meter = Meter(self.sandbox.pids | self.own_pids, is_upstream=self.sandbox.is_upstream)
        yield
        self.usage |= meter.read(self.sandbox.pids | self.own_pids)

    def command(self, *command: str | Path) -> str:
        """Runs a program, which is measured as the component `command`. Returns its output."""
        with tempfile.TemporaryFile("w+") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output)
            self.stack.callback(process.kill)
            deadline = time.monotonic() + WAIT_SECONDS
            peak = 0
            # The peak that wait4 reports includes this process's own, so it is sampled instead.
            while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:
                expect(time.monotonic() < deadline, f"the command's end within {WAIT_SECONDS} s")
                peak = max(peak, memory(process.pid, "VmHWM"))
                time.sleep(0.005)
            process.returncode = os.waitstatus_to_exitcode(ended[1])
            self.usage["command"] = Usage(ended[2].ru_utime + ended[2].ru_stime, peak, 0)
            output.seek(0)
            text = output.read()
        expect(process.returncode == 0, f"the command's success, not: {text[-500:]}")
        return text


def expect(condition: object, what: str) -> None:
    if not condition:
        raise Failure(f"expected {what}")


def expect_names(objects: Iterable[Json], names: Iterable[str]) -> None:
    expect({one["metadata"]["name"] for one in objects} >= set(names), "every object in the answer")
