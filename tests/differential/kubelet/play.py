"""Plays a case on both sides in lockstep, and collects the differences."""

import argparse
import json
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

from cluster import Cluster, Failure, Json
from difference import Difference, Known, Result

from . import recordings, statuses, timelines
from .cases import Case
from .machine import Machine
from .side import Side
from .steps import STEPS, Actor, Observer

# Seconds for a `wait`, and for the other side to follow once one has arrived.
WAIT, FOLLOW = 100.0, 60.0


@dataclass(frozen=True)
class Stage:
    """The place for one case at a time. `namespace` creates a side's namespace when it is first needed."""

    upstream: Cluster
    ours: Cluster
    namespace: Callable[[Cluster], str]
    options: argparse.Namespace
    stop: threading.Event
    # Seconds for which two observations are repeated before they count as different.
    patience: float = 15.0


class Stuck(Exception):
    """Kubernetes did not reach a state, so the remaining steps make no sense."""


def confirm(attempt: Callable[[bool], Result], replays: int) -> Result:
    """Plays a case again while it differs, because Kubernetes has races of its own. Only the first play may be recorded.

    One play without any difference clears the case. The notes keep what the others showed.
    """
    result = attempt(True)
    earlier: list[Difference] = []
    for _ in range(replays):
        if result.differences:
            earlier += result.differences
            result = attempt(False)
    dismissed = dict.fromkeys(f"did not repeat: {one}" for one in earlier if one not in result.differences)
    return replace(result, notes=[*dismissed, *result.notes])


def play(case: Case, stage: Stage, may_use_recording: bool = True) -> Result:
    """Returns the differences. A case that cannot be played to its end differs too."""
    recorded = recordings.load(stage.options.recordings, case) if may_use_recording else None
    game = _Game(case, stage, recorded or {})
    try:
        with ExitStack() as stack:
            for cluster in [stage.ours] if recorded else [stage.upstream, stage.ours]:
                side = stack.enter_context(closing(Side(cluster, stage.namespace(cluster), case.name)))
                game.actors[cluster] = Actor(side, Machine(side))
            game.play()
        if stage.options.recordings and not recorded:
            recordings.save(stage.options.recordings, case, game.expected)
    except Stuck:
        pass
    except (Failure, OSError, KeyError) as error:
        game.differences.append(Difference("/unplayable", None, repr(error)))
    notes = [json.dumps({title: seen}) for title, seen in game.expected.items()] + game.notes
    return Result(str(case), game.differences, notes if stage.options.verbose else [])


@cache
def _known() -> Known:
    return Known(Path(__file__).with_name("known.yaml"))


class _Game:
    """`actors` lacks Kubernetes if it is recorded, and the other side once that is stuck."""

    def __init__(self, case: Case, stage: Stage, expected: Json) -> None:
        self.case, self.stage, self.expected = case, stage, expected
        self.actors: dict[Cluster, Actor] = {}
        self.differences: list[Difference] = []
        self.notes: list[str] = []
        self._reported: set[str] = set()

    def play(self) -> None:
        for number, step in enumerate([*({"apply": one} for one in self.case.objects), *self.case.before], 1):
            self._step(f"before {number}", step)
        for cluster, actor in self.actors.items():
            is_planted = self.stage.options.plant and cluster is self.stage.ours
            actor.side.create_pod(_planted(self.case.pod()) if is_planted else self.case.pod())
        for number, step in enumerate(self.case.steps, 1):
            self._step(str(number), step)
        self._step("end", {"events": None})
        for actor in self.actors.values():
            actor.side.cluster.send("DELETE", actor.side.path)
        self._await("end wait", "gone")
        self._compare_timelines()

    def _step(self, number: str, step: Json) -> None:
        [(kind, argument)] = step.items()
        title = f"{number} {kind}"
        if kind == "sleep":
            self._pause(argument)
        elif kind in ("wait", "nudge"):
            self._await(title, argument, nudges=kind == "nudge")
            self._compare(title, {cluster: partial(_status, one, argument) for cluster, one in self.actors.items()})
        else:
            results = {cluster: STEPS[kind](one, one.side.fill(argument)) for cluster, one in self.actors.items()}
            self._compare(title, {cluster: observer for cluster, observer in results.items() if observer})

    def _await(self, title: str, words: str, nudges: bool = False) -> None:
        deadline = time.monotonic() + WAIT
        while late := [cluster for cluster, actor in self.actors.items() if not actor.reached(words)]:
            deadline = min(deadline, time.monotonic() + FOLLOW) if len(late) < len(self.actors) else deadline
            if time.monotonic() > deadline:
                self._give_up(f"/{title} for {words}", late)
                return
            for cluster in late if nudges else ():
                self.actors[cluster].nudge()
            self._pause(2 if nudges else 1 if "event=" in words else 0.2)

    def _give_up(self, path: str, late: list[Cluster]) -> None:
        outcomes = ["not reached" if one in late else "reached" for one in (self.stage.upstream, self.stage.ours)]
        self.differences.append(Difference(path, *outcomes))
        for cluster in late:
            history = self.actors.pop(cluster).side.history
            self.notes.append(f"{cluster.sandbox}: {json.dumps(statuses.timeline(history))}")
        if self.stage.upstream in late or not self.actors:
            raise Stuck

    def _compare(self, title: str, observers: dict[Cluster, Observer]) -> None:
        """Observes until both sides agree, because one may only be slower. A difference is reported once."""
        # Kubernetes' kubelet sends its events one by one, so they lag on a busy node.
        deadline = time.monotonic() + self.stage.patience * (4 if title.endswith("events") else 1)
        while observers:
            seen = {cluster: self.actors[cluster].side.neutral(_retried(look)) for cluster, look in observers.items()}
            expected = self.expected[title] = seen.get(self.stage.upstream, self.expected.get(title))
            found = _known().compare(str(self.case), {title: expected}, {title: seen.get(self.stage.ours, expected)})
            found = [one for one in found if _gist(one) not in self._reported]
            if (not found and self.stage.ours in seen) or time.monotonic() > deadline:
                self.differences += found
                self._reported |= set(map(_gist, found))
                return
            self._pause(1.5)

    def _compare_timelines(self) -> None:
        seen = {cluster: statuses.timeline(actor.side.history) for cluster, actor in self.actors.items()}
        expected = self.expected["timeline"] = seen.get(self.stage.upstream, self.expected.get("timeline"))
        actual = seen.get(self.stage.ours, expected)
        both = timelines.view(expected, actual), timelines.view(actual, expected)
        self.differences += _known().compare(str(self.case), *({"timeline": one} for one in both))

    def _pause(self, seconds: float) -> None:
        if self.stage.stop.wait(seconds):
            raise Stuck


def _planted(pod: Json) -> Json:
    pod["spec"]["securityContext"] = pod["spec"].get("securityContext", {}) | {"supplementalGroups": [4242]}
    return pod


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
