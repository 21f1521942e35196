"""Runs a table against Coracle and dockerd, and fails on each difference that differences.toml does not list.

usage: compare.py TABLE DIRECTORY    An engine whose results are in DIRECTORY already is not run again.
"""

import difflib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import builds
import tomllib

HERE = Path(__file__).resolve().parent
IS_GATE = os.environ.get("CORACLE_TEST_MODES") == "all"
ENGINES = ["dockerd", "coracle"]
# What differs between any two runs, or between two engines on one host.
VARIABLES = [
    (r"/[^ \"]*/(dockerd/data|coracle/data/engine)/", "DATA/"),
    (r"\b[0-9a-f]{64}\b", "ID"),
    (r"\b[0-9a-f]{12}\b", "SHORT-ID"),
    (r"2\d{3}-\d\d-\d\dT[\d:.]+Z", "TIME"),
    (r"\b172\.(1[6-9]|2\d|3[01])\.\d+\.\d+(/\d+)?", "ADDRESS"),
    (r"\b02:42:ac(:[0-9a-f]{2}){3}", "MAC"),
    (r"(\.(Pid|Created) = )\d+", r"\1NUMBER"),
    (r'^(\.Name = )"/[a-z]+_[a-z0-9]+"', r"\1GENERATED"),
    (r'^(\.Status = "Up) .*', r"\1"),
]
# Docker or Compose makes these lists from maps, in any order.
UNORDERED = re.compile(r"\.(Mounts|Ports(\..*)?|Env|Binds|Links|RepoTags|IPAM\.Config)$|depends_on")


class Exemption(NamedTuple):
    """Patterns for a row and for one line that may differ in it."""

    seen_in: str
    row: str
    line: str


def record(table: Path, directory: Path) -> None:
    isolated = [HERE.parents[5] / "scripts/private-host", "unshare", "--pid", "--ipc", "--mount-proc", "--kill-child"]
    missing = [engine for engine in ENGINES if not (directory / engine).exists()]
    runs = [subprocess.Popen([*isolated, "bash", HERE / "record.sh", it, table, directory / it]) for it in missing]
    if any([run.wait() for run in runs]):
        sys.exit("an engine could not be started or removed")


def mask(line: str) -> str:
    for pattern, replacement in VARIABLES:
        line = re.sub(pattern, replacement, line)
    return line


def flatten(value: object, path: str = "") -> Iterator[str]:
    """Gives a line for each field. As for Docker's client, an empty field is the same as none."""
    if isinstance(value, dict) and path == ".Containers":
        yield from flatten(sorted(value.values(), key=lambda endpoint: endpoint["Name"]), f"{path}.ID")
    elif isinstance(value, dict):
        for key, field in sorted(value.items()):
            is_set = path.endswith(("Config.Volumes", "Ports", ".Labels", ".Tmpfs"))
            yield from flatten(field or is_set, f"{path}.{key}")
    elif isinstance(value, list) and UNORDERED.search(path):
        labels = [item.get("Destination", "") if isinstance(item, dict) else "" for item in value]
        yield from sorted(line for it, label in zip(value, labels, strict=True) for line in flatten(it, path + label))
    elif isinstance(value, list):
        for item in value:
            yield from flatten(item, path)
    elif isinstance(value, str) and path.endswith("depends_on"):
        yield from (f"{path} = {item}" for item in sorted(value.split(",")))
    elif value:
        yield mask(f"{path} = {json.dumps(value)}")


def lines(file: Path) -> Iterator[str]:
    text = file.read_text(errors="replace")
    while text := text.lstrip("\n"):
        if re.match(r'\[?\s*\{\s*"', text):
            value, end = json.JSONDecoder().raw_decode(text)
            text = text[end:]
            yield from flatten(value)
        else:
            line, _, text = text.partition("\n")
            yield mask(line)


def matches(pattern: str, text: str) -> bool:
    return bool(re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text))


def exemptions_of(intended: list[dict]) -> Iterator[Exemption]:
    for allowed in (allowed for difference in intended for allowed in difference["allows"]):
        if not (HERE / f"{allowed['seen_in']}.txt").exists():
            sys.exit(f"differences.toml names the unknown table {allowed['seen_in']}")
        if Path(allowed.get("if_exists", "/")).exists():
            for row in allowed["rows"]:
                yield from (Exemption(allowed["seen_in"], row, line) for line in allowed["lines"])


def check_manual(intended: list[dict]) -> None:
    page = HERE.parents[5] / "docs/guides/docker-api.md"
    items = "".join(f"- {difference['text']}".replace("\n", "\n  ") + "\n" for difference in intended)
    before, marker, rest = page.read_text().partition("<!-- generated from differences.toml -->\n\n")
    expected = before + marker + items + rest[rest.index("\n\n") + 1 :]
    if os.environ.get("UPDATE_EXPECT"):
        page.write_text(expected)
    if page.read_text() != expected:
        sys.exit(f"{page} has another list of differences: run this test with UPDATE_EXPECT=1")


def main(name: str, directory: Path) -> None:
    table = HERE / f"{name}.txt"
    if name == "builds":
        directory.mkdir(exist_ok=True)
        table = directory / table.name
        first = int(os.environ.get("CORACLE_TEST_SEED", "0"))
        count = 2 if IS_GATE else 1
        table.write_text(builds.table(os.environ.get("CORACLE_SEEDS", f"{first}..{first + count}")))
    intended = tomllib.loads((HERE / "differences.toml").read_text())["difference"]
    exemptions = list(exemptions_of(intended))
    unseen = {exemption for exemption in exemptions if IS_GATE and exemption.seen_in == name}
    check_manual(intended)
    record(table, directory)

    report = []
    for number, row in enumerate(table.read_text().splitlines(), 1):
        if not row or row.startswith("#"):
            continue
        files = [directory / engine / "out" / str(number) for engine in ENGINES]
        changes = list(difflib.unified_diff(*(list(lines(file)) for file in files), n=0))[2:]
        unexplained = []
        for line in (line for line in changes if not line.startswith("@@")):
            reasons = {it for it in exemptions if matches(it.row, row) and matches(it.line, line)}
            unseen -= reasons
            unexplained += [] if reasons else [f"  {line}"]
        if unexplained:
            errors = [file.with_suffix(".errors").read_text()[:300] for file in files]
            report += [f"{table.name}:{number}: {row}", *unexplained, f"  stderr of each: {errors}"]

    report += [f"no longer a difference: {it.line} in the row {it.row}" for it in sorted(unseen)]
    if report:
        sys.exit("\n".join([*report, "Lines with - are dockerd's, and lines with + Coracle's."]))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]).resolve())
