"""One node's pod of a story: what can be done to it, and what can be seen of it.

Each container obeys a FIFO in a directory of the node, and writes its starts, hooks, signals and exits to a journal
there. So the truth about a pod is known without its kubelet, and without the API server.
"""

import json
import os
from pathlib import Path

from api import Api, Object, path

FINALIZER = "example.com/hold"
PROBES = ("startup", "liveness", "readiness")
SCRIPT = """say() { echo "$NAME $*" >>/control/journal; }
trap 'say term; [ "$ON_TERM" = ignore ] || exit "$ON_TERM"' TERM
[ -z "$PORT" ] || httpd -p "$PORT" -h /control
exec 3<>"/control/$NAME.fifo"; say start
while :; do read -r line <&3 && eval "$line"; done"""


class Twin:
    """Its ConfigMap has the same name as its pod."""

    def __init__(self, api: Api, story: str, node: str) -> None:
        self.api = api
        self.node = node
        self.name = f"{story}-{node}"
        self.pod = path("Pod", "default", self.name)
        self.config_map = path("ConfigMap", "default", self.name)
        self.dir = Path("control", self.name).resolve()
        self.dir.mkdir(parents=True)
        (self.dir / "journal").touch()

    # Steps through the API

    def create(self, spec: Object) -> None:
        spec = json.loads(json.dumps(spec).replace("@NAME", self.name).replace("@DIR", str(self.dir)))
        for container in spec["initContainers"] + spec["containers"]:
            self.prepare(container["name"])
        self.configure({"key": "one"})
        metadata = {"name": self.name, "finalizers": [FINALIZER]}
        self.api.create("Pod", self.name, "default", metadata=metadata, spec=spec | {"nodeName": self.node})

    def patch(self, body: Object, subresource: str = "") -> None:
        answer = self.api.call("PATCH", self.pod + subresource, body, "strategic-merge")
        assert answer.code == 200, answer

    def debug(self, container: Object) -> None:
        self.prepare(container["name"])
        self.patch({"spec": {"ephemeralContainers": [container]}}, "/ephemeralcontainers")

    def configure(self, data: Object | None) -> None:
        """Replaces or deletes the ConfigMap."""
        if data is None:
            self.api.call("DELETE", self.config_map)
        elif self.api.call("PUT", self.config_map, {"metadata": {"name": self.name}, "data": data}).code == 404:
            self.api.create("ConfigMap", self.name, "default", data=data)

    def delete(self, grace: int | None = None) -> None:
        self.api.call("DELETE", self.pod, {"gracePeriodSeconds": grace})

    def evict(self) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": self.name}}
        self.api.call("POST", self.pod + "/eviction", eviction)

    def remove(self) -> None:
        self.patch({"metadata": {"finalizers": None}})
        self.delete(1)

    # Steps on the node

    def tell(self, container: str, line: str) -> None:
        """Has a container run a line of shell, if it is running."""
        try:
            fifo = os.open(self.dir / f"{container}.fifo", os.O_WRONLY | os.O_NONBLOCK)
        except OSError:
            return
        os.write(fifo, f"{line}\n".encode())
        os.close(fifo)

    def exit(self, containers: list[str], code: int) -> None:
        for name in containers:
            self.tell(name, f"say exit {code}; echo bye {code} >/dev/termination-log; exit {code}")

    def set_probe(self, container: str, probe: str, succeeds: bool) -> None:
        file = self.dir / f"{container}.{probe}"
        if succeeds:
            file.touch()
        else:
            file.unlink(missing_ok=True)

    def fail_liveness(self, container: str) -> None:
        """Fails the probe until the container is stopped."""
        file = "/control/$NAME.liveness"
        self.tell(container, f"rm {file}; trap 'say term; touch {file}; exit 143' TERM")

    def prepare(self, container: str) -> None:
        if not (self.dir / f"{container}.fifo").exists():
            os.mkfifo(self.dir / f"{container}.fifo")
            for probe in PROBES:
                self.set_probe(container, probe, True)

    # Observations

    def journal(self) -> Object:
        seen: Object = {}
        for line in (self.dir / "journal").read_text().splitlines():
            name, _, what = line.partition(" ")
            # That hook races with its container's first line.
            seen.setdefault(f"{name} hook" if what == "postStart" else f"{name} journal", []).append(what)
        return seen


def status_of(pod: Object) -> Object:
    status = pod["status"]
    seen = {"phase": status["phase"], "reason": status.get("reason")}
    for condition in status.get("conditions", []):
        seen[f"condition {condition['type']}"] = f"{condition['status']} {condition.get('reason', '')}".strip()
    for kind in ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"):
        for container in status.get(kind, []):
            name = container["name"]
            seen |= {f"{name} {field}": container.get(field, False) for field in ("restartCount", "ready", "started")}
            seen[f"{name} state"] = state_of(container["state"])
            # Upstream's garbage collection keeps one dead container, at a time of its own.
            if "terminated" not in container["state"]:
                seen[f"{name} lastState"] = state_of(container.get("lastState", {}))
    return seen


def state_of(state: Object) -> str:
    words = list(state)
    for fields in state.values():
        words += [str(fields[name]) for name in ("reason", "exitCode") if name in fields]
        if fields.get("message", "").startswith("bye"):
            words.append(fields["message"].strip())
    return " ".join(words)
