"""Takes each step of a story in both clusters, waits until they rest, and compares them. Adds the faults."""

import itertools
import json
import re
import time
from collections.abc import Callable

from api import VERSIONS, Answer, Object, path, wait_until
from control_plane import ControlPlane, ready_condition
from judge import Dice, Diverged, Outage
from scripted import is_ready, is_running
from verdict import Difference, Telling
from view import RESYNC_LABEL, View

Action = Callable[[ControlPlane, View], Answer | None]
Condition = Callable[[View], bool]
# Whether a verb must not be done to an object.
Spares = Callable[[str, Object], bool]
Choice = tuple[int, Callable[[], object]]

# How long both clusters must be unchanged, and how much longer if they differ. Upstream collects pods every 20 s.
REST_SECONDS = 2
PATIENCE_SECONDS = 22
# A cluster that changes for so long, and for so many beats of its pulse, does not rest. A starved one has few beats.
RESTLESS_SECONDS = 120
RESTLESS_BEATS = 100
SHORT_STEPS = 3
# After such a difference, the same step would not do the same in both clusters.
DECISIVE = re.compile(r" exists|^Response|^Pod\.(spec.nodeName|status.phase)|deletionTimestamp|ownerRef|spec\.replicas")
# Upstream leaves the status or the endpoints of these outdated after some changes, until their next sync.
RESYNCED = ("DaemonSet", "StatefulSet", "Deployment", "ReplicaSet", "Job", "CronJob", "PodDisruptionBudget", "Service")
TRIGGER_TIME = "last-change-trigger-time"
FINALIZER = "example.com/hold"
FAILURE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
ZONE = "topology.kubernetes.io/zone"
HOST = "kubernetes.io/hostname"


class Story:
    """Has its own namespace and nodes, so that many stories run side by side. Upstream retells it alone."""

    def __init__(self, telling: Telling, planes: list[ControlPlane], restart: Outage) -> None:
        self.telling = telling
        self.name = str(telling)
        self.dice = Dice(telling.name)
        self.planes = planes
        self.views = [plane.views[self.name] for plane in planes]
        for view in self.views:
            view.namespace = self.name
        self.restart: Outage | None = restart
        self.restarts_next = False
        # Without this, the controllers restart only after the story's last step.
        self.may_restart = True
        self.compares = True
        # Whether upstream goes on with the story's other work while it cannot create a pod.
        self.works_without_pods = True
        self.rest: float = REST_SECONDS
        self.nodes: list[str] = []
        self.node_numbers = itertools.count()
        self.held: set[str] = set()
        self.versions = itertools.count(1)

    def begin(self) -> None:
        self.create("Namespace", self.name, rest=0)
        account = path("ServiceAccount", self.name, "default")
        wait_until("pods are admitted", lambda: all(it.api.call("GET", account).code == 200 for it in self.planes))
        if self.telling.is_sabotaged:
            # As if Coracle's controller forgot to create pods.
            label = {"metadata": {"labels": {"refuse": "pods.CREATE"}}}
            self.planes[1].api.call("PATCH", path("Namespace", name=self.name), label)

    def tell(self, plot: Callable[["Story"], None]) -> None:
        try:
            # A retelling ends at once if an earlier batch has answered all its questions.
            self.begin()
            plot(self)
            self.end_faults()
            self.compare_events()
            self.telling.is_complete = True
        except Diverged:
            pass
        if self.restart:
            self.restart.join()

    def compare_events(self) -> None:
        """Both sides write their Events in the background, so a missing one may only be late."""

        def missing() -> list[Difference]:
            events = self.views[0].certain_events - self.views[-1].events - self.telling.excused_events()
            only_ours = ", ".join(sorted(self.views[-1].events - self.views[0].events))
            return [Difference(f"Event {event}", True, False, detail=only_ours) for event in events]

        questions = [it for it in self.telling.questions() if is_event(it)]
        end = time.monotonic() + PATIENCE_SECONDS
        while (questions or self.telling.is_new(*missing())) and self.awake() < end:
            time.sleep(0.5)
        self.telling.answer({it.key(): it.what.removeprefix("Event ") in self.views[0].events for it in questions})
        self.telling.note(*missing())

    def awake(self) -> float:
        return min(plane.awake for plane in self.planes)

    # Steps

    def do(self, text: str, action: Action, rest: float | None = None, waits_for: Condition = bool) -> None:
        """With a `rest` of 0, the next step follows at once. Another value is a minimum."""
        original = self.telling.original
        if original and all(it.step <= len(self.telling.steps) for it in original.unexcused()):
            raise Diverged

        answers: list[Answer | None] = []

        def act() -> None:
            answers.extend(action(plane, view) for plane, view in zip(self.planes, self.views, strict=True))

        when = None
        earlier_events = set(self.views[0].certain_events)
        if self.restarts_next and rest != 0 and self.restart:
            when = self.dice.one("before", "during", "during")
            text += f", {when} a restart of the controllers"
            self.restart.join(**{when: act})
            self.restart = None
            rest = (rest or self.rest) + REST_SECONDS
        else:
            act()
        self.telling.steps.append(text)

        codes = [answer and answer.code for answer in answers]
        response = Difference("Response", codes[0], codes[-1], detail=str(answers)[:1000])
        self.telling.answer({response.key(): response.upstream})
        if response.upstream != response.ours:
            self.telling.note(response)
            raise Diverged
        end = time.monotonic() + RESTLESS_SECONDS
        while not all(map(waits_for, self.views)) and time.monotonic() < end:
            time.sleep(0.5)
        if rest != 0:
            self.settle(max(rest or 0, self.rest))
        if when == "before":
            # A controller can be killed between a write and its Event.
            self.views[0].certain_events = earlier_events

    def settle(self, rest: float) -> None:
        found = self.wait_for_rest(rest)
        if self.telling.questions() and self.compares:
            self.answer_questions()
        if self.compares:
            for view in self.views:
                view.pods_created = 0

        new = self.telling.note(*found)
        if self.telling.ended_by or is_decisive(new):
            raise Diverged

    def wait_for_rest(self, rest: float) -> list[Difference]:
        """Returns the differences that remain. A retelling is as patient as its original was."""
        step = len(self.telling.steps)
        was_slow = bool(self.telling.original) and step in self.telling.original.slow_steps
        started = time.monotonic()
        found: list[Difference] = []
        compared = 0.0
        beats: set[float] = set()
        # The last change before each side's resync.
        resynced: dict[int, float] = {}
        while True:
            time.sleep(0.5)
            changed = max(started, *(view.changed for view in self.views))
            idle = self.awake() - changed
            beats.add(self.awake())
            if changed > started + RESTLESS_SECONDS and len(beats) > RESTLESS_BEATS:
                is_restless = [view.changed > changed - rest for view in self.views]
                self.telling.note(Difference("Restless", is_restless[0], is_restless[-1]))
                raise Diverged
            if idle < rest:
                continue
            if self.compares and compared != changed and not self.telling.original:
                found = self.differences()
                compared = changed

            exemptions, new = self.telling.sort(found)
            # A decisive difference must not be taken for a known one while a side is only late.
            is_doubtful = any(it.reason not in self.telling.used for it in exemptions) and is_decisive(found)
            if not (new or is_doubtful or was_slow) or idle > rest + PATIENCE_SECONDS:
                return found
            # A resync would remove the trigger time.
            if idle <= rest + REST_SECONDS or (new and all(TRIGGER_TIME in it.what for it in new)):
                continue
            # Upstream can be outdated again after it has collected pods.
            if resynced.get(0) != changed:
                self.telling.slow_steps.add(step)
                self.resync(0, RESYNCED)
                resynced[0] = changed
            if 1 not in resynced and any(it.what == "PodDisruptionBudget.status.expectedPods" for it in found):
                # In both clusters, a budget reads the replicas of its workloads only when it or a pod changes.
                self.resync(1, ("PodDisruptionBudget",))
                resynced[1] = changed

    def answer_questions(self) -> None:
        values = {("Pods created", "", ""): self.views[0].pods_created, ("Restless", "", ""): False}
        state = self.views[0].state()
        for question in self.telling.questions():
            kind = re.split("[. ]", question.what)[0]
            fields = state.get((kind, question.where))
            if question.what == f"{kind} exists":
                values[question.key()] = fields is not None
            elif fields is not None:
                values[question.key()] = fields.get(question.what.removeprefix(kind))
        self.telling.answer(values)

    def resync(self, side: int, kinds: tuple[str, ...]) -> None:
        label = {"metadata": {"labels": {RESYNC_LABEL: str(time.monotonic_ns())}}}
        for kind in kinds:
            for item in self.views[side].all(kind):
                self.planes[side].api.call("PATCH", path(kind, self.name, item["metadata"]["name"]), label)

    def differences(self) -> list[Difference]:
        upstream, ours = (view.state() for view in self.views)
        found = [Difference("Pods created", *(view.pods_created for view in self.views))]
        for key in sorted(upstream.keys() | ours.keys()):
            kind, name = key
            if key in upstream and key in ours:
                fields = sorted(upstream[key].keys() | ours[key].keys())
                found += [
                    Difference(kind + it, upstream[key].get(it), ours[key].get(it), name, is_set=True)
                    for it in fields
                    if upstream[key].get(it) != ours[key].get(it)
                ]
            else:
                found.append(Difference(f"{kind} exists", key in upstream, key in ours, name))
        return [it for it in found if it.upstream != it.ours]

    def send(self, method: str, url: str, body: Object, rest: float | None = None, waits_for: Condition = bool) -> None:
        text = f"{method} {url} {json.dumps(body)}"
        self.do(text, lambda plane, _: plane.api.call(method, url, body), rest, waits_for)

    def create(self, kind: str, name: str = "app", rest: float | None = None, **fields: object) -> None:
        metadata = {"name": name} | fields.pop("metadata", {})
        body = {"apiVersion": VERSIONS[kind], "kind": kind, "metadata": metadata} | fields
        self.send("POST", path(kind, self.name), body, rest)

    def patch(self, kind: str, name: str = "app", rest: float | None = None, **fields: object) -> None:
        self.send("PATCH", path(kind, self.name, name), fields, rest)

    def delete(self, kind: str, name: str = "app", policy: str = "", waits_for: Condition = bool) -> None:
        options = {"propagationPolicy": policy or self.dice.one("Background", "Foreground", "Orphan")}
        self.send("DELETE", path(kind, self.name, name), options, waits_for=waits_for)

    def tick(self, rest: float | None = None) -> None:
        def action(plane: ControlPlane, view: View) -> None:
            for pod in view.all("Pod"):
                plane.kubelet.sync(view, pod, is_tick=True)

        self.do("tick", action, rest)

    def touch(self, *verbs: str, kind: str = "Pod", rest: float | None = None, spares: Spares | None = None) -> None:
        """Does one of the verbs to one object: the same in both clusters, as far as objects can be told apart."""
        verb = self.dice.one(*verbs)
        place = self.dice.random()

        def pick(view: View) -> Object | None:
            candidates = [it for it in view.all(kind) if not (spares and spares(verb, it))]
            items = sorted((it for it in candidates if kind != "Pod" or is_running(it)), key=view.rank)
            return items[int(place * len(items))] if items else None

        def action(plane: ControlPlane, view: View) -> Answer | None:
            item = pick(view)
            return touch_object(plane, verb, path(kind, self.name, item["metadata"]["name"]), item) if item else None

        example = pick(self.views[0])
        name = self.views[0].plain(example["metadata"]["name"]) if example else "(none)"
        self.do(f"{verb} {kind} {name}", action, rest)

    def add_node(self, cpu: str = "64", zone: str = "a") -> None:
        number = next(self.node_numbers)
        name = f"{self.name}.n{number}"
        room = {"cpu": cpu, "memory": f"{7 + 4 * number}Gi", "pods": "110"}
        status = {"capacity": room, "allocatable": room, "conditions": [ready_condition("True")]}
        labels = {"story": self.name, HOST: name, ZONE: zone}
        self.create("Node", name, rest=0, metadata={"labels": labels}, status=status)
        self.nodes.append(name)
        wait_until("the node is usable", lambda: all(is_usable(view, name) for view in self.views))

    def delete_node(self, name: str) -> None:
        """Also waits for the deletion of its pods, which begins only when the node has been gone for 40 s."""
        if self.views[0].failed_nodes:
            self.recover_nodes()
        self.nodes.remove(name)
        self.delete("Node", name, "Background", waits_for=lambda view: not view.has_pods_to_collect(name))

    def taint(self, nodes: list[str], effect: str | None) -> None:
        """Replaces the taints of nodes, which must not remove those of a failure."""
        if self.views[0].failed_nodes:
            self.recover_nodes()
        for node in nodes:
            taints = effect and [{"key": "t", "effect": effect}]
            self.patch("Node", node, None if node == nodes[-1] else 0, spec={"taints": taints})

    def template(self, *scripts: str, **spec: object) -> Object:
        """Returns a pod template with a new image, which has one of the scripts. Admission rejects `refused`."""
        script = self.dice.one(*scripts)
        image = f"v{next(self.versions)}-{script}"
        defaults = {
            "containers": [{"name": "c", "image": image, "resources": {"requests": {"cpu": "100m"}}}],
            "nodeSelector": {"story": self.name},
            "automountServiceAccountToken": False,
            # A quota stops counting a pod after this time.
            "terminationGracePeriodSeconds": 3600,
            "runtimeClassName": "missing" if script == "refused" else None,
        }
        if self.dice.one(True, False):
            toleration = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
            defaults["tolerations"] = [toleration | {"key": key} for key in FAILURE_TAINTS]
        return {"metadata": {"labels": {"app": "a"}}, "spec": defaults | spec}

    # Faults

    def play(self, steps: int, *choices: Choice, refuse: str, hold: str) -> None:
        """Takes random steps among faults. `refuse` names writes as RESOURCE.OPERATION, and `hold` names kinds."""
        if self.telling.is_short:
            steps = SHORT_STEPS
        restart_step = self.dice.randrange(steps)
        for step in range(steps):
            action = self.dice.weighted(*choices)
            fault = self.dice.weighted((12, "none"), (2, "refuse"), (3, "hold"), (2, "node"))
            if fault == "hold":
                self.toggle_finalizer(self.dice.one(*hold.split()))
            elif fault == "node" and self.views[0].failed_nodes:
                self.recover_nodes()
            elif fault == "node" and self.nodes:
                self.fail_nodes()

            self.restarts_next = step == restart_step and self.may_restart
            if fault == "refuse" and refuse and not self.restarts_next:
                self.refuse(self.dice.one(*refuse.split()), action)
            else:
                action()
            self.restarts_next = False

    def refuse(self, write: str, action: Callable[[], object]) -> None:
        """Coracle goes on with more of its other work than upstream does, so only a refused pod compares meanwhile."""
        self.patch("Namespace", self.name, metadata={"labels": {"refuse": write}})
        started = time.monotonic()
        self.compares = write == "pods.CREATE" and self.works_without_pods
        action()
        self.compares = True
        # A delay that doubles ends at the latest after as long again.
        self.patch("Namespace", self.name, time.monotonic() - started + 2, metadata={"labels": {"refuse": None}})

    def toggle_finalizer(self, kind: str) -> None:
        """Adds a foreign finalizer to all present objects of a kind, or removes it."""
        self.held ^= {kind}
        holds = kind in self.held
        metadata: Object = {"finalizers" if holds else "$deleteFromPrimitiveList/finalizers": [FINALIZER]}
        if kind == "Pod":
            # Otherwise a ReplicaSet would choose at random between pods that are held and pods that are not.
            metadata["annotations"] = {"controller.kubernetes.io/pod-deletion-cost": "-1" if holds else None}

        def action(plane: ControlPlane, view: View) -> None:
            for item in view.all(kind):
                url = path(kind, self.name, item["metadata"]["name"])
                plane.api.call("PATCH", url, {"metadata": metadata}, "strategic-merge")

        self.do(f"{'hold' if holds else 'release'} each {kind}", action)

    def fail_nodes(self) -> None:
        """The kubelet of a failed node reports that nothing is Ready, and then does nothing."""
        nodes = self.nodes if self.views[0].alike_nodes else [self.dice.one(*self.nodes)]
        status = self.dice.one("False", "Unknown")

        def action(plane: ControlPlane, view: View) -> None:
            view.failed_nodes = set(nodes)
            for pod in view.all("Pod"):
                if is_ready(pod) and pod["spec"]["nodeName"] in nodes:
                    plane.kubelet.report(pod)
            for node in nodes:
                plane.set_ready(node, status)

        self.do(f"fail {' '.join(nodes)} with Ready={status}", action, self.rest + 2)

    def recover_nodes(self) -> None:
        """Cordons them meanwhile, because upstream lifts NoSchedule before NoExecute, and would evict new pods."""
        nodes = sorted(self.views[0].failed_nodes)

        def recover(plane: ControlPlane, view: View) -> None:
            view.failed_nodes = set()
            for node in nodes:
                plane.api.call("PATCH", path("Node", name=node), {"spec": {"unschedulable": True}})
                plane.set_ready(node, "True")
            wait_until("the nodes are usable", lambda: all(is_usable(view, node) for node in nodes))
            for pod in view.all("Pod"):
                plane.kubelet.sync(view, pod)

        def uncordon(plane: ControlPlane, _: View) -> None:
            for node in nodes:
                plane.api.call("PATCH", path("Node", name=node), {"spec": {"unschedulable": None}})

        # The action waits for the controllers.
        restarts, self.restarts_next = self.restarts_next, False
        self.do("recover the nodes", recover, self.rest + 2)
        # A step of its own, so that the pods that were waiting to end have gone before the nodes take new ones.
        self.do("uncordon the nodes", uncordon)
        self.restarts_next = restarts

    def end_faults(self) -> None:
        if self.views[0].failed_nodes:
            self.recover_nodes()
        for kind in sorted(self.held):
            self.toggle_finalizer(kind)


def is_usable(view: View, name: str) -> bool:
    node = view.objects.get(("Node", name))
    return bool(node) and not any(taint["key"] in FAILURE_TAINTS for taint in node["spec"].get("taints", []))


def is_decisive(found: list[Difference]) -> bool:
    return any(DECISIVE.search(it.what) for it in found)


def is_event(difference: Difference) -> bool:
    return difference.what.startswith("Event ")


def touch_object(plane: ControlPlane, verb: str, url: str, item: Object) -> Answer | None:
    match verb.split():
        case ["delete"]:
            return plane.api.call("DELETE", url)
        case ["evict"]:
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": item["metadata"]["name"]}}
            return plane.api.call("POST", url + "/eviction", eviction)
        case ["relabel"]:
            other = "b" if item["metadata"]["labels"].get("app") == "a" else "a"
            return plane.api.call("PATCH", url, {"metadata": {"labels": {"app": other}}})
        case ["exit", code]:
            plane.kubelet.report(item, exit_code=int(code))
        case ["restart"]:
            plane.kubelet.report(item, restarts=1)
        case ["flip"]:
            plane.kubelet.report(item, is_ready=not is_ready(item))
        case _:
            raise ValueError(verb)
    return None
