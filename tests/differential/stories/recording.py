"""Keeps what Kubernetes showed in a story, so that a later run needs to play only Trireme's side."""

import gzip
import hashlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from stories.story import Story, dump
from stories.view import View

# The files that determine what a story does and shows. A change of one outdates all recordings.
SOURCES = ("actions", "driver", "kubelet", "manifests", "view")


@dataclass
class Take:
    """One step: the status codes of its requests, and the view after the step and after each round."""

    codes: list[int]
    views: list[View] = field(default_factory=list)


class Recordings:
    """A folder of recordings of one release of Kubernetes."""

    def __init__(self, folder: Path, release: str) -> None:
        self._folder = folder
        self._judge = release + "".join(Path(__file__).with_name(f"{name}.py").read_text() for name in SOURCES)

    def _file(self, story: Story) -> Path:
        return self._folder / f"story-{hashlib.sha256((self._judge + dump(story)).encode()).hexdigest()[:20]}.json.gz"

    def load(self, story: Story) -> list[Take] | None:
        if not self._file(story).exists():
            return None
        takes = json.loads(gzip.decompress(self._file(story).read_bytes()))
        return [Take(take["codes"], [View(**view) for view in take["views"]]) for take in takes]

    def save(self, story: Story, takes: list[Take]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        partial = self._file(story).with_suffix(f".{os.getpid()}-{id(takes)}")
        partial.write_bytes(gzip.compress(json.dumps([asdict(take) for take in takes]).encode(), 1))
        partial.replace(self._file(story))
