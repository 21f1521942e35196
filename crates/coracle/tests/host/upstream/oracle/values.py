"""Copies and compares JSON values."""

import json
from collections.abc import Iterator
from typing import Any

Json = Any
Object = dict[str, Json]

ABSENT = "<absent>"


def clone(value: Json) -> Json:
    return json.loads(json.dumps(value, default=str))


def unequal(left: Json, right: Json, path: str = "") -> Iterator[tuple[str, Json, Json]]:
    """Yields the innermost places where two values differ."""
    if left == right:
        return
    if isinstance(left, dict) and isinstance(right, dict):
        for key in sorted(left.keys() | right.keys()):
            yield from unequal(left.get(key, ABSENT), right.get(key, ABSENT), f"{path}.{key}")
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for one, other in zip(left, right, strict=True):
            yield from unequal(one, other, f"{path}[]")
    else:
        yield path, left, right
