"""Runs upstream's control plane or Coracle's, and keeps a view of each story in it."""

import itertools
import json
import os
import queue
import tempfile
import threading
import time
from collections import defaultdict
from pathlib import Path

from api import Api, Object, path, timestamp, wait_until
from judge import Process, in_background
from scripted import Kubelet, metrics_server
from view import View

WATCHED = """Pod Service Endpoints EndpointSlice ConfigMap ResourceQuota PersistentVolumeClaim PersistentVolume Event
    Node Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision Job CronJob PodDisruptionBudget
    HorizontalPodAutoscaler ResourceClaim""".split()
PRIORITIES = 60
PATIENT_PRIORITIES = 32
KUBELET_THREADS = 4
SERVER_FLAGS = """--token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/16 --enable-aggregator-routing=true
    --tls-cert-file=serving.crt --tls-private-key-file=serving.key --client-ca-file=serving.crt
    --service-account-issuer=https://stories --service-account-key-file=serving.key
    --service-account-signing-key-file=serving.key --enable-priority-and-fairness=false
    --default-not-ready-toleration-seconds=36000 --default-unreachable-toleration-seconds=36000""".split()
# Nodes send no heartbeats. Those of one story must not change the evictions of another, or the TTL on its nodes.
MANAGER_FLAGS = """--node-monitor-grace-period=10h --node-eviction-rate=1000 --secondary-node-eviction-rate=1000
    --large-cluster-size-threshold=0 --horizontal-pod-autoscaler-sync-period=2s
    --horizontal-pod-autoscaler-downscale-stabilization=1s --controllers=*,-ttl-controller""".split()
# Upstream polls for these, where Coracle follows its watches.
POLLING_FLAGS = ["--node-monitor-period=1s", "--pvclaimbinder-sync-period=2s"]
# With these gates, 1.34 has what the stories of a gated plane use of 1.37.
GATES = """DRAConsumableCapacity DRADeviceBindingConditions DRADeviceTaints ClearingNominatedNodeNameAfterBinding
    PodTopologyLabelsAdmission""".split()


class ControlPlane:
    """A gated plane is upstream with `GATES`, or Coracle as 1.37. The others are 1.34 with its defaults."""

    def __init__(self, is_upstream: bool, is_gated: bool) -> None:
        self.is_upstream = is_upstream
        self.is_gated = is_gated
        self.name = ("upstream" if is_upstream else "ours") + "-gated" * is_gated
        self.api = Api(6443 + is_upstream + 2 * is_gated)
        self.kubelet = Kubelet(self.api)
        self.views: dict[str, View] = defaultdict(View)
        self.unsynced: queue.Queue[tuple[View, str]] = queue.Queue()
        self.is_over = threading.Event()
        # The controllers have worked, and the views are current, up to this time.
        self.awake = 0.0
        self.data = tempfile.TemporaryDirectory(dir="/run")
        self.controllers: list[Process] = []

        flags = [*SERVER_FLAGS, f"--secure-port={self.api.port}"]
        if is_upstream:
            clients, peers = (f"http://127.0.0.1:{port + 2 * is_gated}" for port in (2379, 2380))
            urls = [f"--{it}-client-urls={clients}" for it in ("listen", "advertise")] + [f"--listen-peer-urls={peers}"]
            etcd = Process(f"{self.name}-etcd", "etcd", f"--data-dir={self.data.name}", "--unsafe-no-fsync", *urls)
            flags.append(f"--runtime-config=resource.k8s.io/v1alpha3={str(is_gated).lower()}")
            self.servers = [self.run("apiserver", *flags, f"--etcd-servers={clients}"), etcd]
        else:
            self.servers = [self.run("apiserver", *flags, f"--data-dir={self.data.name}")]

    def run(self, component: str, *flags: str) -> Process:
        program = [f"kube-{component}"] if self.is_upstream else [os.environ["CORACLE"], component]
        if self.is_upstream and self.is_gated:
            program += [f"--feature-gates={gate}=true" for gate in GATES]
        if not self.is_upstream:
            # Without the flag, a component assumes a version while a busy API server has not told it the cluster's.
            program.append(f"--emulated-version={'1.37' if self.is_gated else '1.34'}")
        return Process(f"{self.name}-{component}", *program, *flags)

    def start_controllers(self) -> None:
        wait_until(f"{self.name} is ready", lambda: self.api.call("GET", "/readyz").code == 200)
        wait_until("`default` exists", lambda: self.api.call("GET", path("Namespace", name="default")).code == 200)
        self.api.install_refusals(["*", "pods/binding"], "namespaceSelector", "namespaceObject.metadata.labels")
        for level in range(PRIORITIES):
            self.api.create("PriorityClass", f"level-{level}", value=level)
        for level in range(PATIENT_PRIORITIES):
            self.api.create("PriorityClass", f"patient-{level}", value=level, preemptionPolicy="Never")
        # Nothing is evicted while all nodes have failed.
        self.api.create("Node", "healthy", status={"conditions": [ready_condition("True")]})
        self.metrics = metrics_server(self.api, self.views)
        in_background(self.metrics.serve_forever)

        client = ["--leader-elect=false", "--secure-port=0"]
        manager = [*client, *MANAGER_FLAGS, f"--kubeconfig={self.write_kubeconfig()}"]
        if self.is_upstream:
            manager += [*POLLING_FLAGS, "--kube-api-qps=1000", "--kube-api-burst=1000", "--flex-volume-plugin-dir=flex"]
        scheduler = [*client, f"--config={self.write_scheduler_configuration()}"]
        self.controllers = [self.run("controller-manager", *manager), self.run("scheduler", *scheduler)]

        for kind in WATCHED:
            in_background(self.watch, kind)
        for _ in range(KUBELET_THREADS):
            in_background(self.sync_pods)
        in_background(self.feel_pulse)

    def stop(self) -> None:
        self.is_over.set()
        for process in self.controllers + self.servers:
            process.kill()
        self.metrics.shutdown()
        self.data.cleanup()

    def wait_for_controllers(self) -> None:
        since = time.monotonic()
        wait_until(f"the controllers of {self.name} work", lambda: self.awake > since)

        # The garbage collector starts later than the other controllers, because it needs discovery.
        owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "gone", "uid": "gone"}
        self.api.create("ConfigMap", "orphan", "default", metadata={"name": "orphan", "ownerReferences": [owner]})
        orphan = path("ConfigMap", "default", "orphan")
        wait_until(f"{self.name} collects garbage", lambda: self.api.call("GET", orphan).code == 404)

    def set_ready(self, node: str, status: str) -> None:
        self.api.call(
            "PATCH", path("Node", name=node) + "/status", {"status": {"conditions": [ready_condition(status)]}}
        )

    def wake_scheduler(self) -> None:
        """Deletes a pod from a node, after which the scheduler retries all pods that lacked room."""
        spec = {"containers": [{"name": "c", "image": "i"}], "nodeName": "healthy"}
        body = {"metadata": {"generateName": "wake-"}, "spec": spec}
        name = self.api.call("POST", path("Pod", "kube-public"), body).body["metadata"]["name"]
        self.api.call("DELETE", path("Pod", "kube-public", name), {"gracePeriodSeconds": 0})

    def write_kubeconfig(self) -> str:
        cluster = {"server": f"https://127.0.0.1:{self.api.port}", "insecure-skip-tls-verify": True}
        config = {
            "clusters": [{"name": "a", "cluster": cluster}],
            "users": [{"name": "a", "user": {"token": "controllers"}}],
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "current-context": "a",
        }
        return write_json(f"{self.name}.conf", config)

    def write_scheduler_configuration(self) -> str:
        # The first score has changed since 1.34, and 1.34 does not have the second.
        plugins = {
            "multiPoint": {"disabled": [{"name": "NodeResourcesBalancedAllocation"}]},
            "score": {"disabled": [{"name": "DynamicResources"}]},
        }
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": f"{self.name}.conf", "qps": 1000, "burst": 1000},
            "podMaxBackoffSeconds": 1,
            "profiles": [{"plugins": plugins}],
        }
        return write_json(f"{self.name}-scheduler.json", config)

    def watch(self, kind: str) -> None:
        for change, item in self.api.watch(path(kind), self.is_over):
            # A cluster-scoped object is named STORY.NAME.
            named = item.get("involvedObject", item["metadata"])
            if named["name"] == "kube-root-ca.crt":
                continue
            view = self.views[named.get("namespace") or named["name"].partition(".")[0]]
            view.observe(kind, change, item)
            if kind == "Pod":
                self.unsynced.put((view, named["name"]))

    def sync_pods(self) -> None:
        while not self.is_over.is_set():
            view, name = self.unsynced.get()
            if pod := view.objects.get(("Pod", name)):
                self.kubelet.sync(view, pod)

    def feel_pulse(self) -> None:
        """Times the answers to changes, so that a starved cluster does not pass for one at rest."""
        view = self.views["default"]
        spec = {"containers": [{"name": "c", "image": "i"}], "schedulerName": "none"}
        template = {"metadata": {"labels": {"a": "a"}}, "spec": spec}
        replica_set = {"selector": {"matchLabels": {"a": "a"}}, "template": template}
        self.api.create("ReplicaSet", "pulse", "default", spec=replica_set)
        wait_until("there is a pod", lambda: view.all("Pod"))
        pod = view.all("Pod")[0]["metadata"]["name"]

        for beat in itertools.count(2):
            sent = time.monotonic()
            self.api.call("PATCH", path("Pod", "default", pod), {"metadata": {"annotations": {"beat": str(beat)}}})
            self.api.call("PATCH", path("ReplicaSet", "default", "pulse"), {"spec": {"minReadySeconds": beat}})
            while not self.is_over.wait(0.5) and not (has_answered(view, beat) and self.unsynced.empty()):
                pass
            if self.is_over.is_set():
                return
            self.awake = sent


def has_answered(view: View, beat: int) -> bool:
    replica_sets = [it["status"].get("observedGeneration") for it in view.all("ReplicaSet")]
    pods = [it["metadata"].get("annotations", {}).get("beat") for it in view.all("Pod")]
    return replica_sets == [beat] and pods == [str(beat)]


def ready_condition(status: str) -> Object:
    return {"type": "Ready", "status": status, "lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}


def write_json(name: str, content: Object) -> str:
    Path(name).write_text(json.dumps(content))
    return name
