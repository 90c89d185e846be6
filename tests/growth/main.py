"""Measures how the cost of each feature grows with ten times the count, and with ten times the bytes.

The exit code is 1 if a row of Trireme grows more than 13 times, and 2 if a row could not be measured.
"""

import argparse
import random
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from fnmatch import fnmatch
from pathlib import Path

import report
from cluster import Failure
from report import Result, Sample
from rows import GROUPS
from sandbox import Sandbox, sandbox
from startup import await_components
from trial import Row, Trial, expect

type Results = dict[Row, Result]


def parse() -> tuple[argparse.Namespace, list[Row]]:
    parser = argparse.ArgumentParser(prog="tests/bench growth", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help="a row, a group, or a pattern such as 'patch-*'")
    parser.add_argument("--list", action="store_true", help="print the rows, and run none")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="draws the inputs (default: random)")
    parser.add_argument("--upstream", type=Path, metavar="FOLDER", help="also run Kubernetes' programs from FOLDER")
    parser.add_argument("--by", choices=report.AXES, help="multiply only this by ten")
    parser.add_argument("--times", type=float, default=1, metavar="K", help="multiply the usual counts by K")
    parser.add_argument("--port", type=int, default=6554, help="port of the API on 127.0.0.1 (default: 6554)")
    parser.add_argument("--parse-only", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if not 0.5 <= options.times <= 100:
        parser.error("--times must be from 0.5 to 100")
    if options.upstream and not options.upstream.is_dir():
        parser.error(f"--upstream {options.upstream} is not a directory")
    selected: dict[Row, None] = {}
    for pattern in options.rows or ["*"]:
        rows = [row for group, rows in GROUPS.items() for row in rows if pattern == group or fnmatch(row.name, pattern)]
        if not rows:
            parser.error(f"there is no row or group {pattern}: --list prints them")
        selected |= dict.fromkeys(rows)
    return options, list(selected)


def print_rows(selected: Sequence[Row]) -> None:
    for group, rows in GROUPS.items():
        for row in filter(selected.__contains__, rows):
            print(f"{group:12}{row.name:24}{row.count:>5} × {row.size:<7}{row.work.__doc__}")


def sample(side: Sandbox, row: Row, seed: int, count: int, size: int) -> Sample:
    side.reset(("store", "apiserver", *row.needs))
    with ExitStack() as stack:
        trial = Trial(side, f"{seed} {row.name}", count, size, stack)
        await_components(trial)
        row.work(trial)
    expect(trial.usage, "a measurement")
    progress(side, row, f"{count} × {size}: {report.details(trial.usage)}")
    return trial.usage


def measure(side: Sandbox, row: Row, axes: Sequence[str], options: argparse.Namespace) -> Result:
    count = round(row.count * options.times)
    sizes = {"count": (count * 10, row.size), "bytes": (count, row.size * 10)}
    usual = sample(side, row, options.seed, count, row.size)
    return Result(usual, {axis: sample(side, row, options.seed, *sizes[axis]) for axis in axes})


def run(rows: Sequence[Row], axes: Sequence[str], options: argparse.Namespace, upstream: Path | None) -> Results:
    """Returns the results of the rows that could be measured."""
    results: Results = {}
    with sandbox(options.port, upstream) as side:
        for row in rows:
            try:
                results[row] = measure(side, row, axes, options)
                if results[row].misses_goal() and not upstream:
                    results[row] = results[row].cheapest(measure(side, row, axes, options))
            except (Failure, OSError) as failure:
                results.pop(row, None)
                progress(side, row, f"failed: {failure}")
    return results


def progress(side: Sandbox, row: Row, text: str) -> None:
    print(f"{'Kubernetes' if side.is_upstream else 'Trireme'}, {row.name}, {text}", file=sys.stderr)


def main() -> int:
    options, rows = parse()
    if options.list:
        print_rows(rows)
    if options.list or options.parse_only:
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the sandbox is removed.
    axes = [options.by] if options.by else report.AXES
    print(f"Seed {options.seed}\n", flush=True)
    ours = run(rows, axes, options, None)
    shared = [row for row in ours if row.upstream and options.upstream]
    theirs = run(shared, axes, options, options.upstream.resolve()) if shared else {}
    print(report.header(axes))
    for row, result in ours.items():
        size = f"{round(row.count * options.times)} × {row.size}"
        print(*report.lines(row.name, size, result, theirs.get(row)), sep="\n")
    steep = sum(result.misses_goal() for result in ours.values())
    print(f"\n{steep} of {len(ours)} rows grow more than {report.GOAL} times")
    failed = [row.name for row in rows if row not in ours or (row in shared and row not in theirs)]
    if failed:
        raise Failure(f"these rows could not be measured: {', '.join(failed)}")
    return int(steep > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
