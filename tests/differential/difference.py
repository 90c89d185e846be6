"""Finds the differences between two JSON trees, and excuses those that a part's `known.yaml` lists."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import yaml
from cluster import ROOT, Failure, Json

MANUAL = ROOT / "docs/compatibility.md"


@dataclass(frozen=True)
class Difference:
    """A value that differs. A missing value is None."""

    path: str
    upstream: Json
    ours: Json

    def __str__(self) -> str:
        return f"{self.path}: Kubernetes {json.dumps(self.upstream)}, Trireme {json.dumps(self.ours)}"


@dataclass(frozen=True)
class Result:
    """The outcome of one case. `notes` say how to reproduce its differences."""

    case: str
    differences: list[Difference]
    notes: list[str] = field(default_factory=list)


def between(upstream: Json, ours: Json, path: str = "") -> Iterator[Difference]:
    """Compares maps by key, and lists of equal length by index. Paths look like `/status/conditions/0/reason`."""
    if isinstance(upstream, dict) and isinstance(ours, dict):
        for key in sorted(upstream.keys() | ours.keys()):
            yield from between(upstream.get(key), ours.get(key), f"{path}/{key}")
    elif isinstance(upstream, list) and isinstance(ours, list) and len(upstream) == len(ours):
        for index, (left, right) in enumerate(zip(upstream, ours, strict=True)):
            yield from between(left, right, f"{path}/{index}")
    elif upstream != ours:
        yield Difference(path, upstream, ours)


class Known:
    """The accepted differences of a part.

    A row has a `pattern`, a regular expression that is searched in `CASE DIFFERENCE` as the report prints them. It also
    has either `manual`, words of docs/compatibility.md that state the difference, or `version`, the change of Kubernetes
    1.35 that the compared release lacks.
    """

    def __init__(self, file: Path) -> None:
        rows = yaml.safe_load(file.read_text()) or []
        manual = " ".join(MANUAL.read_text().split())
        for row in rows:
            if "version" not in row and row.get("manual", "\0") not in manual:
                raise Failure(f"{file}: {row['pattern']} needs `version`, or in `manual` words of {MANUAL}")
        self._patterns = [re.compile(row["pattern"]) for row in rows]

    def compare(self, case: str, upstream: Json, ours: Json) -> list[Difference]:
        """Returns the differences that no row excuses."""
        found = between(upstream, ours)
        return [one for one in found if not any(pattern.search(f"{case} {one}") for pattern in self._patterns)]
