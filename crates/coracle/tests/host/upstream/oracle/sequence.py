"""Sends the same writes of one object to two servers, and finds where the results differ."""

import json
import re
import secrets
from collections.abc import Iterator
from dataclasses import dataclass

from client import Answer, Server, send_to_all
from mutate import EDITED_METADATA, Mutator
from patches import patch
from values import ABSENT, Json, Object, clone, unequal

STEPS = 12
# After a difference of these aspects, both servers still hold the same object.
REFUSAL_ASPECTS = ("code", "we omit", "we name", "verdicts")
# Stored objects of these kinds would make a server call out, or change its later answers.
# Coracle's API server also writes the status of a policy by itself.
DRY_RUN_ONLY = re.compile("Webhook|APIService|CustomResourceDef|ServiceCIDR|FlowSchema|PriorityLevel|AdmissionPolicy$")
# Values that each server chooses for itself.
CHOSEN = re.compile(r"^\.metadata\.uid$|\.clusterIPs?(\[\])?$|odePort$")
CHOSEN_VALUE = re.compile(r"\b([0-9a-f-]{36}|10\.96\.\d+\.\d+|3\d{4}|kube-api-access-\w{5})\b")
# The manifests and the generated values have earlier times.
SERVER_TIME = re.compile(r"20(2[6-9]|[3-9]\d)-\d\d-\d\dT[\d:.]+Z")


@dataclass
class Request:
    verb: str
    path: str
    body: Object
    change: str
    code: int = 0
    verdicts: int = 0


@dataclass
class Difference:
    aspect: str
    where: str
    reference: Json
    ours: Json


def comparable(stored: Object) -> tuple[Object, Object]:
    """Returns an object without its version and the server's times, and apart from it the fields of each manager."""
    result = json.loads(SERVER_TIME.sub("now", json.dumps(stored)))
    # Upstream raises it for some writes that change nothing, even by chance when the managers' times reorder them.
    result["metadata"].pop("resourceVersion", None)
    identity = ("manager", "operation", "apiVersion", "subresource")
    entries = result["metadata"].pop("managedFields", [])
    managers = {" ".join(entry.get(key, "") for key in identity): entry.get("fieldsV1") for entry in entries}
    return result, dict.fromkeys(leaves(managers), "owned")


def leaves(tree: Object) -> Iterator[str]:
    for key, below in tree.items():
        yield from (f"{key}.{path}" for path in leaves(below)) if below else [key]


class Sequence:
    """The life of one object on both servers."""

    def __init__(self, servers: list[Server], mutator: Mutator, manifest: Object, allows_subset: bool = False) -> None:
        self.allows_subset = allows_subset
        self.servers = servers
        self.mutator = mutator
        self.dice = mutator.dice
        self.kind: str = manifest["kind"]
        self.resource = mutator.schema.resources[manifest["apiVersion"], self.kind]
        self.is_dry = bool(DRY_RUN_ONLY.search(self.kind))
        keeps_name = self.is_dry or self.kind == "IPAddress"
        self.name = manifest["metadata"].get("name", "a") if keeps_name else f"n{secrets.token_hex(4)}"
        self.manifest = self.as_manifest(manifest)
        namespace = "kube-public" if self.kind in ("LimitRange", "ResourceQuota") else "default"
        self.collection = self.resource.path.format(namespace=namespace)
        self.path = f"{self.collection}/{self.name}"
        self.stored: list[Object] = []
        self.applied: dict[str, Object] = {}
        self.our_choices: dict[str, str] = {}
        self.requests: list[Request] = []

    def as_manifest(self, source: Object) -> Object:
        metadata = {key: value for key, value in source.get("metadata", {}).items() if key in EDITED_METADATA}
        return source | {"metadata": metadata | {"name": self.name}}

    def first_request(self) -> Request:
        body, change = self.manifest, "none"
        if self.is_dry or self.dice.random() < 0.8:
            body, change = self.mutator.mutate(body, self.resource.schema)
        if self.is_dry:
            return Request("create", f"{self.collection}?dryRun=All", body, change)
        if self.dice.random() < 0.5:
            return Request("create", f"{self.collection}?fieldManager=a", body, change)
        return Request("apply", f"{self.path}?fieldManager=a", body, change)

    def next_request(self) -> Request:
        dice = self.dice
        mutator = self.mutator
        schema = self.resource.schema
        # The servers' clocks may be a second apart, so neither gets its own times back.
        current = json.loads(SERVER_TIME.sub("2019-01-02T03:04:05Z", json.dumps(self.stored[0])))

        verb = dice.choice(["update", "merge", "strategic" if self.is_built_in() else "merge", "apply", "apply"])
        manager = dice.choice("aabc")
        part = dice.choice(self.resource.subresources) if self.resource.subresources and dice.random() < 0.25 else ""
        path = f"{self.path}/{part}".rstrip("/") + f"?fieldManager={manager}"
        force = "&force=true" if verb == "apply" and dice.random() < 0.5 else ""
        if part == "scale":
            scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": dice.randint(-1, 3)}}
            return Request(verb, path + force, self.as_manifest(scale), "scale")

        below = {"status": ".status", "resize": ".resources", "ephemeralcontainers": ".ephemeralC"}.get(part, "")
        base = current
        if verb == "apply":
            base = self.applied.get(path, self.manifest)
            if dice.random() < (0.2 if manager == "a" or path in self.applied else 0.8):
                base = self.as_manifest(mutator.part(current, schema, ("apiVersion", "kind")))
        elif verb == "update" and dice.random() < 0.2:
            base = self.manifest | {"metadata": self.manifest["metadata"] | {"resourceVersion": ""}}
        if part == "status":
            base = {"status": {}} | base
        elif part == "ephemeralcontainers":
            base = base | {"spec": {"ephemeralContainers": [{"name": "e", "image": "a"}]} | (base.get("spec") or {})}

        body, change = mutator.mutate(base, schema, below) if dice.random() < 0.9 else (base, "none")
        if verb in ("merge", "strategic"):
            body = patch(mutator.schema, current, body, schema if verb == "strategic" else {})
        return Request(verb, path + force, body, change)

    def is_built_in(self) -> bool:
        spec = self.resource.schema.get("properties", {}).get("spec")
        return spec is None or "$ref" in spec

    def translate(self, value: Object) -> Object:
        """Replaces the UIDs, addresses, ports and names that the reference chose with ours."""
        text = CHOSEN_VALUE.sub(lambda word: self.our_choices.get(word[0], word[0]), json.dumps(value))
        return dict(json.loads(text))

    def exchange(self, request: Request) -> list[Answer]:
        bodies = [clone(request.body), self.translate(request.body)]
        for body, stored in zip(bodies, self.stored if request.verb == "update" else [], strict=False):
            for key in {"resourceVersion", "managedFields", "creationTimestamp"} & body["metadata"].keys():
                body["metadata"][key] = stored["metadata"].get(key)
        return send_to_all(self.servers, request.verb, request.path, bodies)

    def compare_objects(self, request: Request, reference: Object, ours: Object) -> Iterator[Difference]:
        for path, left, right in unequal(reference, ours):
            is_chosen = CHOSEN.search(path) or str(left).startswith("kube-api-access-")
            if is_chosen and ABSENT not in (left, right) and str(left) not in json.dumps([request.body, self.stored]):
                self.our_choices[str(left)] = str(right)

        pairs = zip(("object", "owners"), comparable(self.translate(reference)), comparable(ours), strict=True)
        for aspect, left, right in pairs:
            if right and not left:
                yield Difference("untracked", "", left, right)
                continue
            yield from (Difference(aspect, *place) for place in unequal(left, right))

    def compare_refusals(self, reference: Answer, ours: Answer) -> Iterator[tuple[str, str]]:
        """Yields the aspect and the place of each difference in the status code or in the fields."""
        expected = set(self.translate({"": reference.fields()})[""])
        named = set(ours.fields())
        is_subset = reference.code == 422 and expected & named and (expected < named or named < expected)
        if reference.code != ours.code:
            yield "code", f"{reference.code}/{ours.code}"
        elif not (self.allows_subset and is_subset):
            yield from (("we omit", field) for field in sorted(expected - named))
            yield from (("we name", field) for field in sorted(named - expected))

    def step(self, request: Request) -> list[Difference]:
        reference, ours = answers = self.exchange(request)
        request.code = reference.code
        self.requests.append(request)

        codes = f"{reference.code}/{ours.code}"
        messages = [None if answer.accepted else answer.body.get("message") for answer in answers]
        if reference.accepted != ours.accepted:
            return [Difference("we accept" if ours.accepted else "we reject", codes, *messages)]
        verdicts = [answer.verdicts() for answer in answers]
        request.verdicts = len(verdicts[0])
        differences = [Difference("verdicts", "", *verdicts)] if verdicts[0] != verdicts[1] else []
        if not reference.accepted:
            return [Difference(*place, *messages) for place in self.compare_refusals(reference, ours)] or differences

        if "/scale?" in request.path:
            answers = send_to_all(self.servers, "get", self.path)
        differences += self.compare_objects(request, answers[0].body, answers[1].body)
        if self.is_dry:
            self.manifest = request.body
        else:
            self.stored = [answer.body for answer in answers]
        if request.verb == "apply":
            self.applied[request.path.removesuffix("&force=true")] = request.body
        return differences

    def run(self) -> Iterator[Difference]:
        """Ends early once the servers hold different objects, since all that follows would differ too."""
        for _ in range(STEPS):
            differences = self.step(self.next_request() if self.stored else self.first_request())
            yield from differences
            if any(difference.aspect not in REFUSAL_ASPECTS for difference in differences):
                break
        self.delete()

    def replay(self, steps: list[list[Json]]) -> Iterator[Difference]:
        """Sends the steps of an example in known.yaml."""
        for words, body, *change in steps:
            action, manager = words.split()
            verb, _, part = action.partition("/")
            path = self.collection if verb == "create" else f"{self.path}/{part}".rstrip("/")
            path += f"?fieldManager={manager}" + ("&dryRun=All" if self.is_dry else "")
            sent = body if verb in ("merge", "strategic") else self.as_manifest(self.manifest | body)
            yield from self.step(Request(verb, path, sent, "".join(change)))
        self.delete()

    def delete(self) -> None:
        for server in [] if self.is_dry else self.servers:
            if server.send("delete", f"{self.path}?gracePeriodSeconds=0").body.get("metadata", {}).get("finalizers"):
                server.send("merge", self.path, {"metadata": {"finalizers": None}})
