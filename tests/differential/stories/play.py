"""Plays one story to both sides in lockstep, and compares them whenever they have settled."""

import itertools
import json
import re
import sys
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, field

from cluster import Failure, Json
from difference import Difference, Known

from stories import timers
from stories.actions import Actor
from stories.mirror import Mirror, Snapshot
from stories.races import is_race
from stories.recording import Take
from stories.stage import Stage
from stories.story import Step, Story, condition, dig, line
from stories.view import View

ROUNDS = 15
LAST_QUIET = 2.5
# A side that creates this many objects without settling, or changes for this many seconds, never settles.
RUNAWAY, RESTLESS = 60, 200
STALLED = 90


class Interrupted(Exception):
    """The run is ending."""


@dataclass
class Judge:
    """The state that the stories of a run share."""

    mirrors: tuple[Mirror, Mirror]
    known: Known
    slots: threading.Semaphore
    ignore: re.Pattern[str] | None = None
    verbose: bool = False
    # In a survey, the signatures that have persisted once, and are not waited for again.
    familiar: set[str] | None = None
    stopped: threading.Event = field(default_factory=threading.Event)
    numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))


@dataclass
class Outcome:
    """The differences, each with the index of its step. `ending` says why the story ended before its last step."""

    findings: list[tuple[int, Difference]] = field(default_factory=list)
    ending: str = ""
    takes: list[Take] = field(default_factory=list)


def signature(difference: Difference) -> str:
    """Returns the path of a difference without the names and numbers in which equal faults differ."""
    path = re.sub(r"^(/[A-Z]\w+)/[^/]+", r"\1", difference.path)
    return re.sub(r"/\d+(?=/|$)|-?h?\d+|-\*", "", path)


def play(judge: Judge, name: str, story: Story, recorded: list[Take] | None = None) -> Outcome:
    """Plays a story to both sides, or only to Trireme if Kubernetes' side is `recorded`."""
    with judge.slots, ExitStack() as stack:
        if judge.stopped.is_set():
            raise Interrupted
        number = next(judge.numbers)
        actors = []
        for mirror, tag in list(zip(judge.mirrors, "ab", strict=True))[bool(recorded) :]:
            actors.append(actor := Actor(Stage(mirror, number, tag)))
            stack.callback(actor.stage.close)
            stack.callback(actor.kubelets.close)
            actor.stage.open()
        return Play(judge, name, actors, recorded).run(story)


class Play:
    """One performance of a story."""

    def __init__(self, judge: Judge, name: str, actors: list[Actor], recorded: list[Take] | None) -> None:
        self._judge = judge
        self._name = name
        self._actors = actors
        self._recorded = recorded
        self._outcome = Outcome()
        self._index = 0
        self._nudged = False
        self._reported: set[str] = set()
        self._expired: set[str] = set()
        self._snapshots: list[Snapshot] = []

    def run(self, story: Story) -> Outcome:
        for self._index, step in enumerate(story):
            is_last = self._index + 1 == len(story)
            self._perform(step)
            if not self._outcome.ending and (is_last or not step.get("together")):
                self._play_out(step, is_last)
            if self._outcome.ending:
                break
        return self._outcome

    def _perform(self, step: Step) -> None:
        answers = [actor.perform(step) for actor in self._actors]
        self._log(line(step), *(dig(body, "message") for side in answers for code, body in side if code >= 300))
        codes = [[200 if code < 300 else code for code, _ in side] for side in answers]
        take = Take(self._recorded[self._index].codes if self._recorded else codes[0])
        self._outcome.takes.append(take)
        found = self._compare(*({"answer": {next(iter(step)): side}} for side in (take.codes, codes[-1])))
        self._record(found, "the answers differ")

    def _play_out(self, step: Step, is_last: bool) -> None:
        """Alternates between comparisons and rounds of the kubelets, until these have nothing to do."""
        if self._judge.stopped.wait(step.get("wait", 0)):
            raise Interrupted
        self._settle(timers.QUIET)
        for _ in range(step.get("rounds", ROUNDS)):
            sides = zip(self._actors, self._snapshots, strict=True)
            if self._outcome.ending or True not in [actor.round(snapshot) for actor, snapshot in sides]:
                break
            self._settle(timers.QUIET)
        if is_last and not self._outcome.ending:
            self._settle(LAST_QUIET)
        elif not self._outcome.ending and self._outcome.takes[-1].views[-1].choices != self._snapshots[-1].view.choices:
            self._outcome.ending = f"ended after step {self._index + 1}: the sides made different open choices"

    def _settle(self, quiet: float) -> None:
        """Waits until the sides agree and no timer is due, or until neither has changed for the longest timer."""
        self._nudged = False
        stores = [actor.stage.store for actor in self._actors]
        began, created = time.monotonic(), [len(store.uids) for store in stores]
        while True:
            self._pause()
            is_late = time.monotonic() - began > RESTLESS
            settles = [True] * bool(self._recorded) + [
                len(store.uids) - before <= RUNAWAY and not (is_late and store.idle() < timers.PATIENCE)
                for store, before in zip(stores, created, strict=True)
            ]
            if not all(settles):
                self._outcome.ending = f"ended at step {self._index + 1}: neither side settles"
                self._record(self._compare(*({"settles": one} for one in settles)), "a side never settles")
                self._snapshots = [store.snapshot() for store in stores]
                return
            idle = min(store.idle() for store in stores)
            if idle >= quiet and self._has_settled(idle):
                return

    def _upstream_view(self) -> View:
        if not self._recorded:
            return self._snapshots[0].view
        views = self._recorded[self._index].views
        return views[min(len(self._outcome.takes[-1].views), len(views) - 1)]

    def _has_settled(self, idle: float) -> bool:
        self._snapshots = [actor.stage.store.snapshot() for actor in self._actors]
        if not self._recorded and idle < timers.quiet(self._snapshots[0]):
            return False
        running: list[timers.Timer] = []
        for actor, snapshot in zip(self._actors, self._snapshots, strict=True):
            _check_nodes(actor, snapshot)
            running += timers.timers(snapshot, actor.kubelets.nodes)
        due = [timer for timer in running if timer.due and timer.reason not in self._expired]
        if any(idle < timer.seconds for timer in due):
            return False
        upstream, ours = self._upstream_view(), self._snapshots[-1].view
        outline = self._compare(upstream.outline, ours.outline)
        found = outline or self._compare(upstream.details, ours.details)
        self._nudge(found)
        familiar = not outline and {signature(one) for one in found} <= (self._judge.familiar or set())
        if found and idle < (2.0 if familiar else max([timers.PATIENCE, *(timer.seconds for timer in running)])):
            return False
        self._expired.update(timer.reason for timer in due)
        self._outcome.takes[-1].views.append(upstream)
        self._log(f"  {json.dumps(upstream.outline)}", *(f"expired: {timer.reason}" for timer in due))
        self._record(found, "the objects differ" if outline else "")
        return True

    def _pause(self) -> None:
        if self._judge.stopped.wait(0.15):
            raise Interrupted
        for actor in self._actors:
            mirror = actor.stage.mirror
            if actor.stage.store.has_gap:
                raise Failure(f"{mirror.cluster.sandbox}: a watch has missed events")
            if time.monotonic() - mirror.pulsed > STALLED:
                raise Failure(f"{mirror.cluster.sandbox}: the controller manager has not reacted for {STALLED} s")

    def _compare(self, upstream: Json, ours: Json) -> list[Difference]:
        if upstream == ours:
            return []
        found = self._judge.known.compare(self._name, upstream, ours)
        return [one for one in found if self._counts(one) and not is_race(one, upstream, ours)]

    def _counts(self, difference: Difference) -> bool:
        is_ignored = self._judge.ignore and self._judge.ignore.search(str(difference))
        return not (is_ignored or signature(difference) in self._reported)

    def _nudge(self, found: list[Difference]) -> None:
        """Makes Kubernetes look at its DaemonSets again, whose status it leaves stale after some changes of nodes."""
        if self._nudged or not any(re.match(r"/DaemonSet/[^/]+/status/", one.path) for one in found):
            return
        self._nudged = True
        for actor, snapshot in zip(self._actors, self._snapshots, strict=True):
            if actor.stage.mirror is self._judge.mirrors[0]:
                for item, value in itertools.product(snapshot.all("DaemonSet"), ("x", None)):
                    patch = {"metadata": {"labels": {"nudge": value}}}
                    actor.stage.send("PATCH", "DaemonSet", item["metadata"]["name"], patch)

    def _record(self, found: list[Difference], ending: str) -> None:
        """A difference in details is reported once, and the story goes on. Any other ends it."""
        for difference in found:
            if signature(difference) not in self._reported:
                self._reported.add(signature(difference))
                self._outcome.findings.append((self._index, difference))
        if self._judge.familiar is not None:
            self._judge.familiar.update(self._reported)
        if found and ending:
            self._outcome.ending = f"ended at step {self._index + 1}: {ending}"

    def _log(self, *lines: str) -> None:
        if self._judge.verbose:
            print(time.strftime("%T"), *lines, file=sys.stderr, flush=True)


def _check_nodes(actor: Actor, snapshot: Snapshot) -> None:
    for node in snapshot.all("Node"):
        name = node["metadata"]["name"]
        if condition(node, "Ready").get("status") == "Unknown" and actor.kubelets.nodes.get(name) != "silent":
            raise Failure(f"the heartbeats of {name} came too late")
