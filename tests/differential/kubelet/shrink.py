"""Drops the fields of a differing pod for as long as the difference stays."""

import json
from collections import deque
from dataclasses import replace

from cluster import Json
from difference import Result

from .cases import Case
from .play import Stage, play

Path = tuple[str | int, ...]
# Steps refer to containers by their names.
KEPT = {"name", "containers"}


def shrink(case: Case, result: Result, stage: Stage) -> Result:
    """Returns the result with the smallest spec that still shows its first difference. Each attempt is a whole run."""
    goal, stage = result.differences[0].path, replace(stage, patience=1)
    pending = deque(_children(case.spec, ()))
    while pending and not stage.stop.is_set():
        path = pending.popleft()
        smaller = replace(case, spec=_without(case.spec, path))
        if path[-1] not in KEPT and any(one.path == goal for one in play(smaller, stage).differences):
            case = smaller
        else:
            pending.extendleft(reversed(_children(_at(case.spec, path), path)))
    return replace(result, notes=[*result.notes, f"smallest spec with {goal}: {json.dumps(case.spec)}"])


def _children(value: Json, path: Path) -> list[Path]:
    """Returns the paths one level down. Those of a list come last to first, so that a removal moves no later one."""
    if isinstance(value, dict):
        return [(*path, key) for key in value]
    if isinstance(value, list) and all(isinstance(one, dict) for one in value):
        return [(*path, index) for index in reversed(range(len(value)))]
    return []


def _at(value: Json, path: Path) -> Json:
    for key in path:
        value = value[key]
    return value


def _without(spec: Json, path: Path) -> Json:
    # Through JSON, because YAML anchors share their values.
    smaller = json.loads(json.dumps(spec))
    del _at(smaller, path[:-1])[path[-1]]
    return smaller
