"""Stands in for the kubelets and the metrics server of one cluster.

The words in a pod's image say how it behaves:

  ready   is Ready at once. Other pods become Ready at the next tick
  never   never becomes Ready
  slow    ends only at a tick when it is deleted
  clean   exits with 0 when it is deleted
"""

import http.server
import itertools
import json
import os
import re
import ssl
import time

from api import Api, Object, path, timestamp
from view import View, image_of

METRICS = "metrics.k8s.io"


class Kubelet:
    def __init__(self, api: Api) -> None:
        self.api = api
        self.addresses = itertools.count(256)

    def sync(self, view: View, pod: Object, is_tick: bool = False) -> None:
        script = image_of(pod)
        metadata = pod["metadata"]
        node = pod["spec"].get("nodeName")
        if ("Node", node) not in view.objects or node in view.failed_nodes:
            return

        if "deletionTimestamp" in metadata and not has_ended(pod):
            if is_tick or "slow" not in script:
                self.report(pod, exit_code=0 if "clean" in script else 143)
        elif metadata.get("deletionGracePeriodSeconds"):
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            self.api.call("DELETE", path("Pod", metadata["namespace"], metadata["name"]), options)
        elif not has_ended(pod) and not is_running(pod):
            self.report(pod, is_ready="ready" in script)
        elif is_running(pod) and is_tick and "never" not in script and not is_ready(pod):
            self.report(pod, is_ready=True)

    def report(self, pod: Object, is_ready: bool = False, exit_code: int | None = None, restarts: int = 0) -> None:
        """Writes a status. If the pod has changed meanwhile, that fails, and the watch causes another sync."""
        now = timestamp()
        address = pod["status"].get("podIP") or "10.1.{}.{}".format(*divmod(next(self.addresses), 250))
        if exit_code is None:
            phase, state = "Running", {"running": {"startedAt": now}}
        else:
            phase = "Failed" if exit_code else "Succeeded"
            state = {"terminated": {"exitCode": exit_code, "finishedAt": now}}
        restarts += sum(container["restartCount"] for container in pod["status"].get("containerStatuses", []))
        container = {"name": "c", "image": "i", "imageID": "", "ready": is_ready, "restartCount": restarts}
        status = {
            "phase": phase,
            "podIP": address,
            "podIPs": [{"ip": address}],
            "startTime": pod["status"].get("startTime", now),
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [container | {"state": state}],
        }

        metadata = {name: pod["metadata"][name] for name in ("name", "namespace", "resourceVersion")}
        url = path("Pod", metadata["namespace"], metadata["name"]) + "/status"
        self.api.call("PATCH", url, {"metadata": metadata, "status": status}, "strategic-merge")


def metrics_server(api: Api, views: dict[str, View]) -> http.server.HTTPServer:
    """Registers a server that divides each story's load among its ready pods."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            resource = {"name": "pods", "namespaced": True, "kind": "PodMetrics", "verbs": ["list"]}
            body = {"kind": "APIResourceList", "groupVersion": f"{METRICS}/v1beta1", "resources": [resource]}
            if story := re.search("namespaces/(.*)/pods", self.path):
                body = pod_metrics(views[story[1]])
            text = json.dumps(body).encode()
            self.send_response(200 if METRICS in self.path else 404)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

        def log_message(self, *_: object) -> None:
            pass

    class Server(http.server.ThreadingHTTPServer):
        def handle_error(self, *_: object) -> None:
            """Clients are killed."""

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("serving.crt", "serving.key")
    server = Server((os.environ["ADDRESS"], 0), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)

    address, port = server.server_address
    api.create("Service", "metrics", "default", spec={"ports": [{"port": 443, "targetPort": port}]})
    api.create("Endpoints", "metrics", "default", subsets=[{"addresses": [{"ip": address}], "ports": [{"port": port}]}])
    spec = {"group": METRICS, "version": "v1beta1", "groupPriorityMinimum": 1, "versionPriority": 1}
    spec |= {"insecureSkipTLSVerify": True, "service": {"namespace": "default", "name": "metrics"}}
    api.call("DELETE", path("APIService", name=f"v1beta1.{METRICS}"))
    api.create("APIService", f"v1beta1.{METRICS}", spec=spec)
    return server


def pod_metrics(view: View) -> Object:
    pods = [pod for pod in view.all("Pod") if is_running(pod) and is_ready(pod)]
    items = [
        {
            "metadata": {name: pod["metadata"][name] for name in ("name", "namespace", "labels")},
            # An HPA ignores a sample whose window began before the pod was Ready.
            "timestamp": timestamp(time.time() + 60),
            "window": "15s",
            "containers": [{"name": "c", "usage": {"cpu": f"{view.millicores // len(pods)}m", "memory": "50Mi"}}],
        }
        for pod in pods
    ]
    return {"kind": "PodMetricsList", "apiVersion": f"{METRICS}/v1beta1", "metadata": {}, "items": items}


def has_ended(pod: Object) -> bool:
    return pod["status"].get("phase") in ("Succeeded", "Failed")


def is_running(pod: Object) -> bool:
    return pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]


def is_ready(pod: Object) -> bool:
    return any((it["type"], it["status"]) == ("Ready", "True") for it in pod["status"].get("conditions", []))
