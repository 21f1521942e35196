"""A machine with a cluster of Coracle. The peer is stock kubectl, on the same cluster."""

import base64
import json
import shlex
import subprocess
from pathlib import Path
from typing import Any

from .machine import LINE, ROOT, Machine
from .meter import Cost, wait_until

KUBECTL = str(ROOT / "target/debian/usr/bin/kubectl")
CONFIG_MAPS_PER_APPLICATION = 5
Json = dict[str, Any]


def manifest(api_version: str, kind: str, name: str, **fields: object) -> Json:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def application(name: str) -> list[Json]:
    """Returns a Deployment whose pod runs on a simulated node, and its Service."""
    labels = {"app": name}
    pod = {"nodeSelector": {"coracle.local/simulated": "true"}, "containers": [{"name": "app", "image": "app:1"}]}
    template = {"metadata": {"labels": labels}, "spec": pod}
    return [
        manifest("apps/v1", "Deployment", name, spec={"selector": {"matchLabels": labels}, "template": template}),
        manifest("v1", "Service", name, spec={"selector": labels, "ports": [{"port": 80}]}),
    ]


def write(path: str, items: list[Json]) -> None:
    Path(path).write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))


class Cluster(Machine):
    INPUTS = ("objects", "bytes", "written", "lines")

    def start(self) -> None:
        self.environment |= {"KUBE_EDITOR": "true"}
        flags = "--data-dir data --kubeconfig kubeconfig --listen 127.0.0.1:6443 --node-name real --simulated-nodes 3"
        self.serve([self.coracle, "up", *flags.split(), "--simulated-node-capacity", "pods=100000"])
        logs = [Path("server.out"), Path("server.log")]
        wait_until("the cluster", lambda: any("Ready after" in log.read_text() for log in logs))

        self.write_manifests()
        self.execute([self.coracle, "import", "--data-dir", "data", "base.tar", "localhost/base:1"])
        for step in [
            "create namespace shop",
            "create namespace scratch",
            "apply -f single.json",
            "apply -n shop -f shop.json",
            "wait --for=condition=Available deployment --all -A --timeout=10m",
            "wait --for=condition=Ready pod/box --timeout=10m",
            "cp tree box:/bin",
            "set image deployment/web app=app:2",
        ]:
            self.execute([self.coracle, "kubectl", *step.split()])
        wait_until("the metrics", self.has_metrics)

    def has_metrics(self) -> bool:
        try:
            self.execute([self.coracle, "kubectl", "top", "pod", "box"])
        except RuntimeError:
            return False
        return True

    def write_manifests(self) -> None:
        count = self.sizes["objects"]
        maps = [manifest("v1", "ConfigMap", f"map{index}") for index in range(CONFIG_MAPS_PER_APPLICATION * count)]
        write("maps.json", maps)
        write("shop.json", [*maps, *(item for index in range(count) for item in application(f"app{index}"))])

        large = manifest("v1", "ConfigMap", "large", data={"text": "x" * self.sizes["bytes"]})
        Path("large.json").write_text(json.dumps(large))
        Path("large.txt").write_text("x" * self.sizes["bytes"])

        key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem"
        self.execute(f"openssl req -new {key} -subj /CN=a -out request.pem".split())
        request = base64.b64encode(Path("request.pem").read_bytes()).decode()
        spec = {"request": request, "signerName": "example.test/signer", "usages": ["client auth"]}
        role = manifest("rbac.authorization.k8s.io/v1", "Role", "reconciled")
        role["metadata"]["namespace"] = "default"
        write("role.json", [role])
        write("request.json", [manifest("certificates.k8s.io/v1", "CertificateSigningRequest", "new", spec=spec)])

        script = f"yes {LINE} | head -n {self.sizes['lines']}; exec sleep 1000000"
        container = {"name": "box", "image": "localhost/base:1", "command": ["sh", "-c", script]}
        box = {"nodeName": "real", "terminationGracePeriodSeconds": 0, "containers": [container]}
        write("single.json", [large, manifest("v1", "Pod", "box", spec=box), *application("web")])

    def peer_name(self) -> str:
        version = subprocess.run([KUBECTL, "version", "--client", "-o", "json"], capture_output=True, check=True)
        return "kubectl " + json.loads(version.stdout)["clientVersion"]["gitVersion"].removeprefix("v")

    def run(self, step: str, codes: tuple[int, ...] = (0,)) -> Cost:
        words = shlex.split(step)
        if self.is_peer and words[0] == "kubectl":
            return self.execute([KUBECTL, *words[1:]], codes)
        return self.execute([self.coracle, *words], codes)
