"""The types of the reference's resources."""

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from values import Json, Object


@dataclass
class Resource:
    path: str
    schema: Object
    subresources: list[str]


class Schema:
    """The reference's OpenAPI v2 document, and the values that the manifests have for each of its fields."""

    def __init__(self, document: Object) -> None:
        self.definitions: Object = document["definitions"]
        for name, definition in self.definitions.items():
            definition["name"] = name.rpartition(".")[2]
        self.resources: dict[tuple[str, str], Resource] = {}
        for path, methods in document["paths"].items():
            if "post" in methods and f"{path}/{{name}}" in document["paths"]:
                kind = methods["post"]["x-kubernetes-group-version-kind"]
                known = ("status", "scale", "resize", "ephemeralcontainers")
                subresources = [name for name in known if f"{path}/{{name}}/{name}" in document["paths"]]
                resource = Resource(path, self.resolve(methods["post"]["responses"]["200"]["schema"]), subresources)
                self.resources[f"{kind['group']}/{kind['version']}".lstrip("/"), kind["kind"]] = resource
        self.samples: dict[tuple[str, str], dict[str, None]] = defaultdict(dict)

    def resolve(self, schema: Object) -> Object:
        resolved: Object = self.definitions[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
        return resolved

    def member(self, schema: Object, key: str = "") -> Object:
        """Returns the schema of a field, of a map's values or of a list's items."""
        found = schema.get("properties", {}).get(key) or schema.get("items") or schema.get("additionalProperties")
        return self.resolve(found) if isinstance(found, dict) else {}

    def containers(self, value: Json, schema: Object, path: str = "") -> Iterator[tuple[Json, Object, str]]:
        if isinstance(value, dict):
            yield value, schema, path
            for key in sorted(value.keys() - {"managedFields"}):
                yield from self.containers(value[key], self.member(schema, key), f"{path}.{key}")
        elif isinstance(value, list):
            yield value, schema, path
            for item in value:
                yield from self.containers(item, self.member(schema), f"{path}[]")

    def learn(self, manifest: Object, root: Object) -> None:
        for value, schema, _ in self.containers(manifest, root):
            for key in value if isinstance(value, dict) and "properties" in schema else ():
                text = json.dumps(value[key])
                if len(text) < 1500:
                    self.samples[schema.get("name", ""), key][text] = None
