"""The numeric fields of the type table, their places in an object, and their extreme values."""

import copy
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
INT32 = 2**31 - 1
INT64 = 2**63 - 1
LAST_TIME = "9999-12-30T22:00:00Z"
FIRST_TIME = "0000-01-01T00:00:00Z"

Place = tuple[str | int, ...]

HIGH = [INT32, 10**9, 10**7, 91 * 86400, 10**5, 86400, 65535, 32767, 32766, 10**4, 3600, 1800, 1000, 511, 255, 100]
HIGH += [30, 8, 1]
LOW = [-INT32 - 1, -1, 0, 1, 600, 3600, 30000]
TIMES = {
    "high": ["9999-12-31T23:59:59-23:59", "9999-12-31T23:59:59Z", LAST_TIME],
    "low": ["0000-01-01T00:00:00+23:59", FIRST_TIME],
    "zero": ["1970-01-01T00:00:00Z"],
}
# The values of each type in each round. A field gets the first one that the API accepts.
VALUES: dict[str, dict[str, list[Any]]] = {
    "integer:int32": {"high": HIGH, "low": LOW, "zero": [0]},
    "integer:int64": {"high": [INT64, 2**32, *HIGH], "low": [-INT64 - 1, *LOW], "zero": [0], "odd": [10**12 - 1]},
    "number:double": {"high": [1.7e308], "low": [-1.7e308], "zero": [0], "odd": [5e-324]},
    "IntOrString": {"high": HIGH, "low": LOW, "zero": ["0%"], "odd": [f"{INT64}%", f"{INT32}%", "100%"]},
    "Quantity": {"high": [f"9e{INT32}", "1Ei"], "low": [f"-9e{INT32}", "1n", "1"], "zero": ["0"], "odd": ["7Ei"]},
    "Duration": {"high": ["2562047h"], "low": ["-2562047h", "1ns"], "zero": ["0s"]},
    "Time": TIMES,
    "MicroTime": {name: [f"{time[:19]}.999999{time[19:]}" for time in times] for name, times in TIMES.items()},
}
ROUNDS = ["high", "low", "zero", "odd"]


@dataclass(frozen=True)
class Leaf:
    """A place for a number in an object."""

    field: str
    type: str
    place: Place
    # The objects on the way to it that the seed lacks, each with its required fields.
    parents: tuple[tuple[Place, Any], ...]

    def set(self, item: Any, value: Any) -> Any:
        """Returns a copy of the object with the value."""
        item = copy.deepcopy(item)
        for place, parent in self.parents:
            if get(item, place) is None:
                put(item, place, copy.deepcopy(parent))
        put(item, self.place, value)
        return item


def get(item: Any, place: Place) -> Any:
    try:
        for step in place:
            item = item[step]
    except LookupError, TypeError:
        return None
    return item


def put(item: Any, place: Place, value: Any) -> None:
    get(item, place[:-1])[place[-1]] = value


def short(name: str) -> str:
    return name.rsplit(".", 1)[-1] if name[0] == "#" else name


class Table:
    def __init__(self) -> None:
        self.fields: dict[str, list[tuple[str, str, bool]]] = {}
        self.kinds: dict[str, str] = {}
        for line in (REPOSITORY / "src/model/api/schema/k8s.tsv").read_text().splitlines():
            cells = line.split("\t")
            if cells[0] == "T":
                fields = self.fields["#" + cells[1]] = []
                self.kinds |= {kind.lstrip("/"): "#" + cells[1] for kind in cells[2].split(",")}
            elif cells[0] == "F":
                fields.append((cells[1], cells[2], cells[4] == "required"))

    def minimal(self, type: str, name: str = "") -> Any:
        """A value with only the required fields."""
        if type[0] in "[{":
            return [self.minimal(type[1:])] if type[0] == "[" else {"cpu": self.minimal(type[1:])}
        if short(type) in VALUES:
            return VALUES[short(type)]["zero"][0] if type.endswith("Time") else 1
        if type in self.fields:
            return {name: self.minimal(of, name) for name, of, is_required in self.fields[type] if is_required}
        return False if type == "boolean" else {"status": "True", "protocol": "TCP"}.get(name, "x")

    def leaves(self, kind: str, seed: Any) -> Iterator[Leaf]:
        return self.walk(Leaf("", self.kinds[kind], (), ()), seed, ())

    def walk(self, at: Leaf, value: Any, above: tuple[str, ...]) -> Iterator[Leaf]:
        if short(at.type) in VALUES:
            yield Leaf(at.field, short(at.type), at.place, at.parents)
            return
        # A template's fields are tested in the kind that is made from it.
        if (at.type in above and not value) or at.type.endswith("TemplateSpec"):
            return
        parents = at.parents
        if not value:
            value = self.minimal(at.type)
            parents += ((at.place, value),)
        if at.type[0] in "[{":
            for key in range(len(value)) if at.type[0] == "[" else value:
                yield from self.walk(Leaf(at.field, at.type[1:], (*at.place, key), parents), value[key], above)
        for name, type, _ in self.fields.get(at.type, []):
            field = ".".join([*at.type.split(".")[-3:], name])
            yield from self.walk(Leaf(field, type, (*at.place, name), parents), value.get(name), (*above, at.type))
