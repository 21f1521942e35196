"""Compares what two servers say that they serve."""

from collections.abc import Iterator

from client import Server
from sequence import Difference
from values import Object, unequal


def served(server: Server) -> Object:
    """Returns the versions of each group in their order, and the resources of each version."""
    groups = server.send("get", "/apis").body["groups"]
    found: Object = {group["name"]: [version["version"] for version in group["versions"]] for group in groups}
    paths = ["/api/v1", *(f"/apis/{name}/{version}" for name, versions in found.items() for version in versions)]
    for path in paths:
        for resource in server.send("get", path).body.get("resources", []):
            resource.pop("storageVersionHash", None)  # Each server chooses what it stores.
            found[f"{path}/{resource['name']}"] = resource | {"verbs": sorted(resource["verbs"])}
    return found


def compare_discovery(reference: Server, ours: Server) -> Iterator[Difference]:
    return (Difference("discovery", *place) for place in unequal(served(reference), served(ours)))
