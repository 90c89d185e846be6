"""Reads the catalog, and fills in what a case leaves out. tests/differential/README.md describes the format."""

from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

import yaml
from cluster import Failure, Json

CATALOG = Path(__file__).parent / "catalog"
NODE = "w1"
# The default process sleeps until it gets SIGTERM, or until the step `exit` gives it an exit code.
IDLE = "trap 'exit 0' TERM; trap 'read code </dev/exit; exit $code' USR1; sleep 3600 & wait"
POD_DEFAULTS = {
    "nodeName": NODE,
    "automountServiceAccountToken": False,
    "terminationGracePeriodSeconds": 2,
    "containers": [{}],
}
CONTAINER_LISTS = ("initContainers", "containers", "ephemeralContainers")


@dataclass(frozen=True)
class Case:
    """A pod and its life. A step is a map with one key."""

    file: str
    name: str
    spec: Json = field(default_factory=dict)
    metadata: Json = field(default_factory=dict)
    before: list[Json] = field(default_factory=list)
    objects: list[Json] = field(default_factory=list)
    steps: list[Json] = field(default_factory=lambda: [{"wait": "Ready"}, {"inspect": []}])

    def __str__(self) -> str:
        return f"{self.file}/{self.name}"

    def pod(self) -> Json:
        """Returns the whole pod."""
        spec = _without_nulls(POD_DEFAULTS | self.spec)
        lists = {key: [container(one) for one in spec[key]] for key in CONTAINER_LISTS if key in spec}
        return {"metadata": {"name": self.name} | self.metadata, "spec": spec | lists}


def container(given: Json) -> Json:
    """Completes a container. Its `script` runs before the default process."""
    own = dict(given)
    script = "\n".join(filter(None, [own.pop("script", None), IDLE]))
    return _without_nulls({"name": "main", "image": "demo.local/web:1", "command": ["sh", "-c", script]} | own)


def load() -> list[Case]:
    """Returns all cases. Keys that start with a dot only hold YAML anchors."""
    files = {file.stem: yaml.safe_load(file.read_text()) for file in sorted(CATALOG.glob("*.yaml"))}
    return [Case(file, name, **case) for file, cases in files.items() for name, case in cases.items() if name[0] != "."]


def select(patterns: list[str]) -> list[Case]:
    """Returns the cases that any pattern names, or all if there is none."""
    cases = load()
    for pattern in patterns:
        if not any(_is_named(case, pattern) for case in cases):
            raise Failure(f"--only {pattern}: {CATALOG} has no such file or case")
    return [case for case in cases if any(_is_named(case, pattern) for pattern in patterns or ["*"])]


def _is_named(case: Case, pattern: str) -> bool:
    return any(fnmatch(name, pattern) for name in (case.file, case.name, str(case)))


def _without_nulls(fields: Json) -> Json:
    return {key: value for key, value in fields.items() if value is not None}
