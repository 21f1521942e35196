"""Judges Coracle's node by upstream's kubelet with containerd: a pod on each gets the same steps, and must end alike.

After each step, both pods must have the same status, and their containers the same journal. Admission refuses the
status during some steps. In each story, the API server is away for a while, and both kubelets are killed.
"""

import itertools
import json
import os
import re
import threading
import time
from collections.abc import Callable

from api import Api, Object, path, wait_until
from judge import Dice, Diverged, Outage, Process, in_background, judge, tell_side_by_side
from lives import Life, Step
from twin import Twin, status_of
from verdict import Difference, Telling

NODES = ("theirs", "ours")
# How long both pods must be unchanged, and how long if they differ. Upstream's kubelet syncs a pod every 5 s.
REST_SECONDS = 9
PATIENCE_SECONDS = 45
RESTLESS_SECONDS = 240
# After such a difference, the same step would not do the same to both pods.
DECISIVE = re.compile(r"phase|.* (state|restartCount)")


class Cluster:
    """Coracle's control plane with both nodes, and a watch on their pods."""

    def __init__(self) -> None:
        coracle = os.environ["CORACLE"]
        self.api = Api(6443)
        self.pods: dict[str, Object] = {}
        self.batches = itertools.count()
        flags = "--data-dir=data --kubeconfig=admin.conf --listen=0.0.0.0:6443 --token-auth-file=tokens.csv"
        flags += " --no-node --node-monitor-grace-period=10h --pod-cidr=10.200.0.0/16"
        self.server = Process("server", coracle, "up", *flags.split())
        self.wait_for_server()
        wait_until("the kubeconfig is written", lambda: os.path.exists("admin.conf"))
        self.api.install_refusals(["pods/status"], "objectSelector", "object.metadata.labels")

        shared = ["--kubeconfig=admin.conf", f"--node-ip={os.environ['ADDRESS']}"]
        ours = ["--data-dir=node", "--hostname-override=ours"]
        self.kubelets = [
            Process(
                "theirs",
                "kubelet",
                *shared,
                "--config=theirs.yaml",
                f"--root-dir={os.getcwd()}/theirs",
                "--hostname-override=theirs",
            ),
            Process("ours", coracle, "kubelet", *shared, "--config=ours.yaml", *ours),
        ]
        self.network = Process("network", coracle, "network", "--kubeconfig=admin.conf", *ours)
        self.wait_for_kubelets()
        in_background(self.watch)

    def wait_for_server(self) -> None:
        account = path("ServiceAccount", "default", "default")
        wait_until("the API server is ready", lambda: self.api.call("GET", account).code == 200)

    def wait_for_kubelets(self) -> None:
        """A kubelet works if it repairs its Node's status."""
        unknown = {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}
        for node in NODES:
            self.api.call("PATCH", path("Node", name=node) + "/status", unknown, "strategic-merge")

        def is_ready(node: str) -> bool:
            conditions = self.api.call("GET", path("Node", name=node)).body.get("status")
            return isinstance(conditions, dict) and any(
                (it["type"], it["status"]) == ("Ready", "True") for it in conditions.get("conditions", [])
            )

        wait_until("both nodes are Ready", lambda: all(map(is_ready, NODES)))

    def stop_nodes(self) -> None:
        """`coracle reset` refuses to remove a node that still runs."""
        for process in [*self.kubelets, self.network]:
            process.child.kill()
            process.child.wait()

    def watch(self) -> None:
        for _, pod in self.api.watch(path("Pod", "default"), threading.Event()):
            self.pods[pod["metadata"]["name"]] = pod

    def tell_batch(self, tellings: list[Telling]) -> None:
        def wait_for_all() -> None:
            self.wait_for_server()
            self.wait_for_kubelets()

        batch = next(self.batches)
        outages = [Outage(len(tellings), processes, wait_for_all) for processes in ([self.server], self.kubelets)]
        tell_side_by_side(lambda telling: Story(telling, self, batch, outages).tell(), tellings)


class Story:
    def __init__(self, telling: Telling, cluster: Cluster, batch: int, outages: list[Outage]) -> None:
        self.telling = telling
        self.cluster = cluster
        self.dice = Dice(telling.seed)
        self.life = Life(self.dice)
        self.twins = [Twin(cluster.api, f"{telling}-{batch}", node) for node in NODES]
        self.outages = list(outages)
        self.sees_status = True

    def tell(self) -> None:
        steps = self.life.steps()[-1 if self.telling.is_short else 0 :]
        plot: list[Callable[[], None]] = [lambda step=step: self.take_or_refuse(step) for step in steps]
        first, second = sorted(self.dice.randint(0, len(steps)) for _ in range(2))
        plot.insert(second, self.kill_kubelets)
        plot.insert(first, self.kill_server)

        for twin in self.twins:
            # As if Coracle's kubelet never called a pod Ready.
            gates = {"readinessGates": [{"conditionType": "example.com/never"}]}
            twin.create(self.life.spec | (gates if self.telling.is_sabotaged and twin.node == "ours" else {}))
        self.telling.steps.append(f"create {json.dumps(self.life.spec)}")
        try:
            self.settle()
            for part in plot:
                part()
            self.telling.is_complete = True
        except Diverged:
            pass

        for outage in self.outages:
            outage.join()
        for twin in self.twins:
            twin.remove()

    def take(self, step: Step, note: str = "") -> None:
        verb, *arguments = step
        self.telling.steps.append(f"{verb} {json.dumps(arguments)}{note}")
        for twin in self.twins:
            getattr(twin, verb)(*arguments)

    def take_or_refuse(self, step: Step) -> None:
        if self.dice.random() < 0.15:
            self.take(("patch", {"metadata": {"labels": {"refuse": "podsstatus.UPDATE"}}}))
            self.take(step, ", while the status is refused")
            self.settle_without_status()
            self.take(("patch", {"metadata": {"labels": {"refuse": None}}}))
        else:
            self.take(step)
        self.settle()

    def kill_server(self) -> None:
        def crash_twice() -> None:
            step = self.life.crash()
            for _ in range(2):
                self.take(step, ", while the API server is away")
                self.settle_without_status()

        self.outages.pop(0).join(during=crash_twice)
        self.telling.steps.append("the API server is back")
        self.settle()

    def kill_kubelets(self) -> None:
        if self.cluster.api.call("GET", self.twins[0].config_map).code == 404:
            # After its start, upstream's kubelet does nothing for a pod until it has set up all volumes again.
            self.take(("configure", {"key": "again"}))
            self.settle()
        self.outages.pop(0).join(during=lambda: self.take(self.life.crash(), ", while the kubelet is down"))
        self.settle()

    def settle_without_status(self) -> None:
        self.sees_status = False
        self.settle()
        self.sees_status = True

    def observe(self, twin: Twin) -> Object:
        pod = self.cluster.pods.get(twin.name)
        return twin.journal() | (status_of(pod) if pod and self.sees_status else {})

    def settle(self) -> None:
        started = changed = time.monotonic()
        last: list[Object] = []
        while True:
            time.sleep(1)
            upstream, ours = seen = [self.observe(twin) for twin in self.twins]
            if seen != last:
                last, changed = seen, time.monotonic()
            found = [Difference(it, upstream.get(it), ours.get(it)) for it in sorted(upstream | ours)]
            found = [it for it in found if it.upstream != it.ours]
            is_decisive = any(DECISIVE.fullmatch(it.what) for it in found)
            may_pass = self.is_busy() or is_decisive or self.telling.is_new(*found) or self.telling.questions()
            idle = time.monotonic() - changed
            if idle > (PATIENCE_SECONDS if may_pass else REST_SECONDS) or changed > started + RESTLESS_SECONDS:
                break

        self.telling.answer({it.key(): upstream.get(it.what) for it in self.telling.questions()})
        new = self.telling.note(*found)
        if self.telling.ended_by or (self.sees_status and any(DECISIVE.fullmatch(it.what) for it in new)):
            raise Diverged

    def is_busy(self) -> bool:
        """Returns whether a pod shows that its kubelet has work to do, so that starved nodes do not pass for alike."""
        for twin in self.twins if self.sees_status else []:
            pod = self.cluster.pods.get(twin.name)
            if not pod or "startTime" not in pod["status"] or not twin.journal():
                return True
            must_end = "deletionTimestamp" in pod["metadata"] or "activeDeadlineSeconds" in pod["spec"]
            if must_end and pod["status"]["phase"] not in ("Succeeded", "Failed"):
                return True
        return False


if __name__ == "__main__":
    cluster = Cluster()
    try:
        judge(["pod"], cluster.tell_batch, at_once=21, copies=(2, 4, 8))
    finally:
        cluster.stop_nodes()
