"""The stories of Deployments, StatefulSets, DaemonSets, Jobs, CronJobs and HPAs."""

import itertools
import re
import time

from api import Object, timestamp
from control_plane import ControlPlane
from story import Choice, Story
from view import View

SELECTOR = {"matchLabels": {"app": "a"}}
# A Job's back-off after its first and its second failure, with a margin.
BACK_OFF_SECONDS = (12, 22)


def deployment(story: Story) -> None:
    dice = story.dice

    def strategy() -> Object:
        limits = dice.one((1, 0), (0, 1), (2, 1), ("25%", "25%"), ("50%", "10%"), (3, 2), (0, "10%"), ("100%", 0), None)
        return update_strategy(limits, otherwise="Recreate")

    def note() -> Object:
        return {"annotations": {dice.one("kubernetes.io/change-cause", "note"): dice.one("x", "y", None)}}

    story.add_node()
    spec = {"replicas": dice.one(1, 2, 3, 5), "strategy": strategy()}
    if dice.random() < 0.2:
        spec["progressDeadlineSeconds"] = 5
        story.rest += 7
    roll_out(
        story,
        "Deployment",
        spec,
        (5, lambda: story.patch("Deployment", spec={"replicas": dice.one(0, 1, 2, 4, 6)})),
        (2, lambda: story.patch("Deployment", spec={"paused": dice.one(True, False)})),
        (1, lambda: story.patch("Deployment", spec={"strategy": strategy()})),
        (1, lambda: story.patch("Deployment", metadata=note())),
        (1, lambda: story.touch("delete", kind="ReplicaSet")),
        refuse="replicasets.CREATE replicasets.UPDATE",
        hold="ReplicaSet",
    )


def statefulset(story: Story) -> None:
    dice = story.dice

    def strategy() -> Object:
        partition = dice.one(None, 0, 0, 0, 1, 2, 5)
        rolling = None if partition is None else {"partition": partition}
        return {"updateStrategy": {"type": "RollingUpdate" if rolling else "OnDelete", "rollingUpdate": rolling}}

    def retention() -> Object:
        policy = dice.some(whenDeleted=("Retain", "Delete"), whenScaled=("Retain", "Delete"))
        return {"persistentVolumeClaimRetentionPolicy": policy}

    story.add_node()
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = dice.one([], [{"metadata": {"name": "data"}, "spec": claim}])
    spec = dice.some(replicas=(1, 2, 3, 4), podManagementPolicy=("OrderedReady", "Parallel"))
    story.works_without_pods = spec["podManagementPolicy"] != "Parallel"
    roll_out(
        story,
        "StatefulSet",
        spec | strategy() | retention() | {"serviceName": "web", "volumeClaimTemplates": claims},
        (5, lambda: story.patch("StatefulSet", spec={"replicas": dice.one(0, 1, 2, 3, 5)})),
        (2, lambda: story.patch("StatefulSet", spec=strategy())),
        (1, lambda: story.patch("StatefulSet", spec={"ordinals": {"start": dice.one(0, 1, 3)}})),
        (2 * len(claims), lambda: story.patch("StatefulSet", spec=retention())),
        (len(claims), lambda: story.touch("delete", kind="PersistentVolumeClaim")),
        refuse="controllerrevisions.CREATE persistentvolumeclaims.CREATE",
        hold="ControllerRevision" + " PersistentVolumeClaim" * len(claims),
        # The claims stay unbound, so their pods bypass the scheduler.
        pod={"nodeName": story.nodes[0], "tolerations": None} if claims else {},
    )


def daemonset(story: Story) -> None:
    dice = story.dice

    def strategy() -> Object:
        limits = dice.one((0, 1), (1, 0), (0, 2), ("50%", 0), (0, "100%"), ("100%", 0), None)
        return {"updateStrategy": update_strategy(limits, otherwise="OnDelete")}

    def label_nodes() -> None:
        labels = {"story": dice.one(story.name, story.name, None)}
        for node in story.nodes:
            story.patch("Node", node, None if node == story.nodes[-1] else 0, metadata={"labels": labels})

    for view in story.views:
        view.alike_nodes = re.compile(r"STORY\.n\d")
    for _ in range(dice.one(1, 1, 3)):
        story.add_node()
    roll_out(
        story,
        "DaemonSet",
        strategy(),
        (2, lambda: story.patch("DaemonSet", spec=strategy())),
        (3, lambda: story.taint(story.nodes, dice.one(None, None, "NoSchedule", "NoExecute"))),
        (2, label_nodes),
        refuse="controllerrevisions.CREATE",
        hold="ControllerRevision",
    )


def job(story: Story) -> None:
    dice = story.dice
    restart_policy = dice.one("Never", "Never", "Never", "OnFailure")
    spec = job_spec(story, restart_policy)
    waits = list(BACK_OFF_SECONDS)

    def fail() -> None:
        exits = ["restart"] if restart_policy == "OnFailure" else ["exit 1", "exit 1", "exit 2", "exit 3", "exit 4"]
        if waits:
            wait = waits.pop(0)
            story.touch("delete", "evict", *exits, rest=wait)
            if any("deletionTimestamp" in pod["metadata"] for pod in story.views[0].all("Pod")):
                story.tick(wait)

    def resize() -> None:
        count = dice.one(0, 1, 2, 4)
        is_elastic = "completionMode" in spec and dice.one(True, False)
        story.patch("Job", spec={"parallelism": count} | ({"completions": count} if is_elastic else {}))

    story.add_node()
    if dice.random() < 0.3:
        story.create("ResourceQuota", spec={"hard": {dice.one("pods", "count/pods"): 2}})
    # Upstream collects the changes of a Job's pods for a second.
    story.rest += 1
    # It is a race in both clusters whether a deleted pod that exits with 0 at once counts as failed.
    is_awaited = "podReplacementPolicy" in spec or "podFailurePolicy" in spec
    scripts = ("ready", "gated", "ready-slow", "ready-clean" if is_awaited else "ready", "ready-slow-clean")
    story.create(
        "Job", spec=spec | {"template": story.template(*scripts, restartPolicy=restart_policy, tolerations=None)}
    )
    story.play(
        7,
        (6, lambda: story.touch("exit 0")),
        (5, fail),
        (3, story.tick),
        (3, lambda: story.patch("Job", spec={"suspend": dice.one(True, False, False)})),
        (2, resize),
        (1, lambda: story.patch("Job", spec={"activeDeadlineSeconds": 1})),
        refuse="pods.CREATE pods.CREATE pods.UPDATE",
        hold="Pod Job",
    )
    story.delete("Job")
    story.tick()


def job_spec(story: Story, restart_policy: str) -> Object:
    dice = story.dice
    is_indexed = dice.one(True, False)
    spec = dice.some(
        parallelism=(1, 2, 3),
        completions=(2, 3, 5) if is_indexed else (None, 0, 1, 3, 5),
        backoffLimit=(None, 0, 1, 2),
        suspend=(None, None, True),
        podReplacementPolicy=(None, "Failed"),
        ttlSecondsAfterFinished=(None, None, None, 0),
    )
    if is_indexed:
        rule = dice.one(None, None, {"succeededCount": 2}, {"succeededIndexes": "0-1", "succeededCount": 1})
        spec |= {"completionMode": "Indexed", "successPolicy": rule and {"rules": [rule]}}
    if restart_policy == "Never" and is_indexed and dice.one(True, False):
        spec |= dice.some(backoffLimitPerIndex=(0, 1, 1), maxFailedIndexes=(None, 0, 1))
    if restart_policy == "Never" and dice.one(True, False):
        actions = {2: "FailJob", 3: "Ignore", 4: "FailIndex" if "backoffLimitPerIndex" in spec else "Count"}
        rules = [{"action": it, "onExitCodes": {"operator": "In", "values": [code]}} for code, it in actions.items()]
        disrupted = [{"type": "DisruptionTarget", "status": "True"}]
        rules.append({"action": dice.one("Ignore", "Count"), "onPodConditions": disrupted})
        spec["podFailurePolicy"] = {"rules": rules}
    return spec


def cronjob(story: Story) -> None:
    dice = story.dice
    hours = itertools.count(int(time.time()) // 3600 - 20)

    def fall_due() -> None:
        """Makes the controller believe that it has missed one run, each time a later one."""
        hour = next(hours)
        story.patch("CronJob", rest=0, spec={"schedule": f"0 {hour % 24} * * *"})
        story.patch("CronJob", "app/status", status={"lastScheduleTime": timestamp(hour * 3600 - 60)})

    def options() -> Object:
        return dice.some(
            concurrencyPolicy=("Allow", "Forbid", "Replace"),
            successfulJobsHistoryLimit=(0, 1, 3),
            failedJobsHistoryLimit=(0, 1),
            suspend=(False, False, False, True),
            startingDeadlineSeconds=(None, None, 100_000, 100_000, 60),
        )

    story.add_node()
    story.rest += 1
    jobs = {"spec": {"backoffLimit": 0, "template": story.template("ready", restartPolicy="Never")}}
    story.create("CronJob", spec=options() | {"schedule": "0 0 29 2 *", "timeZone": "Etc/UTC", "jobTemplate": jobs})
    story.play(
        8,
        (5, fall_due),
        (4, lambda: story.touch("exit 0", "exit 1")),
        (2, lambda: story.patch("CronJob", spec=options())),
        (1, lambda: story.touch("delete", kind="Job")),
        refuse="jobs.CREATE pods.CREATE",
        hold="Job Pod",
    )


def autoscaler(story: Story) -> None:
    dice = story.dice

    def set_load() -> None:
        millicores = dice.one(0, 60, 150, 330, 700)

        def action(_: ControlPlane, view: View) -> None:
            view.millicores = millicores

        story.do(f"load {millicores}m", action)

    def rules() -> Object:
        policies = [
            {"type": kind, "value": value, "periodSeconds": 1800} for kind, value in (("Pods", 2), ("Percent", 60))
        ]
        selected = ("Max", "Min", "Max", "Disabled")
        return dice.some(stabilizationWindowSeconds=(0, 0, 3000), selectPolicy=selected, policies=(policies,))

    def spec() -> Object:
        utilization = {"type": "Utilization", "averageUtilization": dice.one(50, 80, 150)}
        source = {"name": "cpu", "target": dice.one(utilization, {"type": "AverageValue", "averageValue": "70m"})}
        of_pod = {"type": "Resource", "resource": source}
        of_container = {"type": "ContainerResource", "containerResource": source | {"container": "c"}}
        behavior = dice.one(None, {"scaleUp": rules(), "scaleDown": rules()})
        limits = dice.some(minReplicas=(1, 2), maxReplicas=(3, 5, 7))
        return limits | {"metrics": [dice.one(of_pod, of_container)], "behavior": behavior}

    story.add_node()
    resources = dice.one(None, None, {"requests": {"cpu": "200m"}}, {"requests": {"memory": "100Mi"}})
    template = story.template("gated", resources=resources)
    story.create("Deployment", spec={"replicas": dice.one(1, 3), "selector": SELECTOR, "template": template})
    set_load()
    story.tick()

    story.rest += 4
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "app"}
    story.create("HorizontalPodAutoscaler", spec=spec() | {"scaleTargetRef": target})
    story.play(
        6,
        (4, set_load),
        (4, story.tick),
        (1, lambda: story.touch("flip")),
        (1, lambda: story.patch("HorizontalPodAutoscaler", spec=spec())),
        (1, lambda: story.patch("Deployment", spec={"replicas": dice.one(0, 2, 8)})),
        refuse="pods.CREATE",
        hold="Pod",
    )


def nodes(story: Story) -> None:
    """Deletes the node of a workload. There is one node at a time, so that the scheduler has no choice."""
    dice = story.dice
    kind = dice.one("Deployment", "StatefulSet", "DaemonSet", "Job")
    template = story.template("ready", "gated", "ready-slow", restartPolicy="Never" if kind == "Job" else None)
    spec = {"parallelism": 2, "backoffLimit": dice.one(0, 1)} if kind == "Job" else {"selector": SELECTOR}
    if kind in ("Deployment", "StatefulSet"):
        spec["replicas"] = dice.one(1, 2, 3)
    # Each deletion takes a minute.
    deletions = [True] * 2

    def replace_node() -> None:
        if not story.nodes:
            story.add_node()
            story.settle(story.rest)
        elif deletions and deletions.pop():
            story.delete_node(story.nodes[0])
        else:
            story.tick()

    story.add_node()
    story.rest += 1
    story.create("Service", "web", rest=0, spec={"selector": {"app": "a"}, "ports": [{"port": 80}]})
    story.create(kind, spec=spec | {"template": template})
    story.play(
        5,
        (5, replace_node),
        (1, story.tick),
        (2, lambda: story.touch("flip") if kind == "Job" else story.touch("delete", "flip", "exit 1")),
        # The delay after a refusal would grow during that minute.
        refuse="",
        hold="Pod",
    )


def roll_out(
    story: Story, kind: str, spec: Object, *choices: Choice, refuse: str, hold: str, pod: Object | None = None
) -> None:
    """Tells what the kinds with revisions have in common, with a Service and a PDB that follow the pods."""
    dice = story.dice
    scripts = ["ready", "gated", "gated", "gated-slow", "ready-slow", "never"]
    verbs = ["delete", "evict", "flip", "flip", "exit 1", "exit 0"]
    if story.works_without_pods:
        scripts.append("refused")
        # The pod keeps a name that a StatefulSet needs.
        verbs.append("relabel")
    templates = [story.template("ready", "ready-slow", "gated", **pod or {})]
    spec |= {"selector": SELECTOR} | dice.some(revisionHistoryLimit=(None, None, 0, 1))
    if dice.random() < 0.15:
        spec["minReadySeconds"] = 3
        story.rest += 3

    def update() -> None:
        templates.append(story.template(*scripts, **pod or {}))
        story.patch(kind, spec={"template": templates[-1]})

    def replace() -> None:
        story.delete(kind)
        story.tick()
        if not story.works_without_pods:
            # The old pods would keep names that the new StatefulSet needs.
            story.end_faults()
            story.tick()
        # Upstream's DaemonSet takes an orphan with its own template generation for updated, whatever the template.
        generation = {"deprecated.daemonset.template.generation": str(100 * next(story.versions))}
        metadata = {"annotations": generation} if kind == "DaemonSet" else {}
        story.create(kind, metadata=metadata, spec=spec | {"template": dice.one(*templates)})

    if dice.one(True, False):
        options = dice.some(
            clusterIP=(None, "None"),
            publishNotReadyAddresses=(None, None, True),
            trafficDistribution=(None, "PreferClose", "PreferSameNode"),
        )
        story.create("Service", "web", rest=0, spec={"selector": {"app": "a"}, "ports": [{"port": 80}]} | options)
    if dice.one(True, False):
        budget = {"selector": SELECTOR, dice.one("minAvailable", "maxUnavailable"): dice.one(0, 1, 2, "34%", "100%")}
        story.create("PodDisruptionBudget", spec=budget | dice.some(unhealthyPodEvictionPolicy=(None, "AlwaysAllow")))
    story.create(kind, spec=spec | {"template": templates[0]})
    story.play(
        9,
        (5, update),
        (7, story.tick),
        (2, lambda: story.patch(kind, spec={"template": dice.one(*templates)})),
        (3, lambda: story.touch(*verbs)),
        (1, replace),
        *choices,
        refuse=f"pods.CREATE pods.CREATE pods.DELETE {refuse}",
        hold=f"Pod Pod {kind} {hold}",
    )


def update_strategy(limits: tuple[int | str, int | str] | None, otherwise: str) -> Object:
    if limits is None:
        return {"type": otherwise, "rollingUpdate": None}
    return {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": limits[0], "maxUnavailable": limits[1]}}
