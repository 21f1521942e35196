"""Exercises a cluster with the official Python client. Arguments: kubeconfig, namespace, image."""

import sys
import time

from kubernetes import client, config, watch
from kubernetes.client.rest import ApiException
from kubernetes.stream import stream

kubeconfig, namespace, image = sys.argv[1:]
config.load_kube_config(kubeconfig)
core = client.CoreV1Api()
apps = client.AppsV1Api()


def until(what, condition, limit=60):
    end = time.monotonic() + limit
    while time.monotonic() < end:
        found = condition()
        if found:
            return found
        time.sleep(0.2)
    raise SystemExit(f"timed out waiting for {what}")


# Objects.
created = core.create_namespaced_config_map(namespace, {"metadata": {"generateName": "made-"}, "data": {"a": "1"}})
assert created.metadata.name.startswith("made-") and len(created.metadata.name) == 10, created.metadata.name
patched = core.patch_namespaced_config_map(created.metadata.name, namespace, {"data": {"b": "2"}})
assert patched.data == {"a": "1", "b": "2"}, patched.data
created.data = {"c": "3"}
try:
    core.replace_namespaced_config_map(created.metadata.name, namespace, created)
    raise SystemExit("a stale update was accepted")
except ApiException as error:
    assert error.status == 409, error
try:
    core.read_namespaced_config_map("nope", namespace)
    raise SystemExit("read a ConfigMap that does not exist")
except ApiException as error:
    assert error.status == 404 and "NotFound" in error.body, error

# Paginated lists, and a watch from the list's resourceVersion.
for index in range(5):
    core.create_namespaced_config_map(namespace, {"metadata": {"name": f"chunk-{index}", "labels": {"chunk": "yes"}}})
first = core.list_namespaced_config_map(namespace, label_selector="chunk=yes", limit=2)
assert len(first.items) == 2 and first.metadata.remaining_item_count in (3, None), first.metadata
rest = core.list_namespaced_config_map(namespace, label_selector="chunk=yes", limit=10, _continue=first.metadata._continue)
assert len(rest.items) == 3
core.delete_namespaced_config_map("chunk-0", namespace)
kinds = []
for event in watch.Watch().stream(
    core.list_namespaced_config_map, namespace, label_selector="chunk=yes",
    resource_version=rest.metadata.resource_version, timeout_seconds=20,
):
    kinds.append((event["type"], event["object"].metadata.name))
    break
assert kinds == [("DELETED", "chunk-0")], kinds

# Pod logs and exec.
core.create_namespaced_pod(namespace, {
    "metadata": {"name": "box"},
    "spec": {"terminationGracePeriodSeconds": 0, "containers": [
        {"name": "main", "image": image, "command": ["sh", "-c", "echo hello from python; sleep 3600"]}]},
})
until("the pod", lambda: core.read_namespaced_pod("box", namespace).status.phase == "Running")
until("its log", lambda: "hello from python" in core.read_namespaced_pod_log("box", namespace))
output = stream(core.connect_get_namespaced_pod_exec, "box", namespace, command=["echo", "through", "a", "websocket"],
                stdout=True, stderr=True, stdin=False, tty=False)
assert output.strip() == "through a websocket", output

# Output arrives while the command runs, even if it is all written at once.
running = stream(core.connect_get_namespaced_pod_exec, "box", namespace, command=["sh", "-c", "echo out; echo err >&2; sleep 600"],
                 stdout=True, stderr=True, stdin=False, tty=False, _preload_content=False)
lines = running.readline_stdout(timeout=60), running.readline_stderr(timeout=60)
assert lines == ("out", "err"), lines
running.close()

# A rejected exec includes the reason. Client version 36 fails while handling its ApiException, which becomes the context.
try:
    stream(core.connect_get_namespaced_pod_exec, "nope", namespace, command=["ls"], stdout=True)
    raise SystemExit("ran a command in a pod that does not exist")
except Exception as error:
    rejection = error if isinstance(error, ApiException) else error.__context__
    assert isinstance(rejection, ApiException), error
    assert "Handshake status 404" in rejection.reason and '"reason":"NotFound"' in rejection.reason, rejection.reason

# Input written before the connection closes is delivered, and the command completes.
upload = stream(core.connect_get_namespaced_pod_exec, "box", namespace, command=["sh", "-c", "cat > /part; mv /part /whole"],
                stdin=True, stdout=True, stderr=True, tty=False, _preload_content=False)
for _ in range(100):
    upload.write_stdin("x" * 10_000)
upload.close()
until("the file", lambda: stream(core.connect_get_namespaced_pod_exec, "box", namespace, command=["wc", "-c", "/whole"],
                                 stdout=True, stderr=True, stdin=False, tty=False).startswith("1000000 "))

# A Deployment and an access review.
apps.create_namespaced_deployment(namespace, {
    "metadata": {"name": "web"},
    "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}, "template": {
        "metadata": {"labels": {"app": "web"}},
        "spec": {"terminationGracePeriodSeconds": 0,
                 "containers": [{"name": "main", "image": image, "command": ["sleep", "3600"]}]}}},
})
until("the replicas", lambda: apps.read_namespaced_deployment("web", namespace).status.ready_replicas == 2)
review = client.AuthorizationV1Api().create_self_subject_access_review(
    {"spec": {"resourceAttributes": {"verb": "delete", "resource": "nodes"}}})
assert review.status.allowed
core.delete_collection_namespaced_config_map(namespace, label_selector="chunk=yes")
assert not core.list_namespaced_config_map(namespace, label_selector="chunk=yes").items
print("good")
