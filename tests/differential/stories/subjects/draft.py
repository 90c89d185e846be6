"""A story while it is generated, and the form of a subject's table."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from cluster import Json

from stories.story import Step, Story


class Draft:
    """The random source and the names of a story. `apps` has the kind of each workload and bare pod, by name."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.nodes = [f"$n{number}" for number in range(1, self.pick(2, 2, 3) + 1)]
        self.apps: dict[str, str] = {}
        self.steps: Story = []
        self._serial = 1

    def pick[T](self, *options: T) -> T:
        return self.random.choice(options)

    def some(self, chance: float = 0.4, **options: Sequence[Json]) -> dict[str, Json]:
        """Returns each key with this chance, with one of its values."""
        return {key: self.pick(*values) for key, values in options.items() if self.random.random() < chance}

    def serial(self) -> int:
        """Returns a number that the story has not used, from 2."""
        self._serial += 1
        return self._serial

    def image(self) -> str:
        """Returns a new or an earlier image. Some images make their pods misbehave."""
        return self.pick("v1", "v2", f"v{self.serial()}", f"v{self.serial()}", "unready", "pending", "stuck", "fresh")

    def node(self) -> str:
        return f"Node/{self.pick(*self.nodes)}"

    def app(self) -> str:
        return self.pick(*self.apps)

    def pod(self, app: str = "") -> str:
        return f"Pod/{app or self.app()}#{self.pick(0, 0, -1)}"

    def create(self, target: str, **fields: Json) -> Step:
        """Returns the step that creates a workload or a bare pod, and notes its name. Empty fields are left out."""
        kind, _, name = target.partition("/")
        self.apps[name] = kind
        return {"create": target, **{key: value for key, value in fields.items() if value != {}}}

    def creation(self, target: str) -> Step:
        """Returns the step that created an object."""
        return next(step for step in self.steps if step.get("create") == target)


Move = Callable[[Draft], Step | list[Step]]


@dataclass(frozen=True)
class Subject:
    """A family of stories.

    `opening` creates the objects that the `moves` edit. Each move has a weight. A story also gets the openings and
    moves of one subject from each group in `company`: those of the first group before its own opening.
    """

    opening: Move
    moves: Sequence[tuple[int, Move]]
    company: tuple[Sequence[str], Sequence[str]] = ((), ())


def nothing(_: Draft) -> list[Step]:
    return []
