"""Makes the patch between two objects."""

from schema import Schema
from values import ABSENT, Json, Object


def patch(types: Schema, old: Json, new: Json, schema: Object) -> Json:
    """Returns a strategic merge patch as kubectl makes it, or with an empty schema a JSON merge patch."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    result: Object = {key: None for key in old if key not in new}
    for key in (key for key in new if old.get(key, ABSENT) != new[key]):
        before, after, field = old.get(key), new[key], schema.get("properties", {}).get(key, {})
        strategy = field.get("x-kubernetes-patch-strategy", "")
        if "merge" in strategy and isinstance(before, list) and isinstance(after, list):
            result |= list_patch(types, key, before, after, field)
        else:
            result[key] = patch(types, before, after, types.member(schema, key))
            if "retainKeys" in strategy and isinstance(before, dict) and isinstance(after, dict) and after:
                result[key]["$retainKeys"] = sorted(after)
    return result


def list_patch(types: Schema, name: str, old: list[Json], new: list[Json], field: Object) -> Object:
    key = field.get("x-kubernetes-patch-merge-key")
    if key is None:
        parts = {
            name: [item for item in new if item not in old],
            f"$deleteFromPrimitiveList/{name}": [item for item in old if item not in new],
            f"$setElementOrder/{name}": new,
        }
    elif all(isinstance(item, dict) and isinstance(item.get(key), (str, int)) for item in old + new):
        before, kept = {item[key]: item for item in old}, [item[key] for item in new]
        changed = [item for item in new if item not in old]
        items = [patch(types, before.get(i[key]), i, types.member(field)) | {key: i[key]} for i in changed]
        items += [{key: gone, "$patch": "delete"} for gone in before if gone not in kept]
        parts = {name: items, f"$setElementOrder/{name}": [{key: value} for value in kept]}
    else:
        parts = {name: new}
    return {part: items for part, items in parts.items() if items}
