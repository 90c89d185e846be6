"""The figures of the rows as a table. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from meter import Usage

GOAL = 13
# The growth of a component counts only above this CPU time, and from at least a tenth of it. Less is noise.
SIGNIFICANT_SECONDS = 0.2
AXES = ("count", "bytes")

type Sample = Mapping[str, Usage]


@dataclass(frozen=True)
class Result:
    """A row on one side. `grown` has a sample for each axis that was multiplied by ten."""

    usual: Sample
    grown: Mapping[str, Sample]

    def growth(self, axis: str) -> float:
        return seconds(self.grown[axis]) / max(seconds(self.usual), SIGNIFICANT_SECONDS / 10)

    def steepest(self) -> tuple[float, str]:
        """Returns the largest growth of one component, which the sum can hide, and the component's name."""
        growths = [
            (usage.cpu_seconds / max(self.usual[name].cpu_seconds, SIGNIFICANT_SECONDS / 10), name)
            for sample in self.grown.values()
            for name, usage in sample.items()
            if usage.cpu_seconds >= SIGNIFICANT_SECONDS
        ]
        return max(growths, default=(0.0, ""))

    def cheapest(self, other: Result) -> Result:
        """Takes the cheaper sample of each size. Other work on a machine only adds to a CPU time."""
        grown = {axis: min(sample, other.grown[axis], key=seconds) for axis, sample in self.grown.items()}
        return Result(min(self.usual, other.usual, key=seconds), grown)

    def misses_goal(self) -> bool:
        return max(self.steepest()[0], *map(self.growth, self.grown)) > GOAL


def seconds(sample: Sample) -> float:
    return sum(usage.cpu_seconds for usage in sample.values())


def figures(sample: Sample) -> str:
    """The CPU seconds, the sum of the peaks in MB, and how far that is above the memory before the work."""
    peak = sum(usage.peak_bytes for usage in sample.values())
    before = sum(usage.bytes_before for usage in sample.values())
    return f"{seconds(sample):.2f} s, {peak / 1e6:.0f} MB ({round((peak - before) / 1e6):+})"


def details(sample: Sample) -> str:
    return "; ".join(f"{name} {figures({name: usage})}" for name, usage in sample.items())


def header(axes: Sequence[str]) -> str:
    grown = [title for axis in axes for title in (f"10× {axis}", "Growth")]
    titles = ["Row", "N × bytes", "Usual", *grown, "Steepest component", "CPU time over Trireme's"]
    return _line(titles) + "\n|---|" + "--:|" * (len(titles) - 1)


def lines(name: str, size: str, ours: Result, upstream: Result | None) -> list[str]:
    """Trireme's line, in bold if it misses the goal. Kubernetes' line ends with the factor that is worst for us."""
    title = f"**{name}**" if ours.misses_goal() else name
    first = _line([title, size, *_cells(ours), ""])
    if upstream is None:
        return [first]
    pairs = [(upstream.usual, ours.usual), *((upstream.grown[axis], ours.grown[axis]) for axis in ours.grown)]
    factor = min(seconds(theirs) / seconds(own) for theirs, own in pairs)
    return [first, _line(["… Kubernetes", "", *_cells(upstream), f"{factor:.1f}×"])]


def _cells(result: Result) -> list[str]:
    grown = [cell for axis, sample in result.grown.items() for cell in (figures(sample), f"{result.growth(axis):.1f}×")]
    growth, component = result.steepest()
    return [figures(result.usual), *grown, f"{component} {growth:.1f}×" if component else ""]


def _line(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
