"""A control plane in the working directory, a client of its API, a watching client and an operator's webhook."""

import base64
import http.client
import http.server
import json
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

Object = dict[str, Any]
WAIT_SECONDS_MAX = 180


def wait_for(what: str, problems: Callable[[], list[str]]) -> None:
    """Waits until `problems` finds none."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while found := problems():
        assert time.monotonic() < deadline, f"{what}:\n  " + "\n  ".join(found)
        time.sleep(0.5)


def coracle(arguments: str) -> subprocess.Popen[str]:
    command = ["bin/coracle", *arguments.split(), *([] if "--data-dir" in arguments else ["--data-dir=data"])]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def succeeds(arguments: str) -> str:
    process = coracle(arguments)
    output = process.communicate()[0]
    assert process.returncode == 0, f"{arguments}: {output}"
    return output


class Cluster:
    def __init__(self, address: str) -> None:
        self.address = address
        self.start("")
        self.tls = ssl.create_default_context(cafile="data/pki/ca.crt")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.tls.load_cert_chain("data/pki/admin.crt", "data/pki/admin.key")
        self.connections = threading.local()

    def start(self, flags: str) -> str:
        command = f"bin/coracle init --foreground --data-dir=data --resolv-conf= {flags}"
        with open("coracle.log", "w") as log:
            self.process = subprocess.Popen(command.split(), stdout=log, stderr=log)

        def is_starting() -> list[str]:
            output = Path("coracle.log").read_text()
            assert self.process.poll() is None, output
            return [] if "Ready after" in output else [output]

        wait_for("the start", is_starting)
        succeeds("image load image --name images.test/busybox:1.0")
        return Path("coracle.log").read_text()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.address, 6443, context=self.tls)

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        """Returns the response, which is a Status for an error."""
        state = vars(self.connections)
        if state.get("server") is not self.process:
            state.update(server=self.process, connection=self.connect())
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        state["connection"].request(method, path, body and json.dumps(body), {"Content-Type": kind})
        return json.load(state["connection"].getresponse())

    def get(self, path: str) -> Object | None:
        found = self.call("GET", path)
        return None if found["kind"] == "Status" else found

    def write(self, method: str, path: str, body: Object) -> None:
        """Repeats a write until a new CRD or a deletion allows it."""

        def refusal() -> list[str]:
            response = self.call(method, path, body)
            return [response["message"]] if response.get("status") == "Failure" else []

        wait_for(f"{method} {path}", refusal)

    def delete(self, path: str) -> None:
        """Does the part of an operator's finalizer too."""
        if "example.test" in path:
            self.call("PATCH", path, {"metadata": {"finalizers": None}})
        self.call("DELETE", path, {"propagationPolicy": "Background"})

    def read_all(self) -> dict[str, Object]:
        """Returns every object by its path."""
        groups = self.call("GET", "/apis")["groups"]
        objects = {}
        for root in ["/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)]:
            for resource in self.call("GET", root).get("resources", []):
                if {"create", "list"} <= set(resource["verbs"]) and resource["name"] != "events":
                    for item in self.call("GET", f"{root}/{resource['name']}").get("items", []):
                        item.update(kind=resource["kind"], apiVersion=root.split("/", 2)[2])
                        objects[path_of(item, resource["name"])] = item
        return objects


def path_of(item: Object, plural: str = "") -> str:
    version = item["apiVersion"]
    namespace = item["metadata"].get("namespace")
    plural = plural or (item["kind"].lower() + "s").replace("sss", "sses").replace("cys", "cies")
    root = f"/apis/{version}" if "/" in version else "/api/v1"
    return f"{root}{f'/namespaces/{namespace}' if namespace else ''}/{plural}/{item['metadata']['name']}"


class Watcher:
    """Caches the ConfigMaps as an informer does: it lists again only if the server says so."""

    PATH = "/api/v1/configmaps"

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.cache: dict[str, Object] = {}
        self.contents: dict[tuple[str, str], Any] = {}
        self.faults: list[str] = []
        self.version = ""
        threading.Thread(target=self.run, daemon=True).start()

    def problems(self) -> list[str]:
        assert not self.faults, self.faults
        listed = {self.name(item): item for item in self.cluster.call("GET", self.PATH)["items"]}
        cache = dict(self.cache)
        stale = [name for name in {*listed, *cache} if self.state(listed.get(name)) != self.state(cache.get(name))]
        return [f"the watching client has another {name}" for name in stale]

    @staticmethod
    def name(item: Object) -> str:
        return "{namespace}/{name}".format(**item["metadata"])

    @staticmethod
    def state(item: Object | None) -> list[Any] | None:
        return item and [item["metadata"], item.get("data")]

    def store(self, item: Object) -> None:
        name = self.name(item)
        version = item["metadata"]["resourceVersion"]
        if self.contents.setdefault((name, version), self.state(item)) != self.state(item):
            self.faults.append(f"resourceVersion {version} names two contents of {name}")
        if any(int(version) < int(known) for other, known in self.contents if other == name):
            self.faults.append(f"the resourceVersion of {name} has gone back to {version}")
        self.cache[name] = item

    def run(self) -> None:
        while True:
            try:
                self.watch(self.cluster.connect())
            except (OSError, http.client.HTTPException, KeyError):
                time.sleep(0.2)

    def watch(self, connection: http.client.HTTPSConnection) -> None:
        if not self.version:
            connection.request("GET", self.PATH)
            listed = json.load(connection.getresponse())
            self.cache = {}
            for item in listed["items"]:
                self.store(item)
            self.version = listed["metadata"]["resourceVersion"]

        connection.request("GET", f"{self.PATH}?watch=1&resourceVersion={self.version}")
        for event in map(json.loads, connection.getresponse()):
            if event.get("type", "ERROR") == "ERROR":
                self.version = ""
                return
            self.version = event["object"]["metadata"]["resourceVersion"]
            if event["type"] == "DELETED":
                self.cache.pop(self.name(event["object"]), None)
            else:
                self.store(event["object"])


def serve_webhook(cluster: Cluster) -> Object:
    """Refuses a new App while an object of its `spec.creates` exists without that App as its owner, as KEDA does.
    Returns the webhook's `clientConfig`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            request = review.pop("request")
            app = request["object"]
            found = filter(None, map(cluster.get, app["spec"]["creates"]))
            owners = [[it["name"] for it in item["metadata"].get("ownerReferences", [])] for item in found]
            is_allowed = all(app["metadata"]["name"] in names for names in owners)

            review["response"] = {"uid": request["uid"], "allowed": is_allowed}
            body = json.dumps(review).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    certificate = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.crt -subj /CN=ca"
    leaf = certificate.replace("ca.", "hook.").replace("=ca", "=hook") + " -CA ca.crt -CAkey ca.key"
    extensions = f" -addext subjectAltName=IP:{cluster.address} -addext basicConstraints=CA:FALSE"
    for arguments in [certificate, leaf + extensions]:
        subprocess.run(["openssl", *arguments.split()], check=True, capture_output=True)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("hook.crt", "hook.key")
    server = http.server.ThreadingHTTPServer((cluster.address, 0), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    bundle = base64.b64encode(Path("ca.crt").read_bytes()).decode()
    return {"url": f"https://{cluster.address}:{server.server_port}/", "caBundle": bundle}
