"""What one cluster holds for one story, in a form that leaves out times, addresses and random names."""

import re
import time
from collections import Counter
from collections.abc import Iterator

from api import Object

# The alphabet of generated names and of hashes.
RANDOM = re.compile(r"(?<![^\W_])[bcdfghjklmnpqrstvwxz2456789]{5,10}(?![^\W_])")
VARYING = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b10\.\d+\.\d+\.\d+|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
RACE = re.compile(r'cannot be fulfilled|already exists|\b[a-z]+ "[^"]+" not found')
RESYNC_LABEL = "resync"
IGNORED_FIELDS = {"managedFields", "resourceVersion", "generation", "nodePort", RESYNC_LABEL}
# The fields that tell objects with generated names apart.
IDENTITY = re.compile(
    r"\.metadata\.(name|labels|del|own|fin)|\.spec\.nodeName|\.status\.(phase|containerStatuses)|Ready\.status"
)


class View:
    def __init__(self) -> None:
        # It differs between the tellings of a story.
        self.namespace = "default"
        self.objects: dict[tuple[str, str], Object] = {}
        self.events: set[str] = set()
        # Those that do not depend on timing.
        self.certain_events: set[str] = set()
        self.pods_created = 0
        self.changed = time.monotonic()
        # The hash of a template differs between the clusters, and its image does not.
        self.images: dict[str, str] = {}
        self.cache: dict[tuple[str, str], Object] = {}
        # Nodes among which a controller may choose at random.
        self.alike_nodes: re.Pattern[str] | None = None
        self.failed_nodes: set[str] = set()
        # Of all ready pods together.
        self.millicores = 0

    def all(self, kind: str) -> list[Object]:
        return [item for (its_kind, _), item in list(self.objects.items()) if its_kind == kind]

    def has_pods_to_collect(self, node: str) -> bool:
        """Returns whether a deleted node has pods that wait for more than a finalizer."""
        pods = [it for it in self.all("Pod") if it["spec"].get("nodeName") == node]
        return any(it["metadata"].get("deletionGracePeriodSeconds") != 0 for it in pods)

    def observe(self, kind: str, change: str, item: Object) -> None:
        if kind == "Event":
            event = f"{item['involvedObject'].get('kind')} {item.get('type')} {item.get('reason')}"
            if item.get("message", "").startswith("Cancelling"):
                event += " Cancelling"
            self.events.add(event)
            # A scheduler drops Events while the pending pods of many stories flood it.
            if item.get("reportingComponent") != "default-scheduler" and not RACE.search(item.get("message", "")):
                self.certain_events.add(event)
            return

        name = item["metadata"]["name"]
        if kind in ("ReplicaSet", "ControllerRevision"):
            self.images[name.rpartition("-")[2]] = image_of(item.get("data", item)["spec"]["template"])
        for condition in item.get("status", {}).get("conditions") or []:
            if condition["type"] == "PodScheduled":
                # It counts the nodes of other stories too.
                condition.pop("message", None)

        before = self.objects.get((kind, name))
        if change == "DELETED":
            self.objects.pop((kind, name), None)
        else:
            self.objects[kind, name] = item
        self.pods_created += (kind, change) == ("Pod", "ADDED")
        if change != "MODIFIED" or not before or content(before) != content(item):
            self.changed = time.monotonic()

    def state(self) -> dict[tuple[str, str], Object]:
        """Returns the fields of each object by its kind, and its name with its position among those of that name."""
        state = {}
        counts: Counter[tuple[str, str]] = Counter()
        for (kind, name), item in sorted(list(self.objects.items()), key=lambda entry: self.rank(entry[1])):
            key = (kind, self.plain(name))
            counts[key] += 1
            state[kind, f"{key[1]} #{counts[key]}"] = self.fields(item)
        return state

    def rank(self, item: Object) -> list[str]:
        """Orders objects alike in both clusters."""
        fields = [f"{name}={value}" for name, value in sorted(self.fields(item).items())]
        return [field for field in fields if IDENTITY.search(field)] + fields

    def fields(self, item: Object) -> Object:
        metadata = item["metadata"]
        key = (metadata["uid"], metadata["resourceVersion"])
        if key not in self.cache:
            self.cache[key] = {
                name: value == metadata.get("generation") if name.endswith("observedGeneration") else value
                for name, value in self.flatten(item)
            }
        return self.cache[key]

    def flatten(self, value: object, at: str = "") -> Iterator[tuple[str, object]]:
        """Yields each leaf with its path. A list is one leaf of sorted texts, but conditions go by their types."""
        if isinstance(value, list) and at.endswith(".conditions"):
            value = {condition["type"]: condition for condition in value}
        if isinstance(value, dict):
            for name in sorted(value.keys() - IGNORED_FIELDS):
                yield from self.flatten(value[name], f"{at}.{name}")
        elif isinstance(value, list):
            if value:
                yield at, sorted(" ".join(f"{name}={leaf}" for name, leaf in self.flatten(it)) for it in value)
        elif value is not None:
            yield at, self.plain(value) if isinstance(value, str) else value

    def plain(self, text: str) -> str:
        text = text.replace(self.namespace, "STORY")
        if self.alike_nodes:
            text = self.alike_nodes.sub("NODE", text)
        return RANDOM.sub(lambda match: self.images.get(match[0], "*"), VARYING.sub("*", text))


def content(item: Object) -> Object:
    """Returns an object without the metadata that changes with any write."""
    metadata = {name: value for name, value in item["metadata"].items() if name not in IGNORED_FIELDS}
    metadata["labels"] = metadata.get("labels", {}) | {RESYNC_LABEL: None}
    return item | {"metadata": metadata}


def image_of(pod: Object) -> str:
    return pod["spec"]["containers"][0]["image"]
