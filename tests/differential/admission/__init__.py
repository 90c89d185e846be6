"""Compare what webhooks and policies receive, and what admission answers to the client.

Both sides play the requests of `scenarios/*.txt`. A case is one request.
"""

import argparse
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from cluster import Cluster
from difference import Known, Result, between

from . import scenario
from .side import Side

FOLDER = Path(__file__).parent


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="play only these scenarios")
    parser.add_argument("--show", action="store_true", help="print all that Kubernetes did for each request")


def run(upstream: Cluster, ours: Cluster, options: argparse.Namespace) -> Iterator[Result]:
    known = Known(FOLDER / "known.yaml")
    is_control = options.control or options.plant
    scenarios = scenario.load(FOLDER / "scenarios", options.scenarios)
    with ExitStack() as stack:
        sides = [Side(upstream, stack, is_planted=False), Side(ours, stack, is_planted=options.plant)]
        pool = stack.enter_context(ThreadPoolExecutor(len(sides)))
        list(pool.map(Side.install, sides))
        for one in scenarios:
            first, second = pool.map(Side.play, sides, [one, one])
            for step, expected, found in zip(one.steps, first, second, strict=True):
                case = f"{one.name}/{step.name}"
                differences = list(between(expected, found)) if is_control else known.compare(case, expected, found)
                yield Result(case, differences, [json.dumps(expected)] if options.show else [])
