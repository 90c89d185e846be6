"""Runs the pods of a catalog on both kubelets, and compares their containers, files and statuses."""

import argparse
import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from queue import SimpleQueue

from cluster import Cluster, wait
from difference import Result

from . import cases, gates
from .play import Stage, confirm, play
from .shrink import shrink


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--only", action="append", default=[], metavar="NAME", help="a file or a case of the catalog; * is a wildcard"
    )
    parser.add_argument("--jobs", type=int, default=12, metavar="N", help="cases at a time (default: 12)")
    parser.add_argument("--replays", type=int, default=2, metavar="N", help="replays that must differ too (default: 2)")
    parser.add_argument("--shrink", action="store_true", help="drop fields of a differing pod while it still differs")
    parser.add_argument(
        "--recordings", type=Path, metavar="DIR", help="keep what Kubernetes showed here, and play it from here later"
    )
    parser.add_argument("--verbose", action="store_true", help="also print what Kubernetes showed")


def run(upstream: Cluster, ours: Cluster, options: argparse.Namespace) -> Iterator[Result]:
    selected = list(_playable(cases.select(options.only), upstream))
    jobs, stop = min(options.jobs, len(selected)), threading.Event()
    stages: SimpleQueue[Stage] = SimpleQueue()

    def one(case: cases.Case) -> Result:
        stage = stages.get()
        try:
            result = confirm(partial(play, case, stage), options.replays)
            return shrink(case, result, stage) if options.shrink and result.differences else result
        finally:
            stages.put(stage)

    @cache
    def namespace(job: int, cluster: Cluster) -> str:
        return namespaces.enter_context(_namespace(cluster, f"kubelet-{secrets.token_hex(2)}-{job:02}"))

    for job in range(jobs):
        stages.put(Stage(upstream, ours, partial(namespace, job), options, stop))
    with ExitStack() as namespaces, ExitStack() as stack:
        pool = ThreadPoolExecutor(max(jobs, 1))
        stack.callback(pool.shutdown, cancel_futures=True)
        stack.callback(stop.set)
        yield from pool.map(one, selected)


def _playable(selected: list[cases.Case], upstream: Cluster) -> Iterator[cases.Case]:
    off = gates.switched_off(upstream)
    for case in selected:
        if missing := gates.needed(case) & off:
            print(f"skipped {case}: Kubernetes runs without the feature gate {', '.join(sorted(missing))}")
        else:
            yield case


@contextmanager
def _namespace(cluster: Cluster, prefix: str) -> Iterator[str]:
    """A namespace for the cases of one job. Deleting one for each case would cost more than the case."""
    name = f"{prefix}-{cluster.tag}"
    path = f"/api/v1/namespaces/{name}"
    cluster.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    try:
        for needed in ("serviceaccounts/default", "configmaps/kube-root-ca.crt"):
            _await_object(cluster, f"{path}/{needed}")
        yield name
    finally:
        cluster.send("DELETE", path)


def _await_object(cluster: Cluster, path: str) -> None:
    wait(f"{path} in {cluster.sandbox}", lambda: cluster.send("GET", path)[0] == 200)
