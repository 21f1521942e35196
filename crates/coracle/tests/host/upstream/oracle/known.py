"""Reads known.yaml, the differences from kube-apiserver that Coracle keeps."""

import re
from dataclasses import dataclass, field
from pathlib import Path

import yaml
from values import Object

PARTS = ("request", "difference", "upstream", "ours", "change")


@dataclass
class Exemption:
    reason: str
    request: str
    difference: str
    upstream: str = ".*"
    ours: str = ".*"
    change: str = ".*"
    example: Object = field(default_factory=dict)

    def matches(self, parts: dict[str, str]) -> bool:
        return all(re.fullmatch(getattr(self, name), parts[name], re.DOTALL) for name in PARTS)


def read_exemptions(further: list[Object]) -> list[Exemption]:
    entries = yaml.safe_load(Path(__file__).with_name("known.yaml").read_text())
    return [Exemption(**entry) for entry in entries + further]
