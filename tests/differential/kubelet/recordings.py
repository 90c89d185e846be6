"""Keeps what Kubernetes showed in a case, so that a later run plays only the other side."""

import hashlib
import json
from dataclasses import asdict
from pathlib import Path

from cluster import Json

from .cases import Case

# A change of these files can change an observation.
VIEWERS = ("cases.py", "machine.py", "side.py", "statuses.py", "steps.py")
_CODE = b"".join(Path(__file__).with_name(name).read_bytes() for name in VIEWERS)


def load(folder: Path | None, case: Case) -> Json:
    """Returns the observations by step, or None."""
    return json.loads(_file(folder, case).read_text()) if folder and _file(folder, case).exists() else None


def save(folder: Path, case: Case, observations: Json) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    _file(folder, case).write_text(json.dumps(observations))


def _file(folder: Path, case: Case) -> Path:
    digest = hashlib.sha256(_CODE + json.dumps(asdict(case)).encode()).hexdigest()
    return folder / f"kubelet-{case.name}-{digest[:12]}.json"
