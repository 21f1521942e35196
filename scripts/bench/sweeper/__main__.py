"""Measures each operation on a small machine, and again with each kind of input ten times as large."""

import argparse
import re
import sys
from pathlib import Path

from . import coverage, report
from .cluster import Cluster
from .engine import Engine
from .machine import SIZES, Machine
from .meter import Meter
from .operations import CLUSTER, ENGINE, Operation
from .report import Results, Samples, may_have_grown


def main() -> None:
    parser = argparse.ArgumentParser(prog="sweep", description=__doc__)
    parser.add_argument("coracle", type=Path)
    parser.add_argument("--scale", type=float, default=1, help="multiplies all sizes but that of one object")
    parser.add_argument("--samples", type=int, default=3, help="how often each operation runs on each machine")
    parser.add_argument("--only", type=re.compile, default="", help="runs only the operations that match")
    parser.add_argument("--inputs", default=",".join(SIZES), help="the inputs to grow [default: %(default)s]")
    parser.add_argument("--no-peers", action="store_true", help="runs neither dockerd nor stock kubectl")
    parser.add_argument("--check", action="store_true", help="only checks that no command or route is forgotten")
    options = parser.parse_args()
    if unknown := set(options.inputs.split(",")) - {"", *SIZES}:
        parser.error(f"unknown inputs: {', '.join(unknown)}")

    if gaps := coverage.gaps(options.coracle):
        sys.exit("\n".join([*gaps, "correct scripts/bench/sweeper/operations.py"]))
    if options.check:
        return

    meter = Meter()
    results: Results = {}
    for kind, operations in (Engine, ENGINE), (Cluster, CLUSTER):
        chosen = [operation for operation in operations if options.only.search(operation.name)]
        for grown in ["", *(name for name in kind.INPUTS if name in options.inputs.split(","))]:
            sweep(kind, grown, chosen, options, meter, results)

    failed = {operation for (operation, _), samples in results.items() if samples.has_failed}
    report.write({key: samples for key, samples in results.items() if key[0] not in failed}, options.scale)
    if failed:
        sys.exit(f"these operations failed: {'; '.join(sorted(operation.name for operation in failed))}")


def sweep(
    kind: type[Machine],
    grown: str,
    operations: list[Operation],
    options: argparse.Namespace,
    meter: Meter,
    results: Results,
) -> None:
    """Runs the operations on machines on which the input `grown`, if any, is ten times as large."""
    related = [operation for operation in operations if not grown or grown in operation.inputs]
    ours = [operation for operation in operations if operation in related or not operation.is_slow]
    # The peers take most of the time, so they run only where the input matters.
    theirs = [operation for operation in related if operation.has_peer and not options.no_peers]

    for is_peer, chosen in (False, ours), (True, theirs):
        if not chosen:
            continue
        print(f"{kind.__name__}, {'the peer' if is_peer else 'Coracle'}: {grown or 'small'}", file=sys.stderr)
        with kind(options.coracle, meter, options.scale, grown, is_peer) as machine:
            peer = machine.peer_name() if is_peer else ""
            for operation in chosen:
                samples = results.setdefault((operation, grown), Samples())
                try:
                    costs = [machine.measure(operation)]
                    if operation in related or may_have_grown(costs[0], results[operation, ""]):
                        costs += [machine.measure(operation) for _ in range(options.samples - 1)]
                except RuntimeError as error:
                    print(f"failed: {error}", file=sys.stderr)
                    samples.has_failed = True
                    continue
                if is_peer:
                    samples.peer = peer
                    samples.theirs = costs
                else:
                    samples.ours = costs


main()
