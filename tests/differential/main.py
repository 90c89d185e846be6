"""Runs one part of the differential test on two running sandboxes, and reports the differences.

A part is a package with `add_arguments(parser)` and `run(upstream, ours, options)`, which yields a `Result` per case.
"""

import argparse
import importlib
import sys
from collections.abc import Iterable

from cluster import Cluster, Failure
from difference import Result

PARTS = ("stories", "kubelet", "admission")
UPSTREAM, OURS = "upstream", "ours"


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/differential/run", description="Compare Trireme with Kubernetes.")
    parts = parser.add_subparsers(dest="name", required=True, metavar="PART")
    for name in PARTS:
        part = importlib.import_module(name)
        options = parts.add_parser(name, help=(part.__doc__ or "").partition("\n")[0])
        options.add_argument("--control", action="store_true", help="run Kubernetes on both sides")
        options.add_argument(
            "--plant", action="store_true", help="like --control, but make one side differ; succeed if that is found"
        )
        options.add_argument("--parse-only", action="store_true", help=argparse.SUPPRESS)
        options.set_defaults(part=part)
        part.add_arguments(options)
    return parser.parse_args()


def report(results: Iterable[Result]) -> tuple[int, int]:
    """Prints each result as it arrives. Returns the number of cases, and of those with differences."""
    cases = different = 0
    for result in results:
        cases += 1
        different += bool(result.differences)
        print(f"{'differs' if result.differences else 'same':8}{result.case}")
        for line in [*result.differences, *result.notes]:
            print(f"        {line}")
        sys.stdout.flush()
    return cases, different


def main() -> int:
    options = parse()
    if options.parse_only:
        return 0
    try:
        second = UPSTREAM if options.control or options.plant else OURS
        cases, different = report(options.part.run(Cluster(UPSTREAM, "a"), Cluster(second, "b"), options))
    except Failure as failure:
        print(f"error: {failure}", file=sys.stderr)
        return 2
    print(f"{different} of {cases} cases differ")
    return int(cases == 0 or bool(different) != options.plant)


if __name__ == "__main__":
    sys.exit(main())
