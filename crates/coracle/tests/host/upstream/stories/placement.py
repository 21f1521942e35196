"""The stories of pods that wait for a provisioner, of `matchLabelKeys`, and of nominations by other components.

No two pods have the same priority, so that the order of scheduling is defined, and none preempts another.
"""

import itertools

from api import Answer, Object, path
from control_plane import PATIENT_PRIORITIES, ControlPlane
from resources import only_on
from story import HOST, ZONE, Story
from view import View

DRIVER = "disks.example.com"
SELECTED_NODE = "volume.kubernetes.io/selected-node"


class Pods:
    """Creates the pods of a story, and remembers their names."""

    def __init__(self, story: Story) -> None:
        self.story = story
        self.levels = story.dice.sample(range(PATIENT_PRIORITIES), PATIENT_PRIORITIES)
        self.names: list[str] = []

    def add(self, cpu: str, labels: Object | None = None, **fields: object) -> str:
        name = f"p{len(self.names)}"
        spec = self.story.template("ready", priorityClassName=f"patient-{self.levels.pop()}", **fields)["spec"]
        spec["containers"][0]["resources"] = {"requests": {"cpu": cpu}}
        self.story.create("Pod", name, metadata={"labels": labels or {}}, spec=spec)
        self.names.append(name)
        return name

    def one(self) -> str:
        return self.story.dice.one(*self.names)

    def delete(self) -> None:
        self.story.delete("Pod", self.one(), "Background")


def add_nodes(story: Story) -> None:
    """They differ so much that their scores rarely tie."""
    for cpu, zone in (("1100m", "a"), ("1750m", story.dice.one("a", "b")), ("2900m", "b")):
        story.add_node(cpu, zone)
    # Upstream polls for the volumes of a pod each second, and a failed pod waits for another.
    story.rest += 2


def provisioning(story: Story) -> None:
    """The provisioner acts only at its own steps, so anything can happen while a pod waits."""
    dice = story.dice
    pods = Pods(story)
    volumes = (f"{story.name}.v{number}" for number in itertools.count())

    def add_pod() -> None:
        own = [f"p{len(pods.names)}-{index}" for index in range(dice.one(1, 1, 1, 2))]
        for name in own:
            spec = {"storageClassName": story.name, "accessModes": ["ReadWriteOnce"]}
            story.create("PersistentVolumeClaim", name, 0, spec=spec | {"resources": {"requests": {"storage": "1Gi"}}})
        mounts = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in own]
        pods.add(dice.one("300m", "700m", "1000m"), volumes=mounts)

    def provision(*outcomes: str) -> None:
        outcome = dice.one(*outcomes)
        key = dice.one(HOST, ZONE)
        place = dice.random()
        volume = next(volumes)

        def action(plane: ControlPlane, view: View) -> Answer | None:
            waiting = waiting_claims(view)
            if not waiting:
                return None
            claim = waiting[int(place * len(waiting))]
            nodes = {it["metadata"]["name"]: it["metadata"]["labels"][key] for it in view.all("Node")}
            selected = nodes.get(claim["metadata"]["annotations"][SELECTED_NODE])
            others = sorted(set(nodes.values()) - {selected})
            domain = {"as selected": selected, "elsewhere": others[0] if others else selected}.get(outcome)
            if outcome != "for any node" and not domain:
                url = path("PersistentVolumeClaim", story.name, claim["metadata"]["name"])
                return plane.api.call("PATCH", url, {"metadata": {"annotations": {SELECTED_NODE: None}}})
            return plane.api.call("POST", path("PersistentVolume"), volume_for(claim, volume, key, domain))

        story.do(f"provision {outcome}, by {key}", action)

    def delete_selected_node() -> None:
        """Leaves one node. A short story has no time to wait for the collection of a node's pods."""
        view = story.views[0]
        selected = [it["metadata"]["annotations"][SELECTED_NODE] for it in waiting_claims(view)]
        nodes = [it for it in selected + story.nodes if it in story.nodes]
        if len(story.nodes) > 1 and not (story.telling.is_short and view.has_pods_to_collect(nodes[0])):
            story.delete_node(nodes[0])
        provision("for any node", "for any node", "as selected")

    add_nodes(story)
    story.create("StorageClass", story.name, 0, provisioner=DRIVER, volumeBindingMode="WaitForFirstConsumer")
    add_pod()
    story.play(
        9,
        (5, add_pod),
        (7, lambda: provision("as selected", "elsewhere", "elsewhere", "for any node", "nothing")),
        (2, delete_selected_node),
        (1, lambda: pods.add(dice.one("700m", "1500m"))),
        (1, pods.delete),
        refuse="",
        hold="Pod PersistentVolumeClaim",
    )


def waiting_claims(view: View) -> list[Object]:
    """Returns the first waiting PVC of each pod. Upstream checks the next only when that is bound, Coracle at once."""
    claims = sorted(view.all("PersistentVolumeClaim"), key=lambda it: it["metadata"]["name"])
    unbound = [it for it in claims if "volumeName" not in it["spec"]]
    waiting = [it for it in unbound if SELECTED_NODE in it["metadata"].get("annotations", {})]
    return [next(own) for _, own in itertools.groupby(waiting, lambda it: it["metadata"]["name"].partition("-")[0])]


def volume_for(claim: Object, name: str, key: str, domain: str | None) -> Object:
    spec = {field: claim["spec"][field] for field in ("storageClassName", "accessModes")}
    spec["claimRef"] = {field: claim["metadata"][field] for field in ("namespace", "name", "uid")}
    spec |= {"capacity": claim["spec"]["resources"]["requests"], "csi": {"driver": DRIVER, "volumeHandle": "h"}}
    if domain:
        term = {"matchExpressions": [{"key": key, "operator": "In", "values": [domain]}]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [term]}}
    return {"metadata": {"name": name}, "spec": spec}


def labels(story: Story) -> None:
    """The API server merges the keys into a pod's selectors at its creation, and its labels change afterwards."""
    dice = story.dice
    pods = Pods(story)

    def term(*fields: str) -> Object:
        selector = {"matchLabels": {"app": "a"}}
        return {"labelSelector": selector, "topologyKey": dice.one(ZONE, HOST), dice.one(*fields): ["track"]}

    def rule(required: int) -> Object:
        one = term("matchLabelKeys", "matchLabelKeys", "mismatchLabelKeys")
        return dice.weighted(
            (3, {}),
            (required, {"requiredDuringSchedulingIgnoredDuringExecution": [one]}),
            (1, {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 50, "podAffinityTerm": one}]}),
        )

    def add_pod() -> None:
        spread = term("matchLabelKeys") | dice.some(maxSkew=(1,), whenUnsatisfiable=("DoNotSchedule", "ScheduleAnyway"))
        fields = dice.some(topologySpreadConstraints=(None, None, [spread]))
        fields["affinity"] = only_on(*story.nodes) | {"podAffinity": rule(1), "podAntiAffinity": rule(4)}
        pods.add(dice.one("130m", "290m"), {"app": "a"} | dice.some(track=("blue", "blue", "green", None)), **fields)

    def relabel() -> None:
        """Only a bound pod, because 1.34 overlooks that a waiting pod's own label can make it fit."""
        bound = sorted(it["metadata"]["name"] for it in story.views[0].all("Pod") if "nodeName" in it["spec"])
        place = dice.random()
        track = dice.one("blue", "green", "retired", None)
        if bound:
            story.patch("Pod", bound[int(place * len(bound))], metadata={"labels": {"track": track}})
        add_pod()

    add_nodes(story)
    add_pod()
    story.play(8, (3, add_pod), (5, relabel), (1, pods.delete), refuse="podsbinding.CREATE", hold="Pod")


def nominations(story: Story) -> None:
    """As a queue manager does, it nominates nodes for pods that a scheduling gate holds back."""
    dice = story.dice
    pods = Pods(story)
    gated: list[str] = []
    # When it starts, the scheduler of 1.34 overlooks the nominations of gated pods. That of 1.37 does not.
    story.may_restart = False

    def nominate(name: str, node: str | None) -> None:
        def action(plane: ControlPlane, _: View) -> Answer:
            url = path("Pod", story.name, name) + "/status"
            answer = plane.api.call("PATCH", url, {"status": {"nominatedNodeName": node}})
            if plane.is_upstream:
                # 1.37 does that by itself when a nomination ends.
                plane.wake_scheduler()
            return answer

        story.do(f"nominate {node} for {name}", action)

    def queue() -> None:
        gated.append(pods.add(dice.one("900m", "1600m", "2500m"), schedulingGates=[{"name": "example.com/queue"}]))
        nominate(gated[-1], dice.one(*story.nodes, story.nodes[-1]))

    def admit() -> None:
        story.patch("Pod", gated.pop(0), spec={"schedulingGates": None})

    add_nodes(story)
    queue()
    story.play(
        9,
        (7, lambda: pods.add(dice.one("400m", "1000m", "1500m"))),
        (2, queue),
        (3, lambda: nominate(dice.one(*gated), dice.one(*story.nodes, None)) if gated else queue()),
        (2, lambda: admit() if gated else queue()),
        (1, lambda: story.touch("delete", "exit 0")),
        refuse="",
        hold="Pod",
    )
