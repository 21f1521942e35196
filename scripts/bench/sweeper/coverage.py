"""Compares the operations with the commands that the binary has, and with the routes of its Docker API."""

import functools
import re
import subprocess
import tempfile
from pathlib import Path

from .operations import CLUSTER, ENGINE, EXCUSED, is_route

ROUTES = Path(__file__).resolve().parents[3] / "crates/engine/engine-api/src/routes.rs"


@functools.cache
def commands(coracle: str) -> frozenset[str]:
    """Returns all commands, such as `kubectl-create-job`. The binary writes a man page for each."""
    with tempfile.TemporaryDirectory() as pages:
        subprocess.run([coracle, "man-pages", pages], check=True, stdout=subprocess.DEVNULL)
        return frozenset(page.stem.removeprefix("coracle-") for page in Path(pages).glob("coracle-*.1"))


def command_of(coracle: str, words: list[str]) -> list[str]:
    """Returns the words of a command line that name the command."""
    length = 0
    while length < len(words) and "-".join(words[: length + 1]) in commands(coracle):
        length += 1
    return words[:length]


def routes() -> list[str]:
    table = ROUTES.read_text().partition("const ROUTES")[2].partition("\n];")[0]
    return [f"{method} {path}" for method, path in re.findall(r'\(\s*"([A-Z]+)",\s*"([^"]*)"', table)]


def route_of(step: str) -> str:
    """Returns the route that serves a request. As in the server, the first match wins."""
    request = " ".join(step.split()[:2]).partition("?")[0]
    return next((route for route in routes() if re.fullmatch(route.replace("*", ".+"), request)), request)


def gaps(coracle: Path) -> list[str]:
    """Describes what is neither run nor excused, and each operation or excuse for something that does not exist."""
    known = commands(str(coracle)) | set(routes())
    named = [operation.step for operation in ENGINE + CLUSTER] + [name for names in EXCUSED.values() for name in names]
    covered = set()
    found = []
    for step in named:
        if is_route(step):
            names = [route_of(step)]
        else:
            words = command_of(str(coracle), step.split())
            # A subcommand stands for its groups too.
            names = ["-".join(words[: length + 1]) for length in range(len(words))]
        if not names or names[-1] not in known:
            found.append(f"`{step}` does not exist")
        covered.update(names)
    return found + [f"`{name}` is neither run nor excused" for name in sorted(known - covered)]
