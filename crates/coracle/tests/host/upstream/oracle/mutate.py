"""Changes one field of an object by its schema: to another value, or to an empty, null or absent one."""

import json
import random
from dataclasses import dataclass

from schema import Schema
from values import ABSENT, Json, Object, clone

EDITED_METADATA = ("labels", "annotations", "finalizers", "ownerReferences")
# Admission reads these from a cache, so they would reach into the next sequence by chance.
SHARED_STATE = {"globalDefault"}
TEXTS = [
    *("", "a", "b", "web", "Web", "a_b", "a.b", "a b", " a", "-a", "1a", "80", "*", "é", "a" * 64, "a" * 254, "None"),
    *("/", "/a", "a/b", "../a", "/a/../b", "example.test/a", "*.example.test", "example.test.", "a:latest", "True"),
    *("192.0.2.7", "192.0.2.0/24", "192.0.2.7/24", "2001:db8::1", "2001:db8::/64", "cpu", "memory", "hugepages-2Mi"),
    *("a/b/c", "192.0.2.007", "::ffff:192.0.2.7", "2001:DB8::1"),
]
NUMBERS = [-1, 0, 0, 1, 1, 2, 3, 10, 100, 101, 512, 3600, 8080, 65535, 65536, 100001, 2**31 - 1, 2**31]
SCALARS: dict[str, list[Json]] = {
    "string": TEXTS,
    "integer": NUMBERS,
    "number": [0, 1, -1, 0.5],
    "boolean": [True, False],
    "byte": ["", "YQ==", "YQ", "YWJj\n"],
    "date-time": ["2020-01-02T03:04:05Z", "2020-01-02T03:04:05.678901+02:00", "2021-01-02T03:04:05.000000Z", ""],
    "int-or-string": [-1, 0, 1, 80, 65536, "0%", "25%", "100%", "101%", "1", "http", "Http", ""],
    "Quantity": ["0", "1", 2, 0.5, "100m", "0.1", "1000m", "1.5Gi", "1024Mi", "1e3", "1G", "100u", "-1", "1GB", ""],
}


@dataclass
class Mutator:
    schema: Schema
    dice: random.Random

    def field(self, parent: Object, key: str, depth: int = 0) -> Json:
        samples = self.schema.samples.get((parent.get("name", ""), key))
        if samples and self.dice.random() < (0.85 if depth else 0.5):
            return json.loads(self.dice.choice(list(samples)))
        return self.value(self.schema.member(parent, key), depth)

    def value(self, schema: Object, depth: int) -> Json:
        """Invents a value. Below the top it is mostly harmless, so that a new struct has a chance to be valid."""
        dice = self.dice
        if "enum" in schema and dice.random() < 0.9:
            return dice.choice(schema["enum"])
        if "properties" in schema:
            names = self.fields(schema)
            optional = dice.sample(names, min(len(names), dice.randint(1, 3))) if depth < 5 else []
            return {key: self.field(schema, key, depth + 1) for key in schema.get("required", []) + optional}
        if schema.get("type") == "array":
            return [self.value(self.schema.member(schema), depth + 1) for _ in range(dice.choice([1, 1, 2]))]
        if schema.get("type") == "object":
            return {dice.choice(["cpu", "memory", "example.test/a"]): self.value(self.schema.member(schema), depth + 1)}
        kind = next((schema[key] for key in ("name", "format", "type") if schema.get(key) in SCALARS), "string")
        if depth and kind in ("string", "integer") and dice.random() < 0.8:
            return dice.choice(["a", "b", "web"]) if kind == "string" else dice.randint(1, 3)
        return dice.choice(SCALARS[kind])

    def fields(self, schema: Object) -> list[str]:
        if schema.get("name") == "ObjectMeta":
            return list(EDITED_METADATA)
        fixed = {"apiVersion", "kind", "metadata"} if "x-kubernetes-group-version-kind" in schema else set()
        return sorted(schema["properties"].keys() - fixed - SHARED_STATE)

    def mutate(self, original: Object, root: Object, below: str = "") -> tuple[Object, str]:
        """Returns a copy with one change, if possible at a path that contains `below`, and words for the change."""
        result = clone(original)
        places = [place for place in self.schema.containers(result, root) if place[1]]
        places = [place for place in places if below in place[2]] or places
        weights = [2 + len(self.fields(schema)) if "properties" in schema else 2 for _, schema, _ in places]
        target, schema, path = self.dice.choices(places, weights)[0]
        change = self.change_list(target, schema) if isinstance(target, list) else self.change_map(target, schema)
        return result, path + change

    def change_list(self, items: list[Json], schema: Object) -> str:
        how = self.dice.choice(["add", "add", "repeat", "vary", "remove", "reverse"]) if items else "add"
        member = self.schema.member(schema)
        if how == "add":
            position = self.dice.randint(0, len(items))
            items.insert(position, self.value(member, 0))
            how += f" {json.dumps(items[position])}"
        elif how == "remove":
            items.pop(self.dice.randrange(len(items)))
        elif how == "reverse":
            items.reverse()
        else:
            items.append(clone(self.dice.choice(items)))
            if how == "vary" and isinstance(items[-1], dict):
                how += self.change_map(items[-1], member)
        return f" {how}"

    def change_map(self, target: Object, schema: Object) -> str:
        names = (self.fields(schema) if "properties" in schema else [*sorted(target), *TEXTS]) or TEXTS
        present = [name for name in names if name in target]
        key = self.dice.choice(present if present and self.dice.random() < 0.45 else names)
        chance = self.dice.random()
        if chance < 0.2 and key in target:
            del target[key]
        elif chance > 0.9:
            target[key] = None
        elif chance > 0.78:
            empty = {"array": [], "object": {}, "integer": 0, "boolean": False}
            target[key] = empty.get(self.schema.member(schema, key).get("type", ""), "")
        else:
            target[key] = self.field(schema, key)
        return f".{key} = {json.dumps(target.get(key, ABSENT))}"

    def part(self, value: Json, schema: Object, keys: tuple[str, ...] = ()) -> Json:
        """Returns some of an object's fields, as a second manager would apply them."""
        if isinstance(value, list) and "x-kubernetes-list-map-keys" in schema:
            keys = tuple(schema["x-kubernetes-list-map-keys"])
            return [self.part(item, self.schema.member(schema), keys) for item in value if self.dice.random() < 0.7]
        if isinstance(value, dict) and schema.get("x-kubernetes-map-type") != "atomic":
            kept = [key for key in sorted(value) if key in (*keys, "spec", "template") or self.dice.random() < 0.5]
            return {key: self.part(value[key], self.schema.member(schema, key)) for key in kept}
        return value
