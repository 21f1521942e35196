"""What the comparisons of controllers and of kubelets share: exemptions, outages, and the verdict.

A story is a kind and a seed. Upstream leaves some decisions to chance, such as a tie between nodes, so a story that
differs is told again. It fails if the same difference comes at the same step each time, and upstream has never shown
Coracle's result. The summary names the stories that differed only by chance.
"""

import argparse
import json
import math
import os
import random
import re
import subprocess
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TypeVar

import yaml
from api import Object

T = TypeVar("T")
TELLINGS_MAX = 4
PARTS = ("story", "steps", "difference", "upstream", "ours")


@dataclass(frozen=True)
class Exemption:
    reason: str
    example: str
    difference: str
    story: str = ".*"
    steps: str = ".*"
    upstream: str = ".*"
    ours: str = ".*"
    ends: bool = False

    def matches(self, parts: dict[str, str]) -> bool:
        return all(re.fullmatch(getattr(self, name), parts[name], re.DOTALL) for name in PARTS)


EXEMPTIONS = [Exemption(**entry) for entry in yaml.safe_load(Path(__file__).with_name("known.yaml").read_text())]


@dataclass
class Difference:
    what: str
    upstream: object
    ours: object
    where: str = ""


@dataclass
class Telling:
    """The record of one story. A sabotaged one has a deliberate bug on Coracle's side, which must be found."""

    kind: str
    seed: int
    is_short: bool = False
    is_sabotaged: bool = False
    steps: list[str] = field(default_factory=list)
    unknown: dict[str, Object] = field(default_factory=dict)
    used: set[str] = field(default_factory=set)
    is_complete: bool = False

    def __str__(self) -> str:
        return f"{self.kind}-{self.seed}" + "-sabotaged" * self.is_sabotaged

    def exemption(self, difference: Difference) -> Exemption | None:
        values = [
            value if isinstance(value, str) else json.dumps(value) for value in (difference.upstream, difference.ours)
        ]
        parts = dict(zip(PARTS, [self.kind, "\n".join(self.steps), difference.what, *values], strict=True))
        return next((it for it in EXEMPTIONS if it.matches(parts)), None)

    def is_new(self, difference: Difference) -> bool:
        return difference.what not in self.unknown and not self.exemption(difference)

    def repeats(self, earlier: "Telling") -> bool:
        pairs = [(self.unknown[what], earlier.unknown[what]) for what in self.unknown.keys() & earlier.unknown.keys()]
        repeated = [(one, other) for one, other in pairs if one["step"] == other["step"]]
        swapped = [one["step"] for one, other in repeated if one["ours"] == other["upstream"]]
        swapped += [one["step"] for one, other in repeated if one["upstream"] == other["ours"]]
        return any(one["step"] < min(swapped, default=math.inf) for one, _ in repeated)

    def note(self, difference: Difference) -> None:
        if exemption := self.exemption(difference):
            self.used.add(exemption.reason)
        else:
            self.unknown.setdefault(difference.what, {"step": len(self.steps)} | asdict(difference))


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


def tell_side_by_side(tell: Callable[[Telling], None], tellings: list[Telling]) -> None:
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


def judge(kinds: list[str], tell_batch: Callable[[list[Telling]], None], at_once: int) -> None:
    """Tells the stories that the command line names, prints each telling that differs as a line of JSON, and exits."""
    parser = argparse.ArgumentParser()
    parser.add_argument("stories", nargs="*", metavar="KIND-SEED")
    parser.add_argument("--count", type=int, default=0, help="so many more stories, of each kind in turn")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="their first seed; fresh if absent")
    parser.add_argument("--examples", action="store_true", help="also those of known.yaml, which must all be used")
    parser.add_argument("--short", action="store_true", help="take only a few random steps")
    parser.add_argument("--at-once", type=int, default=at_once)
    options = parser.parse_args()

    exemptions = [it for it in EXEMPTIONS if options.examples and it.example.rpartition("-")[0] in kinds]
    names = options.stories + [it.example for it in exemptions]
    names += [f"{kinds[index % len(kinds)]}-{options.seed + index // len(kinds)}" for index in range(options.count)]
    first = [
        Telling(kind, int(seed), options.short) for kind, seed in (name.rsplit("-", 1) for name in dict.fromkeys(names))
    ]

    def tell_all(tellings: list[Telling]) -> None:
        batches = -(-len(tellings) // options.at_once)
        for index in range(batches):
            batch = tellings[index * len(tellings) // batches : (index + 1) * len(tellings) // batches]
            tell_batch(batch)
            for telling in (it for it in batch if it.unknown and not it.is_sabotaged):
                differences = list(telling.unknown.values())
                print(
                    json.dumps({"story": str(telling), "differences": differences, "steps": telling.steps}), flush=True
                )

    sabotaged = Telling(kinds[0], 0, is_short=True, is_sabotaged=True)
    tell_all([*first, sabotaged])
    differing = [telling for telling in first if telling.unknown]
    failed = differing
    later: list[Telling] = []

    def unused() -> list[Exemption]:
        return [it for it in exemptions if not any(it.reason in telling.used for telling in first + later)]

    for _ in range(TELLINGS_MAX - 1):
        again = [Telling(telling.kind, telling.seed, options.short) for telling in failed]
        # What upstream leaves to chance does not show in every telling of its example.
        missed = {it.example for it in unused()} - {str(it) for it in again}
        examples = [Telling(it.kind, it.seed, options.short) for it in first if str(it) in missed]
        tell_all(again + examples)
        later += again + examples
        failed = [one for one, other in zip(failed, again, strict=True) if other.repeats(one)]

    used = Counter(reason for telling in first for reason in telling.used)
    summary = {
        "first seed": options.seed,
        "stories": len(first),
        "steps": sum(len(telling.steps) for telling in first),
        "failed": [str(telling) for telling in failed],
        "differed by chance": [str(telling) for telling in differing if telling not in failed],
        "ended early by an exemption": sum(not it.is_complete and not it.unknown for it in first),
        "exemptions": used,
        "exemptions that match nothing": [it.reason for it in unused()],
        "found the sabotage": bool(sabotaged.unknown),
    }
    print(json.dumps(summary))
    sys.exit(bool(failed or unused() or not sabotaged.unknown))
