"""Breaks one thing of a cluster, and compares `coracle status` with what a canary finds.

- If the canary fails for a minute, or what it wrote does not survive a restart, `status` must not call all well.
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
    """Returns `error`, `warning` or `nothing`."""
    if sabotage:
        return {"blind": "nothing", "alarmed": "error"}[sabotage]

    done = cluster.run("status", "-o", "json")
    findings = json.loads(done.stdout)["findings"] if done.stdout else []
    print(f"status exits with {done.returncode} {done.stderr.strip()}")
    for finding in findings:
        print(f"  {finding['severity']} {finding['code']}: {finding['cause']:.300}")

    if done.returncode:
        return "error"
    return "warning" if any(finding["severity"] == "warning" for finding in findings) else "nothing"


def works(canary: Canary, seconds: float) -> bool:
    try:
        within(seconds, lambda: canary.try_application(ROUND_SECONDS))
    except Failure as failure:
        print(f"the canary fails: {failure}")
        return False
    print("the canary works")
    return True


def judge(canary: Canary, sabotage: str | None) -> str:
    time.sleep(SETTLE_SECONDS)
    if not works(canary, MINUTE - SETTLE_SECONDS):
        if (said := status(canary.cluster, sabotage)) != "nothing":
            return f"right: an outage, with {'exit code 1' if said == 'error' else 'a warning'}"
        # On a busy machine, the canary may only have been slow.
        if not works(canary, 0):
            return "SILENT OUTAGE"

    deadline = time.monotonic() + MINUTE
    while (said := status(canary.cluster, sabotage)) == "error" and time.monotonic() < deadline:
        time.sleep(20)
    if said == "error" and not works(canary, ROUND_SECONDS):
        return "right: an outage, with exit code 1"

    try:
        canary.try_restart()
    except Failure as failure:
        print(f"the restart fails: {failure}")
        return "right: data at risk, with exit code 1" if said == "error" else "SILENT RISK TO DATA"
    return "FALSE ALARM" if said == "error" else "right: no outage"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("address")
    parser.add_argument("seed", type=int)
    parser.add_argument("--sabotage", choices=["blind", "alarmed"], help="replaces the result of `status`")
    parser.add_argument("--outside", action="append", required=True, help="a namespace of the caller")
    options = parser.parse_args()
    for kind in ("net", "mnt", "pid"):
        outside = [name for name in options.outside if name.startswith(kind)]
        if not outside or os.readlink(f"/proc/self/ns/{kind}") in outside:
            parser.error(f"it breaks its machine, so it needs a {kind} namespace of its own")

    cluster = Cluster(options.binary)
    canary = Canary(cluster, options.address)
    within(MINUTE, lambda: canary.try_application(2 * MINUTE))

    if options.sabotage == "blind":
        cluster.process.kill()
    elif not options.sabotage:
        print("fault:", faults.break_something(Random(options.seed), cluster), flush=True)
    print(judge(canary, options.sabotage))


main()
