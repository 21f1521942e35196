"""Judges Coracle by kube-apiserver: both get the same generated writes, and must accept, store and own the same.
If both refuse a write, the status code and the fields of the causes must be the same.
With `--policies`, admission policies mutate and judge the writes, and their denials and warnings must agree too.

Both servers listen on 127.0.0.1, have the Service range 10.96.0.0/16, run no controllers, and are thrown away
afterwards. A seed picks a manifest and a sequence of writes, so `--seed N --requests 1` repeats one sequence.
"""

import argparse
import itertools
import json
import math
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import yaml
from client import Server, send_to_all
from discovery import compare_discovery
from known import read_exemptions
from mutate import Mutator
from policies import POLICIES, install_policies
from schema import Schema
from sequence import Difference, Sequence
from values import Json, Object, clone

HERE = Path(__file__).resolve().parent
FIXTURES = [HERE / "manifests.yaml", HERE.parents[4] / "api/rules/tests/it/data/good.json"]
WAIT_SECONDS_MAX = 180
SHOWN_MAX = 20


def read_manifests(file: Path) -> Iterator[Object]:
    for document in yaml.safe_load_all(file.read_text()):
        yield from clone(document if isinstance(document, list) else [document])


def prepare(servers: list[Server]) -> Schema:
    """Creates what the manifests refer to, and waits until the reference has published the schema of the CRD."""
    for path, manifests in yaml.safe_load((HERE / "setup.yaml").read_text()).items():
        for manifest in manifests:
            for answer in send_to_all(servers, "create", path, [manifest, manifest]):
                assert answer.accepted or answer.code == 409, answer

    end = time.monotonic() + WAIT_SECONDS_MAX
    while ("example.test/v1", "Widget") not in (schema := Schema(servers[0].send("get", "/openapi/v2").body)).resources:
        assert time.monotonic() < end, "the reference does not publish the schema of the CRD"
        time.sleep(1)
    return schema


def manifests_by_kind(schema: Schema) -> dict[str, list[Object]]:
    """Returns the manifests of the kinds that the reference serves, whose values become the schema's samples."""
    by_kind: dict[str, list[Object]] = defaultdict(list)
    for manifest in itertools.chain.from_iterable(map(read_manifests, FIXTURES)):
        if resource := schema.resources.get((manifest["apiVersion"], manifest["kind"])):
            schema.learn(manifest, resource.schema)
            by_kind[manifest["kind"]].append(manifest)
    return by_kind


class Report:
    """Counts the differences, and prints those that are not known as JSON lines, with the requests that led there."""

    def __init__(self, shown_max: int, further_exemptions: list[Object]) -> None:
        self.shown_max = shown_max
        self.exemptions = read_exemptions(further_exemptions)
        self.known: Counter[str] = Counter()
        self.unknown = 0

    def add(self, difference: Difference, sequence: Sequence | None = None, seed: int | None = None) -> None:
        parts = {
            "request": "discovery",
            "difference": f"{difference.aspect} {difference.where}" if difference.where else difference.aspect,
            "upstream": as_text(difference.reference),
            "ours": as_text(difference.ours),
            "change": "",
        }
        requests = sequence.requests if sequence else []
        if sequence:
            subresource = requests[-1].path.partition("?")[0].removeprefix(sequence.collection)
            verb = requests[-1].verb + subresource.removeprefix(f"/{sequence.name}")
            parts |= {"request": f"{sequence.kind} {verb}", "change": requests[-1].change}

        if exemption := next((it for it in self.exemptions if it.matches(parts)), None):
            self.known[exemption.reason] += 1
            return
        self.unknown += 1
        if self.unknown <= self.shown_max:
            print(json.dumps({**parts, "seed": seed, "requests": list(map(asdict, requests))}), flush=True)

    def unmatched(self) -> list[str]:
        return [exemption.reason for exemption in self.exemptions if not self.known[exemption.reason]]


def as_text(value: Json) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def replay_examples(servers: list[Server], schema: Schema, report: Report) -> None:
    examples = [exemption.example for exemption in report.exemptions]
    examples += yaml.safe_load((HERE / "regressions.yaml").read_text())
    for version_and_kind, steps in (item for example in examples for item in example.items()):
        version, kind = version_and_kind.split()
        manifest = {"apiVersion": version, "kind": kind, "metadata": steps[0][1].get("metadata", {})}
        sequence = Sequence(servers, Mutator(schema, random.Random(0)), manifest)
        for difference in sequence.replay(steps):
            report.add(difference, sequence)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("ports", type=int, nargs=2, help="of the reference and of Coracle")
    parser.add_argument("token")
    parser.add_argument("--seed", type=int, default=random.randrange(10**12), help="the first; fresh if absent")
    parser.add_argument("--requests", type=int, required=True, help="start no sequence after this many")
    parser.add_argument("--kinds", help="only these kinds, with commas between them")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no sequence after this time")
    parser.add_argument("--show", type=int, default=SHOWN_MAX, help="print at most this many differences")
    parser.add_argument("--allow-subset", action="store_true", help="a 422 may name only some of the other's fields")
    parser.add_argument("--policies", action="store_true", help="write only kinds that policies.yaml has policies for")
    options = parser.parse_args()

    servers = [Server(port, options.token) for port in options.ports]
    schema = prepare(servers)
    by_kind = manifests_by_kind(schema)
    for server in servers:
        server.connection.close()  # It may have been idle for too long.

    report = Report(options.show, POLICIES["known"] if options.policies else [])
    if options.policies:
        # The servers have different versions, and the policies would change the examples.
        kinds = install_policies(servers)
        unmatched = []
        # No gate lets 1.34 resize what 1.36 can.
        schema.resources["v1", "Pod"].subresources.remove("resize")
    else:
        kinds = sorted(by_kind)
        for difference in compare_discovery(*servers):
            report.add(difference)
        replay_examples(servers, schema, report)
        unmatched = report.unmatched()
    kinds = options.kinds.split(",") if options.kinds else kinds
    weights = [len(by_kind[kind]) for kind in kinds]

    end = time.monotonic() + options.seconds
    sent: Counter[str] = Counter()
    for seed in itertools.count(options.seed):
        dice = random.Random(seed)
        manifest = dice.choice(by_kind[dice.choices(kinds, weights)[0]])
        sequence = Sequence(servers, Mutator(schema, dice), manifest, options.allow_subset)
        for difference in sequence.run():
            report.add(difference, sequence, seed)
        sent.update(key for request in sequence.requests for key in ("requests", request.verb, str(request.code)))
        sent["verdicts"] += sum(request.verdicts for request in sequence.requests)
        if sent["requests"] >= options.requests or time.monotonic() > end:
            break

    summary = {"seeds": [options.seed, seed], "sent": sent, "known": report.known, "unknown": report.unknown}
    print(json.dumps(summary | {"exemptions that match nothing": unmatched}))
    # Servers that reject everything alike, as with a wrong token, must not pass.
    return 1 if report.unknown or unmatched or not sent["201"] else 0


if __name__ == "__main__":
    sys.exit(main())
