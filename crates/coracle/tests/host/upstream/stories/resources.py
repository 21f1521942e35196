"""The stories of garbage collection, volumes, quotas and scheduling."""

import itertools

from api import Answer, Object, path
from control_plane import ControlPlane
from story import HOST, ZONE, Story
from view import View
from workloads import SELECTOR


def garbage(story: Story) -> None:
    dice = story.dice
    names = "abcde"

    def set_owners() -> None:
        name = dice.one(*names)
        blocks = {owner: dice.one(True, False) for owner in dice.sample(names, dice.one(1, 1, 2, 3))}

        def action(plane: ControlPlane, view: View) -> Answer:
            uids = {it["metadata"]["name"]: it["metadata"]["uid"] for it in view.all("ConfigMap")}
            owners = [
                {"name": it, "uid": uids.get(it, f"gone-{it}"), "blockOwnerDeletion": blocks[it]} for it in blocks
            ]
            references = [owner | {"apiVersion": "v1", "kind": "ConfigMap"} for owner in owners]
            return plane.api.call(
                "PATCH", path("ConfigMap", story.name, name), {"metadata": {"ownerReferences": references}}
            )

        story.do(f"{name} is owned by {blocks}", action)

    for name in names:
        finalizers = dice.some(finalizers=(None, None, ["example.com/own"]))
        story.create("ConfigMap", name, None if name == names[-1] else 0, metadata=finalizers)
    for _ in range(4):
        set_owners()
    story.play(
        7,
        (1, set_owners),
        (4, lambda: story.delete("ConfigMap", dice.one(*names))),
        (1, lambda: story.create("ConfigMap", dice.one(*names))),
        (2, lambda: story.patch("ConfigMap", dice.one(*names), metadata={"finalizers": None})),
        refuse="configmaps.DELETE configmaps.UPDATE",
        hold="ConfigMap",
    )


def volumes(story: Story) -> None:
    dice = story.dice
    # No two volumes fit a claim equally well.
    sizes = dice.sample(range(1, 30), 20)

    def volume() -> str:
        return f"{story.name}.v{dice.one(1, 2, 3, 4)}"

    def claim() -> str:
        return dice.one("x", "y", "z")

    def common() -> Object:
        modes = dice.weighted(
            (4, ["ReadWriteOnce"]), (1, ["ReadWriteOnce", "ReadWriteMany"]), (1, ["ReadWriteOncePod"])
        )
        return {
            "storageClassName": story.name,
            "accessModes": modes,
            "volumeMode": dice.weighted((7, None), (1, "Block")),
        }

    def add_volume(rest: float | None = None) -> None:
        zone = {"key": ZONE, "operator": "In", "values": [dice.one("a", "b")]}
        spec = common() | dice.some(claimRef=(None, None, None, {"namespace": story.name, "name": claim()}))
        spec["capacity"] = {"storage": f"{sizes.pop()}Gi"}
        spec["csi"] = {"driver": "example.com", "volumeHandle": "h"}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}}
        story.create("PersistentVolume", volume(), rest, spec=spec)

    def add_claim() -> None:
        spec = common() | dice.some(volumeName=(None, None, None, volume()))
        spec["resources"] = {"requests": {"storage": dice.one("1Gi", "5Gi", "12Gi")}}
        story.create("PersistentVolumeClaim", claim(), spec=spec)

    def add_pod() -> None:
        claims = sorted({claim() for _ in range(dice.one(1, 2))})
        mounts = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in claims]
        template = story.template("ready", volumes=mounts, affinity=only_on(dice.one(*story.nodes)))
        story.create("Pod", dice.one("p", "q", "r"), spec=template["spec"])

    story.add_node(zone="a")
    story.add_node(zone="b")
    # Upstream looks at some PVs and PVCs only periodically.
    story.rest += 2
    mode = dice.one("Immediate", "WaitForFirstConsumer")
    story.create("StorageClass", story.name, 0, provisioner="kubernetes.io/no-provisioner", volumeBindingMode=mode)
    for rest in (0, 0, None):
        add_volume(rest)
    story.play(
        10,
        (5, add_claim),
        (3, add_volume),
        (3, add_pod),
        (1, lambda: story.touch("delete", "exit 0")),
        (2, lambda: story.delete("PersistentVolumeClaim", claim(), "Background")),
        (2, lambda: story.delete("PersistentVolume", volume(), "Background")),
        (1, lambda: story.patch("PersistentVolume", volume(), spec={"claimRef": dice.one(None, {"uid": None})})),
        refuse="persistentvolumeclaims.UPDATE",
        hold="PersistentVolume PersistentVolumeClaim Pod",
    )


def quota(story: Story) -> None:
    dice = story.dice
    names = (f"o{number}" for number in itertools.count())

    def hard() -> Object:
        return dice.some(
            **{"pods": (2, 4, 9), "requests.cpu": (None, "350m", "2"), "limits.memory": (None, None, "1Gi")}
        )

    def container(name: str) -> Object:
        limits = (None, {"memory": "300M"}, {"memory": "128Mi", "cpu": "300m"})
        resources = dice.some(requests=(None, {"cpu": "50m"}, {"cpu": "0.2"}), limits=limits)
        return {"name": name, "image": dice.one("ready", "ready-slow"), "resources": resources}

    def add_pod() -> None:
        inits = (None, [container("i")], [container("i") | {"restartPolicy": "Always"}])
        spec = dice.some(activeDeadlineSeconds=(None, 9999), initContainers=inits)
        story.create("Pod", next(names), spec=story.template("ready", containers=[container("c")], **spec)["spec"])

    def add_service() -> None:
        ports = [{"name": f"p{number}", "port": number + 1} for number in range(dice.one(1, 2))]
        story.create("Service", next(names), spec={"type": dice.one("NodePort", "LoadBalancer"), "ports": ports})

    def add_claim() -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": dice.one("1500M", "2Gi")}}}
        story.create("PersistentVolumeClaim", next(names), spec=spec)

    story.add_node()
    scopes = [dice.one("Terminating", "NotTerminating", "NotBestEffort")]
    story.create("ResourceQuota", "scoped", rest=0, spec={"hard": hard(), "scopes": scopes})
    counts = {"count/pods": 6, "services.nodeports": 3, "services.loadbalancers": 1, "requests.storage": "5Gi"}
    story.create("ResourceQuota", "all", spec={"hard": hard() | counts})
    story.play(
        10,
        (8, add_pod),
        (2, add_service),
        (2, add_claim),
        (1, story.tick),
        (3, lambda: story.touch("delete", "exit 0", "exit 1")),
        (2, lambda: story.touch("delete", kind=dice.one("Service", "PersistentVolumeClaim"))),
        (2, lambda: story.patch("ResourceQuota", dice.one("all", "scoped"), spec={"hard": hard()})),
        refuse="persistentvolumeclaims.UPDATE",
        hold="Pod Service PersistentVolumeClaim",
    )


def scheduling(story: Story) -> None:
    dice = story.dice
    numbers = itertools.count(1)

    def term() -> Object:
        return {"labelSelector": {"matchLabels": {"app": dice.one("a", "b")}}, "topologyKey": dice.one(ZONE, HOST)}

    def rule() -> Object:
        required = {"requiredDuringSchedulingIgnoredDuringExecution": [term()]}
        weighted = {"weight": dice.one(1, 50), "podAffinityTerm": term()}
        return dice.weighted(
            (4, {}), (1, required), (1, {"preferredDuringSchedulingIgnoredDuringExecution": [weighted]})
        )

    def add_pod() -> None:
        number = next(numbers)
        spread = term() | dice.some(
            maxSkew=(1, 1, 2), whenUnsatisfiable=("DoNotSchedule", "ScheduleAnyway"), nodeTaintsPolicy=(None, "Honor")
        )
        spec = dice.some(topologySpreadConstraints=(None, None, [spread]), tolerations=(None, None, [{"key": "t"}]))
        spec["affinity"] = only_on(*story.nodes) | {"podAffinity": rule(), "podAntiAffinity": rule()}
        # No two pods have the same priority, so that the order of scheduling and of preemption is defined.
        spec["priorityClassName"] = f"level-{dice.one(0, 20, 40) + number}"
        pod = story.template("ready", "ready", "ready-slow", **spec)
        requests = dice.some(cpu=("200m", "500m", "900m", "1300m"), memory=("300Mi", "1Gi", "3Gi"))
        ports = dice.weighted((5, None), (1, [{"containerPort": 80, "hostPort": 8000}]))
        pod["spec"]["containers"][0] |= {"resources": {"requests": requests}, "ports": ports}
        story.create("Pod", f"p{number}", metadata={"labels": {"app": dice.one("a", "b")}}, spec=pod["spec"])

    def taint() -> None:
        story.taint([dice.one(*story.nodes)], dice.one(None, "NoSchedule", "PreferNoSchedule", "NoExecute"))

    for cpu in ("1100m", "1750m", "2900m"):
        story.add_node(cpu, zone=dice.one("a", "b"))
    if dice.one(True, False):
        story.create("PodDisruptionBudget", spec={"selector": SELECTOR, "minAvailable": dice.one(1, 2)})
    story.rest += 1
    story.play(
        12,
        (14, add_pod),
        (2, story.tick),
        (2, taint),
        (2, lambda: story.touch("delete", "exit 0", "relabel")),
        # Upstream retries a preemption without any delay while deletions are refused.
        refuse="podsbinding.CREATE",
        hold="Pod",
    )


def only_on(*nodes: str) -> Object:
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]} for name in nodes]
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
