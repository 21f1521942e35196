"""Breaks one thing of a cluster, and compares `coracle status` with what a canary finds.

- If the canary fails for a minute, `status` must show a problem, or the canary as failing work. `unknown` is neither.
- If what the canary wrote does not survive a restart, `status` must have shown a problem.
- If the canary works and nothing is lost, `status` must exit with 0.

It prints the story, and the verdict in the last line.
"""

import argparse
import json
import os
import time
from random import Random

import faults
from canary import Canary
from cluster import Cluster, Failure, within

MINUTE = 60
ROUND_SECONDS = 30
# Faults that only a periodic task meets need this long to have an effect.
SETTLE_SECONDS = 15


def status(cluster: Cluster, sabotage: str | None) -> str:
    """Returns `broken` if the command fails, `failing work` if it shows the canary, and else its verdict."""
    if sabotage:
        return {"blind": "healthy", "alarmed": "broken"}[sabotage]

    done = cluster.run("status", "-o", "json")
    report = json.loads(done.stdout or "{}")
    print(f"status exits with {done.returncode} {done.stderr.strip()}")
    for finding in report.get("findings", []):
        print(f"  {finding['severity']} {finding['code']}: {finding['cause']:.300}")
    failing = report.get("failingWork", [])
    for work in failing:
        print(f"  failing: {work['cause']['object']} {work['cause']['summary']:.300}")

    if done.returncode:
        return "broken"
    shows_canary = any(example["name"].startswith("canary-") for work in failing for example in work["examples"])
    return "failing work" if shows_canary else report["verdict"]


def works(canary: Canary, seconds: float, round_seconds: float) -> bool:
    try:
        within(seconds, lambda: canary.try_application(round_seconds))
    except Failure as failure:
        print(f"the canary fails: {failure}")
        return False
    print("the canary works")
    return True


def judge(canary: Canary, patience: float, sabotage: str | None) -> str:
    """A canary that takes `patience` seconds is more than slow."""
    time.sleep(SETTLE_SECONDS)
    if not works(canary, MINUTE - SETTLE_SECONDS, patience):
        if (said := status(canary.cluster, sabotage)) in ("broken", "failing work"):
            return f"right: an outage, called {said}"
        if not works(canary, 0, patience):
            return "SILENT OUTAGE"

    deadline = time.monotonic() + MINUTE
    while (said := status(canary.cluster, sabotage)) == "broken" and time.monotonic() < deadline:
        time.sleep(20)
    if said == "broken" and not works(canary, 0, patience):
        return "right: an outage, called broken"

    try:
        canary.try_restart()
    except Failure as failure:
        print(f"the restart fails: {failure}")
        return "right: data at risk, called broken" if said == "broken" else "SILENT RISK TO DATA"
    return "FALSE ALARM" if said == "broken" else "right: no outage"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("seed", type=int)
    parser.add_argument("--sabotage", choices=["blind", "alarmed"], help="replaces the result of `status`")
    parser.add_argument("--outside", action="append", required=True, help="a namespace of the caller")
    options = parser.parse_args()
    for kind in ("net", "mnt", "pid"):
        outside = [name for name in options.outside if name.startswith(kind)]
        if not outside or os.readlink(f"/proc/self/ns/{kind}") in outside:
            parser.error(f"it breaks its machine, so it needs a {kind} namespace of its own")

    began = time.monotonic()
    cluster = Cluster(options.binary)
    canary = Canary(cluster)
    within(MINUTE, lambda: canary.try_application(2 * MINUTE))
    # This grows with the load of the machine.
    patience = min(max(ROUND_SECONDS, 3 * (time.monotonic() - began)), 2 * MINUTE)

    if options.sabotage == "blind":
        cluster.process.kill()
    elif not options.sabotage:
        print("fault:", faults.break_something(Random(options.seed), cluster), flush=True)
    print(judge(canary, patience, options.sabotage))


main()
