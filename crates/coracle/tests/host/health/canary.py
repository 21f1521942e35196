"""Uses a cluster as a user does."""

import base64
import http.client
import itertools

from cluster import Cluster, Failure, Object, exchange, within

IMAGE = "busybox:1"
PORT = 8080


def workload(name: str, script: str, claim: str | None = None) -> Object:
    """Returns a ReplicaSet, which stays as a user's workload does if its pod is rejected."""
    volume = {"persistentVolumeClaim": {"claimName": claim}} if claim else {"emptyDir": {}}
    container = {
        "name": "web",
        "image": IMAGE,
        "command": ["sh", "-c", f"{script}; exec httpd -f -p {PORT} -h /www"],
        "volumeMounts": [{"name": "www", "mountPath": "/www"}],
    }
    pod = {"containers": [container], "volumes": [{"name": "www", **volume}]}
    labels = {"app": name}
    return {"spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}}


class Canary:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.numbers = itertools.count()

    def try_application(self, seconds_max: float) -> None:
        """A new pod with a PVC fetches a word from another by its Service's name, and serves it through the Ingress."""
        word = f"canary-{next(self.numbers)}"
        back, front = f"{word}-back", f"{word}-front"
        # If this fails, the image may still be there.
        self.cluster.run("load", "-i", "busybox")

        create = self.cluster.create
        for name in (back, front):
            create("services", name, {"spec": {"selector": {"app": name}, "ports": [{"port": PORT}]}})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        create("persistentvolumeclaims", front, {"spec": claim})
        create("replicasets", back, workload(back, f"echo {word} >/www/index.html"))
        fetch = f"timeout 3 wget -qO /www/index.html http://{back}.default.svc.cluster.local.:{PORT}"
        create("replicasets", front, workload(front, f"until {fetch}; do sleep 1; done", front))
        path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": front, "port": {"number": PORT}}}}
        create("ingresses", front, {"spec": {"rules": [{"host": f"{word}.test", "http": {"paths": [path]}}]}})

        def visit() -> None:
            ingress = self.cluster.call("GET", f"/apis/networking.k8s.io/v1/namespaces/default/ingresses/{front}")
            if not (addresses := ingress["status"]["loadBalancer"].get("ingress")):
                raise Failure("the Ingress has no address")

            connection = http.client.HTTPConnection(addresses[0]["ip"], timeout=5)
            if (text := exchange(connection, "GET", "/", None, f"{word}.test")).strip() != word:
                raise Failure(f"the Ingress serves {text!r}")

        within(seconds_max, visit)

    def try_restart(self) -> None:
        """A Secret that was acknowledged is there after a crash."""
        data = {"word": base64.b64encode(b"kept").decode()}
        self.cluster.create("secrets", "canary", {"data": data})
        self.cluster.restart()
        if self.cluster.call("GET", "/api/v1/namespaces/default/secrets/canary").get("data") != data:
            raise Failure("the Secret has changed")
