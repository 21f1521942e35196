"""Tests the rule of verdict.py on sides that only return values."""

import itertools
import unittest
from collections.abc import Iterable
from unittest import mock

import verdict
from verdict import Difference, Exemption, Telling, retell

ENTRY = {"reason": "Known", "example": "job-1", "story": "job", "steps": ".*suspend", "difference": "phase"}
ENTRY |= {"upstream": "Lost", "ours": "Bound"}


def passes(upstream: Iterable[tuple[str, ...]], ours: Iterable[tuple[str, ...]]) -> bool:
    """Each side has a tuple for each telling, with the value at each step. The tuples repeat."""
    sides = zip(itertools.cycle(upstream), itertools.cycle(ours))  # noqa: B905

    def tell_all(tellings: list[Telling]) -> None:
        for telling in tellings:
            for theirs, own in zip(*next(sides), strict=True):
                telling.steps.append("step")
                difference = Difference("node", theirs, own)
                telling.answer({difference.key(): theirs})
                telling.note(*[difference] * (theirs != own))

    first = Telling("job", 1)
    tell_all([first])
    retell([first], tell_all, (2, 4))
    return not first.unexcused()


class Races(unittest.TestCase):
    def test_a_race_of_ours_fails_however_rare_it_is(self) -> None:
        for right_tellings in (0, 1, 100):
            self.assertFalse(passes([("a",)], [("b",)] + [("a",)] * right_tellings))

    def test_a_value_that_upstream_gives_too_passes(self) -> None:
        self.assertTrue(passes([("a",)] * 6 + [("b",)], [("b",)]))

    def test_a_race_of_upstream_does_not_excuse_a_third_value(self) -> None:
        self.assertFalse(passes([("a",), ("b",)], [("c",), ("a",), ("b",)]))

    def test_a_value_of_another_step_excuses_nothing(self) -> None:
        self.assertFalse(passes([("a", "b")], [("b", "b")]))

    def test_an_excuse_does_not_cover_a_later_step(self) -> None:
        self.assertFalse(passes([("a", "a"), ("b", "a")], [("b", "c"), ("b", "a")]))

    def test_a_race_in_a_retelling_fails(self) -> None:
        self.assertFalse(passes([("a", "a"), ("b", "a")], [("b", "a"), ("b", "c")] + [("b", "a")] * 100))


class Exemptions(unittest.TestCase):
    def test_each_names_its_steps_and_both_values(self) -> None:
        for name in ("steps", "upstream", "ours"):
            without = {key: value for key, value in ENTRY.items() if key != name}
            for entry in (without, ENTRY | {name: ".+"}, ENTRY | {name: r"null|\S+"}):
                self.assertRaises(ValueError, Exemption.parse, entry)

    def test_one_that_ends_a_story_covers_only_what_it_names(self) -> None:
        exemption = Exemption.parse(ENTRY | {"also": [["count", "1", "2"]], "ends": "The PVCs differ"})
        phase = Difference("phase", "Lost", "Bound")
        count = Difference("count", 1, 2)
        for step, found, expected in [
            ("suspend", [phase, count], []),
            ("suspend", [phase, Difference("count", 1, 3), Difference("node", "a", "b")], ["count", "node"]),
            ("suspend", [count], ["count"]),
            ("suspend", [Difference("phase", "Lost", "Pending")], ["phase"]),
            ("resume", [phase], ["phase"]),
        ]:
            with mock.patch.object(verdict, "EXEMPTIONS", [exemption]):
                self.assertEqual([it.what for it in Telling("job", 1, steps=[step]).note(*found)], expected)


if __name__ == "__main__":
    unittest.main()
