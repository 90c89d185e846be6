"""Reads scenarios. tests/differential/README.md describes their format."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import yaml
from cluster import Failure, Json

STEP = re.compile(r"(\S+) ([A-Z]+) (\S+)(.*?)(?: \| (.*))?")
VARIABLE = re.compile(r"\$(\w+)|\$\(([\w.-]+)\)")


@dataclass(frozen=True)
class Options:
    """The options of a step."""

    hooks: Sequence[str] = ("mutate", "validate", "describe")
    answers: Mapping[str, Json] = field(default_factory=dict)
    type: str = ""
    user: str = "judge"
    groups: Sequence[str] = ("system:masters",)
    headers: Mapping[str, str] = field(default_factory=dict)
    until: str = ""
    ignore_body: bool = False


@dataclass(frozen=True)
class Request:
    """A step whose variables have their values."""

    method: str
    path: str
    body: Json
    options: Options


@dataclass(frozen=True)
class Step:
    name: str
    method: str
    path: str
    body: str
    options: str


@dataclass(frozen=True)
class Scenario:
    """Steps that share a namespace. `defaults` are options for all of them."""

    name: str
    defaults: str
    steps: list[Step]

    def request(self, step: Step, variables: Mapping[str, Json]) -> Request:
        def parse(text: str) -> Json:
            return yaml.safe_load(expand(text, variables))

        options = Options(**{**parse(f"{{{self.defaults}}}"), **parse(f"{{{step.options}}}")})
        path = re.sub("^~", "/api/v1/~", step.path).replace("~", "namespaces/$name")
        return Request(step.method, expand(path, variables), parse(step.body), options)


def expand(text: str, variables: Mapping[str, Json]) -> str:
    """Replaces `$NAME` with a variable, and `$(STEP.FIELD…)` with a value of an earlier answer."""

    def value(match: re.Match[str]) -> str:
        found: Json = variables
        for key in [match[1]] if match[1] else ["answers", *match[2].split(".")]:
            found = found.get(key, "missing") if isinstance(found, Mapping) else "missing"
        return str(found)

    return VARIABLE.sub(value, text)


def load(folder: Path, names: Sequence[str]) -> list[Scenario]:
    """Returns the scenarios with these names, or all."""
    scenarios = [one for file in sorted(folder.glob("*.txt")) for one in _read(file)]
    if unknown := set(names) - {one.name for one in scenarios}:
        raise Failure(f"{folder} has no scenario {', '.join(sorted(unknown))}")
    return [one for one in scenarios if not names or one.name in names]


def _read(file: Path) -> list[Scenario]:
    scenarios: list[Scenario] = []
    for line in re.sub(r"\n +", " ", file.read_text()).splitlines():
        if line.startswith("== "):
            name, _, defaults = line.removeprefix("== ").partition(" | ")
            scenarios.append(Scenario(name, defaults, []))
        elif line and not line.startswith("#"):
            if not (match := STEP.fullmatch(line)) or not scenarios:
                raise Failure(f"{file}: not a step of a scenario: {line}")
            scenarios[-1].steps.append(Step(*match.groups("")))
    return scenarios
