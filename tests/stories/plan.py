"""Plans the stories of `tests/hosts story`: a cluster, and a dozen operations on it. Pure.

    plan.py SEED            prints a line for each step: its words, the cluster after it, and its pairs
    plan.py --report FILE   names the pairs of operation and option that the file lacks

Seeds come in series of 30. A story prefers the pairs that the earlier ones of its series lack.
"""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields, replace
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

SERIES = 30
LENGTH = 12
MASTERS = ("h1", "h2", "h3")
WORKER = "h4"
OPTIONS = {
    "masters": ["one", "two", "three", "witness"],
    "endpoint": ["none", "virtual", "external"],
    "tunnel": ["auto", "vxlan", "wireguard"],
    "family": ["ipv4", "dual", "ipv6"],
    "nat": ["no", "yes"],
}


@dataclass(frozen=True)
class Cluster:
    """The fields are also the chapter's variables. A host that the cluster lacks is an empty string."""

    servers: tuple[str, ...]
    witness: str
    worker: str
    endpoint: str
    tunnel: str
    family: str
    nat: str
    volume: str = "h1"
    saved: bool = False

    def options(self) -> list[str]:
        masters = "witness" if self.witness else OPTIONS["masters"][len(self.servers) - 1]
        values = vars(self) | {"masters": masters}
        return [f"{name}={values[name]}" for name in OPTIONS]

    def masters(self) -> list[str]:
        return [host for host in (*self.servers, self.witness) if host]

    def nodes(self) -> list[str]:
        return [host for host in (*self.servers, self.worker) if host]

    def hosts(self) -> list[str]:
        return sorted({*self.masters(), *self.nodes()})

    def without(self, host: str) -> Cluster:
        servers = tuple(one for one in self.servers if one != host)
        return replace(
            self, servers=servers, witness=self.witness.replace(host, ""), worker=self.worker.replace(host, "")
        )

    def is_valid(self) -> bool:
        fits_nat = self.nat == "no" or (self.tunnel == "wireguard" and self.family != "ipv6")
        return fits_nat and self.volume in self.nodes() and len(self.servers) >= (2 if self.witness else 1)

    def spares(self, host: str) -> bool:
        """Whether the store keeps its quorum while the host is off."""
        return host == self.worker or len(self.masters()) == 3


# The arguments of an operation, each with the cluster after it.
Choices = Iterator[tuple[str, Cluster]]


def same(now: Cluster) -> Choices:
    yield "", now


def join(now: Cluster) -> Choices:
    if not now.worker:
        yield WORKER, replace(now, worker=WORKER)
    for host in sorted(set(MASTERS) - set(now.masters())):
        yield host, replace(now, servers=(*now.servers, host))
        yield host, replace(now, witness=host)


def change(option: str) -> Callable[[Cluster], Choices]:
    def choices(now: Cluster) -> Choices:
        for value in OPTIONS[option]:
            if value != vars(now)[option] and (option != "family" or (now.family, value) == ("ipv4", "dual")):
                changed: dict[str, Any] = {option: value}
                yield "", replace(now, **changed)

    return choices


def restore_witness(now: Cluster) -> Choices:
    # A witness gets a kubelet only with a tunnel, and the model has no master without one.
    if now.witness and now.tunnel != "auto":
        yield now.witness, replace(now, servers=(now.witness, *now.servers), witness="")


def off_meanwhile(now: Cluster) -> Choices:
    yield from ((f"{host} change_setting", now) for host in now.hosts() if now.spares(host))
    for option in ["tunnel", "family"] if now.worker else []:
        yield from ((f"{WORKER} change_{option}", after) for _, after in change(option)(now))


def new_address(now: Cluster) -> Choices:
    yield from ((host, now) for host in now.hosts() if now.spares(host) or len(now.masters()) == 1)


def drain_node(now: Cluster) -> Choices:
    yield from ((host, now) for host in now.nodes() if len(now.nodes()) > 1)


# Each is a function of tests/hosts.d/operations.sh.
OPERATIONS: dict[str, Callable[[Cluster], Choices]] = {
    "upgrade": same,
    "join_host": join,
    "join_by_secret": join,
    "leave_host": lambda now: ((host, now.without(host)) for host in now.hosts()),
    "remove_host": lambda now: ((host, now.without(host)) for host in now.hosts() if now.spares(host)),
    "change_tunnel": change("tunnel"),
    "change_endpoint": change("endpoint"),
    "change_family": change("family"),
    "change_setting": same,
    "change_parts": same,
    "rotate": same,
    "backup": lambda now: iter([("", replace(now, saved=True))]),
    "restore_backup": lambda now: ((host, now) for host in now.servers if now.saved),
    "restore_moment": lambda now: ((host, now) for host in now.servers),
    "restore_witness": restore_witness,
    "recover": lambda now: ((host, now) for host in now.servers if len(now.masters()) > 1),
    "undo": same,
    "move_volume": lambda now: (("", replace(now, volume=host)) for host in now.nodes() if host != now.volume),
    "drain_node": drain_node,
    "fail_over": lambda now: ((host, now) for host in now.nodes() if now.spares(host)),
    "power_cut": lambda now: ((hosts, now) for hosts in [*now.hosts(), " ".join(now.hosts())]),
    "reboot_in_turn": lambda now: ((host, now) for host in now.hosts()),
    "off_meanwhile": off_meanwhile,
    "new_address": new_address,
    "refusals": same,
}


@dataclass(frozen=True)
class Step:
    operation: str
    arguments: str
    after: Cluster
    pairs: frozenset[str]

    def line(self) -> str:
        values = vars(self.after) | {"servers": " ".join(self.after.servers)}
        cluster = " ".join(f"[{field.name}]='{values[field.name]}'" for field in fields(Cluster))
        return f"{self.operation} {self.arguments}|{cluster}|{' '.join(sorted(self.pairs))}"


def steps_from(now: Cluster) -> Iterator[Step]:
    """A step counts for its pairs only if the worker takes part."""
    for name, choices in OPERATIONS.items():
        pairs = frozenset(f"{name}:{option}" for option in now.options())
        for arguments, after in choices(now):
            if after.is_valid():
                yield Step(name, arguments, after, pairs if now.worker or after.worker else frozenset())


def beginnings() -> list[Cluster]:
    layouts = [(MASTERS[:1], ""), (MASTERS[:2], ""), (MASTERS, ""), (MASTERS[:2], MASTERS[2])]
    values = product(layouts, OPTIONS["endpoint"], OPTIONS["tunnel"], OPTIONS["family"], OPTIONS["nat"])
    clusters = (
        Cluster(servers, witness, WORKER, endpoint, tunnel, family, nat)
        for (servers, witness), endpoint, tunnel, family, nat in values
    )
    return [cluster for cluster in clusters if cluster.is_valid()]


def all_pairs() -> set[str]:
    clusters = [replace(one, saved=True, worker=worker) for one in beginnings() for worker in [WORKER, ""]]
    return {pair for cluster in clusters for step in steps_from(cluster) for pair in step.pairs}


def story(random: Random, covered: set[str]) -> list[Step]:
    """Adds the story's pairs to `covered`. Only the first operation can be the upgrade from the last release."""

    def promise(cluster: Cluster) -> int:
        return len({pair for step in steps_from(replace(cluster, saved=True)) for pair in step.pairs} - covered)

    steps = [Step("begin", "", max(random.sample(beginnings(), 20), key=promise), frozenset())]
    for number in range(LENGTH):
        now = steps[-1].after
        # A chance for each operation, however many arguments it has. A backup opens the way to its restore.
        luck = {name: random.random() for name in OPERATIONS}
        luck["backup"] += 0.0 if now.saved else 0.4
        luck["join_host"] += 0.0 if now.worker else 0.5
        luck["upgrade"] += 0.3
        possible = [step for step in steps_from(now) if number == 0 or step.operation != "upgrade"]
        random.shuffle(possible)
        steps.append(max(possible, key=lambda step: len(step.pairs - covered) + luck[step.operation]))
        covered |= steps[-1].pairs
    return steps


def series(seed: int) -> list[list[Step]]:
    """The stories of a seed's series, up to its own."""
    covered: set[str] = set()
    return [story(Random(number), covered) for number in range(seed - (seed - 1) % SERIES, seed + 1)]


def report(seen: set[str]) -> str:
    pairs = all_pairs()
    lines = [f"{len(pairs & seen)} of {len(pairs)} pairs of operation and option have run."]
    for name in OPERATIONS:
        if missing := sorted(pair.split(":")[1] for pair in pairs - seen if pair.startswith(f"{name}:")):
            lines.append(f"{name} lacks {' '.join(missing)}")
    return "\n".join(lines)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--report", file]:
            print(report(set(Path(file).read_text().split())))
        case [seed] if seed.isdecimal():
            print("\n".join(step.line() for step in series(int(seed))[-1]))
        case _:
            sys.exit(__doc__)
