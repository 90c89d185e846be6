"""Plays a case on both sides in lockstep, and collects the differences."""

import json
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from cluster import Cluster, Failure, Json
from difference import Difference, Known, Result

from . import statuses
from .cases import Case
from .machine import Machine
from .side import Side
from .steps import STEPS, WAITS, Actor, Observer

# Seconds for a `wait`, and for the other side to follow once one has arrived.
WAIT, FOLLOW = 100.0, 45.0
# Seconds for which two observations are repeated before they count as different.
PATIENCE = 6.0


@dataclass(frozen=True)
class Stage:
    """Where one case at a time is played: each side's cluster and namespace."""

    sides: list[tuple[Cluster, str]]
    plant: bool
    verbose: bool
    stop: threading.Event


class Stuck(Exception):
    """A side did not reach a state, so the remaining steps make no sense."""


def play(case: Case, stage: Stage) -> Result:
    """Returns the differences. A case that cannot be played to its end differs too."""
    with ExitStack() as stack:
        sides = [
            stack.enter_context(closing(Side(cluster, namespace, case.name))) for cluster, namespace in stage.sides
        ]
        game = _Game(case, stage, [Actor(side, Machine(side)) for side in sides])
        try:
            game.play()
        except Stuck:
            pass
        except (Failure, OSError, KeyError) as error:
            game.differences.append(Difference("/unplayable", None, repr(error)))
        for side in sides if stage.verbose and all(side.history for side in sides) else ():
            game.notes.append(f"{side.cluster.sandbox}: {json.dumps(statuses.timeline(side.history))}")
        return Result(str(case), game.differences, game.notes)


@cache
def _known() -> Known:
    return Known(Path(__file__).with_name("known.yaml"))


class _Game:
    def __init__(self, case: Case, stage: Stage, actors: list[Actor]) -> None:
        self.case, self.stage, self.actors = case, stage, actors
        self.differences: list[Difference] = []
        self.notes: list[str] = []
        self._reported: set[str] = set()

    def play(self) -> None:
        for step in [*({"apply": one} for one in self.case.objects), *self.case.before]:
            self._step("before", step)
        self._create_pods()
        for number, step in enumerate(self.case.steps, 1):
            self._step(str(number), step)
        self._step("end", {"events": None})
        if not all(actor.side.is_gone for actor in self.actors):
            self._step("end", {"delete": None})
            self._await("end wait", "gone")
        timelines = [statuses.timeline(actor.side.history) for actor in self.actors]
        self._compare(
            "timeline", [partial(statuses.aligned, *timelines), partial(statuses.aligned, *timelines[::-1])], 0
        )

    def _create_pods(self) -> None:
        pods = [self.case.pod(), self.case.pod()]
        if self.stage.plant:
            spec = pods[1]["spec"]
            spec["securityContext"] = spec.get("securityContext", {}) | {"supplementalGroups": [4242]}
        for actor, pod in zip(self.actors, pods, strict=True):
            actor.side.create_pod(pod)

    def _step(self, number: str, step: Json) -> None:
        [(kind, argument)] = step.items()
        title = f"{number} {kind}"
        if kind in WAITS:
            self._await(title, argument, nudges=kind == "nudge")
            self._compare(title, [partial(_status, actor, argument) for actor in self.actors], PATIENCE)
            return
        observers = [STEPS[kind](actor, actor.side.fill(argument)) for actor in self.actors]
        self._compare(title, [observer for observer in observers if observer], PATIENCE)

    def _await(self, title: str, words: str, nudges: bool = False) -> None:
        deadline = time.monotonic() + WAIT
        while not all(reached := [actor.reached(words) for actor in self.actors]):
            deadline = min(deadline, time.monotonic() + FOLLOW) if any(reached) else deadline
            if time.monotonic() > deadline:
                outcomes = ["reached" if pod else "not reached" for pod in reached]
                self.differences.append(Difference(f"/{title} for {words}", *outcomes))
                raise Stuck
            for actor, pod in zip(self.actors, reached, strict=True):
                if nudges and not pod:
                    actor.nudge()
            self._pause(2 if nudges else 1 if "event=" in words else 0.2)

    def _compare(self, title: str, observers: list[Observer], patience: float) -> None:
        """Observes until both sides agree, because one may only be slower. A difference is reported once."""
        deadline = time.monotonic() + patience
        while observers:
            seen = [
                {title: actor.side.neutral(_retried(look))} for actor, look in zip(self.actors, observers, strict=True)
            ]
            found = [one for one in _known().compare(str(self.case), *seen) if _gist(one) not in self._reported]
            if not found or time.monotonic() > deadline:
                self.differences += found
                self._reported |= set(map(_gist, found))
                self.notes += [json.dumps(seen[0])] * self.stage.verbose
                return
            self._pause(1.5)

    def _pause(self, seconds: float) -> None:
        if self.stage.stop.wait(seconds):
            raise Stuck


def _status(actor: Actor, words: str) -> Json:
    return statuses.whole(actor.reached(words) or actor.side.history[actor.position])


def _retried(look: Callable[[], Json]) -> Json:
    """Looks twice if need be, because a container or a file may be removed in the middle of an observation."""
    with suppress(Failure, OSError):
        return look()
    return look()


def _gist(difference: Difference) -> str:
    """Returns a difference without its step."""
    return str(difference).split("/", 2)[-1]
