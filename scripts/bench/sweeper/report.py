"""Judges the samples by the two rules, and prints them."""

import sys
from dataclasses import dataclass, field
from statistics import median

from .machine import SIZES, size_of
from .meter import Cost
from .operations import Operation

# Ten times the input may cost this many times as much. Input that an operation does not use may only add noise.
GROWTH_MAX = 12
UNRELATED_GROWTH_MAX = 1.5
PEER_SHARE_MAX = 0.5
# Neither rule applies to less CPU time, or to a smaller difference.
NEGLIGIBLE_MS = 10
WORST_ROWS = 10


@dataclass
class Samples:
    ours: list[Cost] = field(default_factory=list)
    theirs: list[Cost] = field(default_factory=list)
    peer: str = ""
    has_failed: bool = False


# By the operation and the input that was grown, which is empty for the small machine.
Results = dict[tuple[Operation, str], Samples]


@dataclass
class Row:
    operation: Operation
    grown: str
    samples: Samples
    small: Samples

    def compared_ms(self, costs: list[Cost]) -> list[float]:
        """Both kubectls have the same server, so only they are compared."""
        is_kubectl = self.operation.step.startswith("kubectl ")
        return [cost.client_ms if is_kubectl else cost.total_ms for cost in costs]

    def growth(self) -> float:
        return total_ms(self.samples.ours) / max(total_ms(self.small.ours), 0.01)

    def growth_excess(self) -> float:
        """Returns the CPU time divided by the most that the rule of growth allows."""
        if not self.grown:
            return 0
        small = total_ms(self.small.ours)
        factor = GROWTH_MAX if self.grown in self.operation.inputs else UNRELATED_GROWTH_MAX
        return total_ms(self.samples.ours) / max(factor * small, small + NEGLIGIBLE_MS)

    def peer_excess(self) -> float:
        """Returns the CPU time divided by the most that the rule of the peer allows."""
        if not self.samples.theirs:
            return 0
        theirs = median(self.compared_ms(self.samples.theirs))
        allowed = NEGLIGIBLE_MS if theirs < NEGLIGIBLE_MS else PEER_SHARE_MAX * theirs
        return median(self.compared_ms(self.samples.ours)) / allowed

    def excess(self) -> float:
        return max(self.growth_excess(), self.peer_excess())

    def name(self, scale: float) -> str:
        size = f", {10 * size_of(self.grown, scale):,} {SIZES[self.grown][1]}" if self.grown else ""
        return f"`{self.operation.name}`{size}"

    def verdict(self) -> str:
        rules = {"growth": self.growth_excess(), "peer": self.peer_excess()}
        missed = " and ".join(rule for rule, excess in rules.items() if excess > 1)
        return f"misses {missed}" if missed else "meets both"


def total_ms(costs: list[Cost]) -> float:
    return median(cost.total_ms for cost in costs)


def may_have_grown(cost: Cost, small: Samples) -> bool:
    """Returns whether an operation needs more than one sample on a machine whose large input it does not use."""
    return bool(small.ours) and cost.total_ms > total_ms(small.ours) + NEGLIGIBLE_MS / 2


def describe(costs: list[Cost]) -> list[str]:
    if not costs:
        return [""] * 5
    units = {"client_ms": 1, "server_ms": 1, "bytes_read": 1000, "client_kib": 1024, "server_kib": 1024}
    return [f"{median(getattr(cost, name) for cost in costs) / unit:.1f}" for name, unit in units.items()]


def write(results: Results, scale: float) -> None:
    """Prints all rows to standard error, and the worst rows of ten operations as the samples of `figures.sh`."""
    rows = [Row(operation, grown, samples, results[operation, ""]) for (operation, grown), samples in results.items()]
    rows.sort(key=Row.excess, reverse=True)

    columns = ["client ms", "server ms", "kB read", "client MiB", "server MiB"]
    titles = ["operation", "rules", "excess", "growth", *columns, *(f"peer's {title}" for title in columns)]
    print(*titles, sep="\t", file=sys.stderr)
    for row in rows:
        cells = [row.name(scale), row.verdict(), f"{row.excess():.2f}", f"{row.growth():.1f}"]
        print(*cells, *describe(row.samples.ours), *describe(row.samples.theirs), sep="\t", file=sys.stderr)

    worst: dict[Operation, Row] = {}
    for row in rows:
        if len(row.samples.ours) == len(row.small.ours):
            worst.setdefault(row.operation, row)
    for row in list(worst.values())[:WORST_ROWS]:
        growth = f"growth {row.growth():.1f}, " if row.grown else ""
        name = f"CPU: {row.name(scale)} ({growth}{row.verdict()})"
        ours = row.compared_ms(row.samples.ours) if row.samples.theirs else [it.total_ms for it in row.samples.ours]
        for value in ours:
            print(name, value, "ms", sep="\t")
        for value in row.compared_ms(row.samples.theirs):
            print(name, value, "ms", row.samples.peer, sep="\t")
