"""A story as plain data: a list of steps, each a map that prints as one line of YAML."""

import json
from pathlib import Path

import yaml
from cluster import Failure, Json

Step = dict[str, Json]
Story = list[Step]


def line(step: Step) -> str:
    # A copy shares no values, for which YAML would write anchors whose names repeat from line to line.
    copy = json.loads(json.dumps(step))
    return str(yaml.safe_dump(copy, default_flow_style=True, sort_keys=False, width=10_000)).strip()


def dump(story: Story) -> str:
    return "".join(f"- {line(step)}\n" for step in story)


def load(file: Path) -> Story:
    try:
        story = yaml.safe_load(file.read_text())
    except (OSError, yaml.YAMLError) as error:
        raise Failure(f"cannot read the story {file}: {error}") from error
    if not isinstance(story, list) or not all(isinstance(step, dict) and step for step in story):
        raise Failure(f"{file} is not a list of steps: see tests/differential/README.md")
    return story


def merge(base: Json, patch: Json) -> Json:
    """Applies a JSON merge patch, and changes neither argument."""
    if not isinstance(patch, dict):
        return patch
    old = base if isinstance(base, dict) else {}
    merged = {**old, **{key: merge(old.get(key), value) for key, value in patch.items()}}
    return {key: value for key, value in merged.items() if value is not None}


def dig(tree: Json, *keys: str) -> Json:
    """Returns a nested value, or None."""
    for key in keys:
        tree = (tree or {}).get(key)
    return tree


def condition(item: Json, name: str) -> Json:
    """Returns an object's condition, or an empty map."""
    return next((one for one in dig(item, "status", "conditions") or [] if one["type"] == name), {})
