"""Checks without a cluster that the catalog is well formed and uses every field of a pod's spec."""

import unittest
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import yaml
from cluster import ROOT, Json

from kubelet import cases
from kubelet.steps import STEPS, WAITS

POD_SPEC = "api.core.v1.PodSpec"


def read_types() -> dict[str, dict[str, str]]:
    """Returns the fields of each type, with the name of their own type, which is empty for scalars."""
    types: dict[str, dict[str, str]] = {}
    for line in (ROOT / "src/model/api/schema/k8s.tsv").read_text().splitlines():
        kind, *columns = line.split("\t")
        if kind == "T":
            fields = types[columns[0]] = {}
        elif kind == "F":
            fields[columns[0]] = columns[1].partition("#")[2]
    return types


TYPES = read_types()
UNUSED = {
    name for names in yaml.safe_load(Path(__file__).with_name("unused.yaml").read_text()).values() for name in names
}


def short(kind: str, field: str) -> str:
    return f"{kind.rpartition('.')[2]}.{field}"


def reachable(kind: str) -> Iterator[str]:
    """Yields the fields of a type and of the types in it, but does not descend into unused fields."""
    for field, inner in TYPES.get(kind, {}).items():
        yield short(kind, field)
        if short(kind, field) not in UNUSED:
            yield from reachable(inner)


def used(kind: str, value: Json) -> Iterator[str]:
    if isinstance(value, list):
        for one in value:
            yield from used(kind, one)
    elif isinstance(value, dict) and TYPES.get(kind):
        for field, one in value.items():
            yield short(kind, field)
            yield from used(TYPES[kind].get(field, ""), one)


def specs(case: cases.Case) -> Iterator[Json]:
    yield case.pod()["spec"]
    yield from ({"ephemeralContainers": [cases.container(step["debug"])]} for step in case.steps if "debug" in step)


USED = {field for case in cases.load() for spec in specs(case) for field in used(POD_SPEC, spec)}


class Catalog(unittest.TestCase):
    maxDiff = None

    def test_every_field_is_used(self) -> None:
        self.assertEqual(sorted(set(reachable(POD_SPEC)) - USED - UNUSED), [])

    def test_used_fields_exist(self) -> None:
        self.assertEqual(USED - {short(kind, field) for kind, fields in TYPES.items() for field in fields}, set())

    def test_unused_fields_exist_and_are_unused(self) -> None:
        self.assertEqual((UNUSED - set(reachable(POD_SPEC))) | (UNUSED & USED), set())

    def test_steps_exist(self) -> None:
        kinds = {" ".join(step) for case in cases.load() for step in case.before + case.steps}
        self.assertEqual(kinds - {*WAITS, *STEPS}, set())

    def test_names_are_unique(self) -> None:
        self.assertEqual([name for name, count in Counter(one.name for one in cases.load()).items() if count > 1], [])
