"""What all comparisons share: the command line, outages and the report. A story is a kind and a seed.

verdict.py has the rule by which a story passes.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from api import Object
from verdict import EXEMPTIONS, Exemption, Telling, retell

T = TypeVar("T")
# An exemption for a race of upstream does not show in every telling of its example.
EXAMPLE_TELLINGS_MAX = 10


class Diverged(Exception):
    """The two sides differ so much that further steps could not be compared."""


class Dice(random.Random):
    def one(self, *choices: T) -> T:
        return self.choice(choices)

    def some(self, **choices: tuple[object, ...]) -> Object:
        """Picks a value for each field, and omits the field if that is None."""
        picked = {name: self.choice(values) for name, values in choices.items()}
        return {name: value for name, value in picked.items() if value is not None}

    def weighted(self, *choices: tuple[int, T]) -> T:
        return self.choices([choice for _, choice in choices], [weight for weight, _ in choices])[0]


class Process:
    """A program that logs to a file in the working directory."""

    def __init__(self, log: str, *command: str) -> None:
        self.log = log
        self.command = command
        self.start()

    def start(self) -> None:
        with open(f"{self.log}.log", "a") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log)

    def kill(self) -> None:
        assert self.child.poll() is None, f"{self.log} has ended by itself"
        self.child.kill()
        self.child.wait()


class Outage:
    """Kills processes that all stories share, once each story has reached the step that it chose for that."""

    def __init__(self, stories: int, processes: list[Process], wait_for_return: Callable[[], None]) -> None:
        def kill() -> None:
            for process in processes:
                process.kill()

        def start() -> None:
            for process in processes:
                process.start()
            wait_for_return()

        self.phases = [threading.Barrier(stories, action) for action in (None, kill, start)]

    def join(self, before: Callable[[], object] = bool, during: Callable[[], object] = bool) -> None:
        """Each story must call this once. The kill may interrupt the work that `before` causes."""
        self.phases[0].wait()
        before()
        self.phases[1].wait()
        during()
        self.phases[2].wait()


def tell_side_by_side(tell: Callable[[T], None], tellings: list[T]) -> None:
    with ThreadPoolExecutor(len(tellings)) as pool:
        for telling in tellings:
            pool.submit(or_exit, tell, telling)


def in_background(loop: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=or_exit, args=(loop, *arguments), daemon=True).start()


def or_exit(work: Callable[..., None], *arguments: object) -> None:
    """Ends the program if a thread fails, because the other threads would wait for it."""
    try:
        work(*arguments)
    except Exception:
        traceback.print_exc()
        os._exit(2)


def judge(kinds: list[str], tell_batch: Callable[[list[Telling]], None], at_once: int, copies: tuple[int, ...]) -> None:
    """Tells the stories that the command line names, prints each telling that fails as a line of JSON, and exits.

    `copies` says how often a story that differs is retold in each round.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("stories", nargs="*", metavar="KIND-SEED")
    parser.add_argument("--count", type=int, default=0, help="so many more stories, of each kind in turn")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="their first seed; fresh if absent")
    parser.add_argument("--examples", action="store_true", help="also those of known.yaml, which must all be used")
    parser.add_argument("--short", action="store_true", help="take only a few random steps")
    parser.add_argument("--times", type=int, default=1, help="tell each story so often, to look for a race")
    parser.add_argument("--at-once", type=int, default=at_once)
    options = parser.parse_args()

    exemptions = [it for it in EXEMPTIONS if options.examples and it.example.rpartition("-")[0] in kinds]
    names = options.stories + [it.example for it in exemptions]
    names += [f"{kinds[index % len(kinds)]}-{options.seed + index // len(kinds)}" for index in range(options.count)]
    stories = [
        Telling(kind, int(seed), options.short) for kind, seed in (name.rsplit("-", 1) for name in dict.fromkeys(names))
    ]
    tellings = stories + [it.again() for it in stories for _ in range(options.times - 1)]

    def tell_all(some: list[Telling]) -> None:
        batches = -(-len(some) // options.at_once)
        for index in range(batches):
            batch = some[index * len(some) // batches : (index + 1) * len(some) // batches]
            tell_batch(batch)
            differing = {str(it): it.unknown[0].report() for it in batch if it.unknown and not it.is_sabotaged}
            print(json.dumps({"retold" if batch[0].original else "told": len(batch), "differ": differing}), flush=True)

    def unused() -> list[Exemption]:
        return [it for it in exemptions if not any(it.reason in telling.used for telling in tellings)]

    sabotaged = Telling(kinds[0], 0, is_short=True, is_sabotaged=True)
    tell_all([*tellings, sabotaged])
    for _ in range(EXAMPLE_TELLINGS_MAX - 1):
        again = [it.again() for it in stories if it.name in {exemption.example for exemption in unused()}]
        tell_all(again)
        tellings += again
    # A short run has no time for the retellings of the sabotaged story.
    retell(tellings + [sabotaged] * (not options.short), tell_all, copies)

    failed = [it for it in tellings if it.unexcused()]
    for telling in failed:
        differences = [it.report() for it in telling.unexcused()]
        print(json.dumps({"story": telling.name, "differences": differences, "steps": telling.steps}))
    summary = {
        "first seed": options.seed,
        "stories": len(stories),
        "steps": sum(len(it.steps) for it in stories),
        "failed": [it.name for it in failed],
        "left to chance by upstream": {
            it.name: sorted({one.what for one in it.unknown}) for it in tellings if it.unknown and it not in failed
        },
        "ended early by an exemption": Counter(it.ended_by for it in stories if it.ended_by),
        "exemptions": Counter(reason for it in stories for reason in it.used),
        "exemptions that match nothing": [it.reason for it in unused()],
        "found the sabotage": bool(sabotaged.unexcused()),
    }
    print(json.dumps(summary))
    sys.exit(bool(failed or unused() or not sabotaged.unexcused()))
