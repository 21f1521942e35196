"""The rule by which a story passes.

Each difference needs an exemption in known.yaml, or upstream must give Coracle's value too: for the same field, at the
same step, when it tells the story again. That Coracle gets it right the next time excuses nothing.
"""

import itertools
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

import yaml

COPY_NUMBERS = itertools.count(1)


@dataclass
class Difference:
    """`what` and `where` name a field and its object, alike in each telling. `detail` is only for the report."""

    what: str
    upstream: object
    ours: object
    where: str = ""
    detail: str = ""
    # The query or the connection that has shown the difference. For exemptions, it is the last step.
    probe: str = ""
    # Whether the values can be long lists, of which only the members that the other lacks are of interest.
    is_set: bool = False
    step: int = 0
    # Whether upstream has given our value too, and how many rounds of retellings have looked for that.
    is_chance: bool = False
    rounds: int = 0

    def values(self) -> tuple[object, object]:
        if self.is_set and isinstance(self.upstream, list) and isinstance(self.ours, list):
            upstream, ours = Counter(self.upstream), Counter(self.ours)
            return list((upstream - ours).elements()), list((ours - upstream).elements())
        return self.upstream, self.ours

    def key(self) -> tuple[str, str, str]:
        return self.what, self.where, self.probe

    def report(self) -> dict[str, object]:
        upstream, ours = (it[:8] if isinstance(it, list) else it for it in self.values())
        texts = {"what": self.what, "where": self.where, "probe": self.probe, "detail": self.detail}
        return {"step": self.step} | {name: it for name, it in texts.items() if it} | dict(upstream=upstream, ours=ours)


@dataclass(frozen=True)
class Pattern:
    difference: str
    upstream: str
    ours: str

    def matches(self, difference: Difference) -> bool:
        if not is_match(self.difference, difference.what):
            return False
        upstream, ours = (it if isinstance(it, str) else json.dumps(it) for it in difference.values())
        return is_match(self.upstream, upstream) and is_match(self.ours, ours)


@dataclass(frozen=True)
class Exemption:
    """An entry of known.yaml, which explains the fields."""

    reason: str
    example: str
    story: str
    steps: str
    pattern: Pattern
    also: tuple[Pattern, ...]
    events: list[str]
    ends: str

    @staticmethod
    def parse(entry: dict) -> "Exemption":
        """Fails if the entry does not name its steps and both values."""
        fields = {"events": [], "ends": ""} | entry
        pattern = Pattern(*(fields.pop(name, ".*") for name in ("difference", "upstream", "ours")))
        also = tuple(Pattern(*it) for it in fields.pop("also", []))
        exemption = Exemption(**{"steps": ".*"} | fields, pattern=pattern, also=also)
        for text in (exemption.steps, *(text for it in (pattern, *also) for text in vars(it).values())):
            if any(is_match(text, it) for it in ("anything", '["anything"]', "any\nsteps")):
                raise ValueError(f"{exemption.reason}: `{text}` accepts anything")
        return exemption


@dataclass(eq=False)
class Telling:
    """The record of one story. A sabotaged one has a deliberate bug on Coracle's side, which must be found."""

    kind: str
    seed: int
    is_short: bool = False
    is_sabotaged: bool = False
    # Tells apart the tellings of one story that run side by side.
    copy: int = 0
    # The telling whose differences this one asks upstream about.
    original: "Telling | None" = None
    steps: list[str] = field(default_factory=list)
    # The steps after which the sides needed long to come to rest.
    slow_steps: set[int] = field(default_factory=set)
    unknown: list[Difference] = field(default_factory=list)
    used: set[str] = field(default_factory=set)
    is_complete: bool = False
    ended_by: str = ""

    def __str__(self) -> str:
        return self.name + "-sabotaged" * self.is_sabotaged + f"-r{self.copy}" * bool(self.copy)

    @property
    def name(self) -> str:
        return f"{self.kind}-{self.seed}"

    def again(self, original: "Telling | None" = None) -> "Telling":
        """A sabotage is not repeated, so it is like a race that Coracle loses only once."""
        return Telling(self.kind, self.seed, self.is_short, copy=next(COPY_NUMBERS), original=original)

    def exemption(self, difference: Difference) -> Exemption | None:
        for it in EXEMPTIONS:
            if it.pattern.matches(difference) and is_match(it.story, self.kind):
                if is_match(it.steps, "\n".join(self.steps + [difference.probe] * bool(difference.probe))):
                    return it
        return None

    def sort(self, found: Iterable[Difference]) -> tuple[list[Exemption], list[Difference]]:
        """Returns the exemptions that the differences of one step use, and the differences that are new."""
        matches = [(it, self.exemption(it)) for it in found]
        exemptions = [exemption for _, exemption in matches if exemption]
        following = [pattern for exemption in exemptions for pattern in exemption.also]
        others = [it for it, exemption in matches if not exemption and not any(one.matches(it) for one in following)]
        noted = [(it.key(), it.upstream, it.ours) for it in self.unknown]
        return exemptions, [it for it in others if (it.key(), it.upstream, it.ours) not in noted]

    def is_new(self, *found: Difference) -> bool:
        return bool(self.sort(found)[1])

    def note(self, *found: Difference) -> list[Difference]:
        """Notes the differences of one step, and returns those that are new."""
        exemptions, new = self.sort(found)
        self.used.update(it.reason for it in exemptions)
        self.ended_by = next((it.reason for it in exemptions if it.ends), self.ended_by)
        for difference in new:
            difference.step = len(self.steps)
        self.unknown += new
        return new

    def excused_events(self) -> set[str]:
        return {event for it in EXEMPTIONS if it.reason in self.used for event in it.events}

    def unexcused(self) -> list[Difference]:
        return [it for it in self.unknown if not it.is_chance]

    def questions(self) -> list[Difference]:
        """Returns the differences that the original had at the present step."""
        return [it for it in self.original.unknown if it.step == len(self.steps)] if self.original else []

    def answer(self, upstream: dict[tuple[str, str, str], object]) -> None:
        """Takes upstream's values at the present step, by the key of a difference."""
        for difference in self.questions():
            if difference.key() in upstream and upstream[difference.key()] == difference.ours:
                difference.is_chance = True


def retell(tellings: list[Telling], tell_all: Callable[[list[Telling]], None], copies: tuple[int, ...]) -> None:
    """Retells each story that differs, as often in each round as `copies` says, until upstream has given our values.

    If Coracle takes part in a retelling, its new differences there count too.
    """

    def next_round(telling: Telling) -> int:
        return max((it.rounds for it in telling.unexcused()), default=len(copies))

    while doubtful := [it for it in tellings if next_round(it) < len(copies)]:
        retellings = [it.again(it) for it in doubtful for _ in range(copies[next_round(it)])]
        tell_all(retellings)

        for difference in (difference for it in doubtful for difference in it.unknown):
            difference.rounds += 1
        for retelling in retellings:
            known = retelling.original.unknown
            seen = [(it.step, it.key(), it.ours) for it in known]
            known += [it for it in retelling.unknown if (it.step, it.key(), it.ours) not in seen]


def is_match(pattern: str, text: str) -> bool:
    return bool(re.fullmatch(pattern, text, re.DOTALL))


EXEMPTIONS = [Exemption.parse(it) for it in yaml.safe_load(Path(__file__).with_name("known.yaml").read_text())]
