"""Generates a pod and its life. A container's name starts with its kind: init, sidecar, main or ephemeral."""

import os

from api import Object
from judge import Dice
from twin import PROBES, SCRIPT

# The name of a method of `Twin`, and its arguments.
Step = tuple[object, ...]

GATE = "example.com/gate"
IMAGE, OTHER_IMAGE = os.environ["IMAGES"].split()


class Life:
    def __init__(self, dice: Dice) -> None:
        self.dice = dice
        self.inits = [f"{dice.one('i', 's')}{index}" for index in range(dice.one(0, 0, 1, 1, 2))]
        self.mains = [f"m{index}" for index in range(dice.one(1, 1, 2))]
        names = self.inits + self.mains
        self.containers = {name: self.random_container(name, 8000 + index) for index, name in enumerate(names)}
        self.spec = {
            "initContainers": [self.containers[name] for name in self.inits],
            "containers": [self.containers[name] for name in self.mains],
            "restartPolicy": dice.one("Always", "OnFailure", "Never"),
            "readinessGates": dice.weighted((6, []), (1, [{"conditionType": GATE}])),
            "terminationGracePeriodSeconds": 8,
            "volumes": [
                {"name": "control", "hostPath": {"path": "@DIR"}},
                {"name": "map", "configMap": {"name": "@NAME", "optional": dice.random() < 0.3}},
            ],
        }

    def steps(self) -> list[Step]:
        dice = self.dice
        steps: list[Step] = []
        for name in self.inits:
            if name.startswith("i") and dice.random() < 0.4:
                steps.append(self.random_step())
            if name.startswith("i") and dice.random() < 0.9:
                steps.append(("exit", [name], 0))
        steps += [self.random_step() for _ in range(dice.randint(2, 4))]
        if dice.random() < 0.4:
            steps.append(("exit", self.mains, 0))

        deadline = ("patch", {"spec": {"activeDeadlineSeconds": 1}})
        return [*steps, dice.one(("delete",), ("delete", 6), ("evict",), deadline)]

    def crash(self) -> Step:
        return ("exit", [self.dice.one(*self.inits, *self.mains, *self.mains)], self.dice.one(0, 1, 42))

    def random_step(self) -> Step:
        dice = self.dice
        name = dice.one(*self.inits, *self.mains, *self.mains)
        image = {"name": name, "image": dice.one(OTHER_IMAGE, OTHER_IMAGE, "images.test/missing:1.0")}
        condition = {"type": GATE, "status": dice.one("True", "False")}
        disruption = {"type": "DisruptionTarget", "status": dice.one("True", "False"), "reason": "Tester"}
        return dice.weighted(
            (4, self.crash()),
            (1, ("patch", {"spec": {"initContainers" if name in self.inits else "containers": [image]}})),
            (2, ("configure", dice.one(None, None, {"key": "two"}, {"other": "three"}))),
            (1, ("tell", name, 'say "sees $KEY $(cat /map /map/key 2>/dev/null)"')),
            (1, ("debug", plain_container(f"e{dice.randrange(2)}"))),
            (1, ("patch", {"status": {"conditions": [disruption]}}, "/status")),
            (3 * len(self.spec["readinessGates"]), ("patch", {"status": {"conditions": [condition]}}, "/status")),
            (3 * ("livenessProbe" in self.containers[name]), ("fail_liveness", name)),
            (2 * ("readinessProbe" in self.containers[name]), ("set_probe", name, "readiness", dice.random() < 0.3)),
        )

    def random_container(self, name: str, port: int) -> Object:
        dice = self.dice
        container = plain_container(name, dice.one("0", "0", "143", "ignore"), str(port))
        if name.startswith("s"):
            container["restartPolicy"] = "Always"
        elif dice.random() < 0.25:
            container["restartPolicy"] = dice.one("Never", "OnFailure", *["Always"] * name.startswith("m"))
            codes = {"operator": dice.one("In", "NotIn"), "values": [dice.one(0, 42)]}
            container |= dice.some(restartPolicyRules=(None, [{"action": "Restart", "exitCodes": codes}]))

        if not name.startswith("i"):
            for probe in (it for it in PROBES if dice.random() < 0.35):
                # Upstream restarts a container whose liveness probe fails before its exit is noticed.
                failures = {"startup": 60, "liveness": 5, "readiness": 2}[probe]
                get = {"path": f"/{name}.{probe}", "port": port}
                timing = {"periodSeconds": 1, "timeoutSeconds": 10, "failureThreshold": failures}
                container[f"{probe}Probe"] = {"httpGet": get} | timing
            if "livenessProbe" in container:
                # On a busy machine, the server may need some seconds to listen.
                container["livenessProbe"]["initialDelaySeconds"] = 4
            hooks = {"postStart": "true", "preStop": dice.one("true", "false", "sleep 60")}
            container["lifecycle"] = {it: hook(it, then) for it, then in hooks.items() if dice.random() < 0.3}

        use = dice.weighted((5, "none"), (3, "volume"), (2, "variable"))
        if use == "volume":
            container["volumeMounts"].append({"name": "map", "mountPath": "/map"} | dice.some(subPath=(None, "key")))
        elif use == "variable":
            selector = {"name": "@NAME", "key": "key", "optional": dice.random() < 0.3}
            container["env"].append({"name": "KEY", "valueFrom": {"configMapKeyRef": selector}})
        return container


def plain_container(name: str, on_term: str = "0", port: str = "") -> Object:
    variables = {"NAME": name, "ON_TERM": on_term, "PORT": port}
    return {
        "name": name,
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": ["sh", "-c", SCRIPT],
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "volumeMounts": [{"name": "control", "mountPath": "/control"}],
    }


def hook(name: str, then: str) -> Object:
    return {"exec": {"command": ["sh", "-c", f'echo "$NAME {name}" >>/control/journal; {then}']}}
