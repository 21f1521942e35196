"""A client of one API server on the loopback address, for many threads."""

import http.client
import json
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Object = dict[str, Any]

TESTER = "tester"
WAIT_SECONDS_MAX = 300
KINDS = {
    "v1": "Pod Service Endpoints ConfigMap ResourceQuota PersistentVolumeClaim PersistentVolume Event Node Namespace "
    "ServiceAccount",
    "apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "batch/v1": "Job CronJob",
    "policy/v1": "PodDisruptionBudget",
    "discovery.k8s.io/v1": "EndpointSlice",
    "autoscaling/v2": "HorizontalPodAutoscaler",
    "storage.k8s.io/v1": "StorageClass",
    "resource.k8s.io/v1": "DeviceClass ResourceSlice ResourceClaim ResourceClaimTemplate",
    "scheduling.k8s.io/v1": "PriorityClass",
    "apiregistration.k8s.io/v1": "APIService",
    "admissionregistration.k8s.io/v1": "ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding",
}
VERSIONS = {kind: version for version, kinds in KINDS.items() for kind in kinds.split()}
CLUSTER_SCOPED = {"PersistentVolume", "Node", "Namespace", "StorageClass", "PriorityClass"}
CLUSTER_SCOPED |= {"DeviceClass", "ResourceSlice"}


@dataclass
class Answer:
    """The code is 0 if the server did not respond."""

    code: int
    body: Object


class Api:
    def __init__(self, port: int) -> None:
        self.port = port
        self.local = threading.local()
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE

    def call(self, method: str, url: str, body: Object | None = None, patch: str = "merge") -> Answer:
        media = f"application/{patch}-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TESTER}", "Content-Type": media}
        # The server may have closed a connection that was idle.
        for _ in range(2):
            try:
                self.local.connection = getattr(self.local, "connection", None) or self.connect()
                self.local.connection.request(method, url, None if body is None else json.dumps(body), headers)
                response = self.local.connection.getresponse()
                text = response.read()
                return Answer(response.status, json.loads(text) if text.startswith(b"{") else {})
            except (OSError, http.client.HTTPException):
                self.local.connection = None
        return Answer(0, {})

    def create(self, kind: str, name: str, namespace: str = "", **fields: object) -> None:
        """Creates an object that the stories need."""
        answer = self.call("POST", path(kind, namespace), {"metadata": {"name": name}} | fields)
        assert answer.code == 201, answer

    def watch(self, url: str, is_over: threading.Event) -> Iterator[tuple[str, Object]]:
        """Yields the type and the object of each event, and resumes when the server ends the watch."""
        version = "0"
        while not is_over.is_set():
            try:
                connection = self.connect()
                query = f"?watch=1&resourceVersion={version}"
                connection.request("GET", url + query, headers={"Authorization": f"Bearer {TESTER}"})
                response = connection.getresponse()
                while response.status == 200 and (line := response.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    assert event["type"] != "ERROR", event
                    version = event["object"]["metadata"]["resourceVersion"]
                    yield event["type"], event["object"]
            except (OSError, http.client.HTTPException):
                pass
            is_over.wait(1)

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls)

    def install_refusals(self, resources: list[str], selector: str, labels: str) -> None:
        """Lets the label `refuse: RESOURCE.OPERATION` refuse such writes of all users but the tester.

        A subresource is appended to its resource, as in `podsstatus.UPDATE`.
        `selector` is the binding's field that finds the label, and `labels` the CEL expression that reads it.
        """
        rule = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": resources}
        rule["scope"] = "Namespaced"
        write = "request.resource.resource + request.?subResource.orValue('') + '.' + request.operation"
        is_allowed = f"request.userInfo.username == '{TESTER}' || {labels}[?'refuse'].orValue('') != {write}"
        policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": is_allowed}]}
        policy["validations"][0] |= {"message": "refused", "reason": "Forbidden"}
        self.create("ValidatingAdmissionPolicy", "refuse", spec=policy)

        labeled = {selector: {"matchExpressions": [{"key": "refuse", "operator": "Exists"}]}}
        binding = {"policyName": "refuse", "validationActions": ["Deny"], "matchResources": labeled}
        self.create("ValidatingAdmissionPolicyBinding", "refuse", spec=binding)


def path(kind: str, namespace: str = "", name: str = "") -> str:
    plural = kind.lower().replace("policy", "policie") if kind.endswith("Policy") else kind.lower()
    if kind != "Endpoints":
        plural += "es" if kind.endswith("s") else "s"
    root = "/api" if VERSIONS[kind] == "v1" else "/apis"
    scope = f"/namespaces/{namespace}" if namespace and kind not in CLUSTER_SCOPED else ""
    return f"{root}/{VERSIONS[kind]}{scope}/{plural}/{name}".rstrip("/")


def timestamp(seconds: float | None = None) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def wait_until(what: str, condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < end, f"gave up waiting until {what}"
        time.sleep(0.5)
