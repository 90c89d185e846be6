"""Play random stories to the controllers and the scheduler, on hollow nodes."""

import argparse
import re
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from cluster import ROOT, Cluster, Failure
from difference import Known, Result

from stories import actions, story, subjects, verdict
from stories.mirror import Mirror
from stories.plant import planted
from stories.play import Judge, Outcome, play, signature
from stories.recording import Recordings, Take
from stories.stage import sweep

SAVED = ROOT / "target/stories"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds this part's options."""
    add = parser.add_argument
    add("--seeds", type=int, default=20, metavar="N", help="number of stories (default: 20)")
    add("--first", type=int, default=1, metavar="N", help="seed of the first story (default: 1)")
    add("--seed", type=int, nargs="+", metavar="N", help="play the stories of these seeds")
    add("--file", type=Path, nargs="+", help="play the stories in these files")
    add("--subject", choices=subjects.SUBJECTS, nargs="+", help="generate only stories about these subjects")
    add("--print", action="store_true", help="print the steps of each story")
    add("--parallel", type=int, default=8, metavar="N", help="stories played at the same time (default: 8)")
    add("--replays", type=int, default=2, metavar="N", help="replays that must repeat a difference (default: 2)")
    add("--no-shrink", action="store_true", help="do not shrink a story that differs")
    add("--survey", action="store_true", help="neither replay nor shrink, and wait less for a repeated difference")
    add("--recordings", type=Path, metavar="DIR", help="keep and reuse what Kubernetes showed; replays never use it")
    add("--ignore", type=re.compile, metavar="REGEX", help="pass over the differences that match")
    add("--verbose", action="store_true", help="log each step, refusal and settled state")


def _stories(options: argparse.Namespace) -> dict[str, story.Story]:
    if options.file:
        return {file.stem: story.load(file) for file in options.file}
    seeds = options.seed or range(options.first, options.first + options.seeds)
    drafts = {seed: subjects.generate(seed, options.subject) for seed in seeds}
    return {f"{subject}-{seed}": steps for seed, (subject, steps) in drafts.items()}


def run(upstream: Cluster, ours: Cluster, options: argparse.Namespace) -> Iterator[Result]:
    """Yields a result for each story, as it ends."""
    stories = _stories(options)
    for name, steps in stories.items():
        actions.check(steps)
        if options.print:
            print(f"# {name}\n{story.dump(steps)}")
    with ExitStack() as stack:
        judge = _judge(stack, upstream, ours, options)
        trial = Trial(judge, options)
        pool = stack.enter_context(ThreadPoolExecutor(options.parallel))
        stack.callback(trial.summarise)
        stack.callback(judge.stopped.set)
        failures = []
        for future in as_completed([pool.submit(trial.decide, *case) for case in stories.items()]):
            try:
                yield future.result()
            except Failure as failure:
                failures.append(failure)
    if failures:
        raise Failure(f"{len(failures)} of {len(stories)} stories could not be played, the first because {failures[0]}")


def _judge(stack: ExitStack, upstream: Cluster, ours: Cluster, options: argparse.Namespace) -> Judge:
    known = Known(Path(__file__).with_name("known.yaml"))
    mirrors = {cluster.sandbox: Mirror(cluster) for cluster in (upstream, ours)}
    for mirror in mirrors.values():
        sweep(mirror.cluster)
        stack.callback(sweep, mirror.cluster)
        stack.callback(mirror.stop)
        mirror.start()
    if options.plant:
        stack.enter_context(planted(ours))
    return Judge(
        (mirrors[upstream.sandbox], mirrors[ours.sandbox]),
        known,
        threading.Semaphore(options.parallel),
        ignore=options.ignore,
        verbose=options.verbose,
        familiar=set() if options.survey else None,
    )


class Trial:
    """Judges the stories of a run. Only the first story with a signature is shrunk."""

    def __init__(self, judge: Judge, options: argparse.Namespace) -> None:
        self._judge = judge
        release = judge.mirrors[0].cluster.call("GET", "/version")["gitVersion"]
        self._recordings = Recordings(options.recordings, release) if options.recordings else None
        self._options = options
        self._cases: dict[str, list[str]] = defaultdict(list)

    def _play(self, name: str, steps: story.Story, recorded: list[Take] | None = None) -> Outcome:
        outcome = verdict.undisturbed(partial(play, self._judge, name, steps, recorded))
        if self._recordings and not recorded and not outcome.ending:
            self._recordings.save(steps, outcome.takes)
        return outcome

    def decide(self, name: str, steps: story.Story) -> Result:
        options, player = self._options, partial(self._play, name)
        first = player(steps, self._recordings.load(steps) if self._recordings else None)
        outcome, dismissed = verdict.confirm(player, steps, first, 0 if options.survey else options.replays)
        notes = [f"did not repeat: {difference}" for difference in dismissed] + [outcome.ending] * bool(outcome.ending)
        if not outcome.findings:
            return Result(name, [], notes)
        new = [(index, signature(one)) for index, one in outcome.findings if signature(one) not in self._cases]
        for _, difference in outcome.findings:
            self._cases[signature(difference)].append(name)
        notes.append(f"steps of the differences: {' '.join(str(index + 1) for index, _ in outcome.findings)}")
        steps = steps[: outcome.findings[-1][0] + 1]
        if new and not options.survey and not options.no_shrink:
            steps = verdict.shrink(player, steps, *new[0])
            notes += [f"shrunk for {new[0][1]}:", *story.dump(steps).splitlines()]
        return Result(name, [difference for _, difference in outcome.findings], [*notes, self._save(name, steps)])

    def _save(self, name: str, steps: story.Story) -> str:
        file = SAVED / f"{name}.yaml"
        if file in [given.resolve() for given in self._options.file or []]:
            file = SAVED / f"{name}-short.yaml"
        SAVED.mkdir(parents=True, exist_ok=True)
        file.write_text(story.dump(steps))
        mode = " --plant" if self._options.plant else " --control" if self._options.control else ""
        return f"replay: tests/differential/run stories{mode} --file {file.relative_to(ROOT)}"

    def summarise(self) -> None:
        for path, names in sorted(self._cases.items()):
            print(f"{len(names):4} × {path}  ({', '.join(names[:3])})")
