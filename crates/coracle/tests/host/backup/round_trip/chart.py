"""Generates installations like those of real charts."""

import random
from pathlib import Path

from cluster import Object, path_of

RBAC = "rbac.authorization.k8s.io/v1"
CUSTOM = "example.test/v1"
HOOKS = "admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration"
ANY_OBJECT = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
STORAGE = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}


def make(kind: str, name: str, **fields: object) -> Object:
    """`kind` is `API_VERSION KIND`, and `name` may have a namespace."""
    version, kind = kind.split()
    namespace, _, name = name.rpartition("/")
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def owned(item: Object, owner: Object) -> Object:
    """The owner's UID is filled in when the object is created."""
    return item | {"owner": path_of(owner)}


def crd(kind: str, scope: str) -> Object:
    plural = f"{kind.lower()}s"
    version = {"name": "v1", "served": True, "storage": True, "schema": ANY_OBJECT}
    spec = {"group": "example.test", "scope": scope, "names": {"plural": plural, "kind": kind}, "versions": [version]}
    return make("apiextensions.k8s.io/v1 CustomResourceDefinition", f"{plural}.example.test", spec=spec)


def webhook(name: str, client: Object, resources: list[str], operations: list[str]) -> Object:
    rule = {"apiGroups": ["example.test"], "apiVersions": ["v1"], "operations": operations, "resources": resources}
    hook = {"name": f"{name}.example.test", "clientConfig": client, "rules": [rule], "sideEffects": "None"}
    return make(HOOKS, name, webhooks=[hook | {"admissionReviewVersions": ["v1"]}])


def rights(prefix: str, name: str, rule: Object) -> list[Object]:
    """Returns a role, and its binding to the account of `shop`."""
    role = make(f"{RBAC} {prefix}Role", name, rules=[rule])
    reference = {"apiGroup": RBAC.split("/")[0], "kind": role["kind"], "name": role["metadata"]["name"]}
    account = {"kind": "ServiceAccount", "name": "app", "namespace": "shop"}
    return [role, make(f"{RBAC} {prefix}RoleBinding", name, roleRef=reference, subjects=[account])]


def writer(kind: str, name: str, version: int, node: str) -> list[Object]:
    """Returns settings, and a workload that runs writer.sh on them and on a volume."""
    namespace, short = name.split("/")
    uid = {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}
    container = {
        "name": "writer",
        "image": "images.test/busybox:1.0",
        "command": ["sh", "-c", Path(__file__).with_name("writer.sh").read_text().replace("$", "$$")],
        "env": [uid, {"name": "VERSION", "value": str(version)}],
        "volumeMounts": [{"name": it, "mountPath": f"/{it}"} for it in ["data", "settings", "reports"]],
    }
    volumes = [
        {"name": "settings", "configMap": {"name": short}},
        {"name": "reports", "hostPath": {"path": str(Path("reports").resolve())}},
    ]
    pod = {"containers": [container], "volumes": volumes, "nodeSelector": {"kubernetes.io/hostname": node}}
    labels = {"writer": short}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}

    objects = [make("v1 ConfigMap", name, data={"version": f"{version}\n"})]
    if kind == "StatefulSet":
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": STORAGE}]
    else:
        spec["strategy"] = {"type": "Recreate"}
        volumes.append({"name": "data", "persistentVolumeClaim": {"claimName": short}})
        objects.append(make("v1 PersistentVolumeClaim", f"{namespace}/{short}", spec=STORAGE))
    return [*objects, make(f"apps/v1 {kind}", name, spec=spec)]


def operator(choice: random.Random, version: int) -> list[Object]:
    """Returns a custom resource with its dependents."""
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}
    scaler = {"scaleTargetRef": target, "maxReplicas": 1 + version}
    candidates = [
        [make("autoscaling/v2 HorizontalPodAutoscaler", "shop/app", spec=scaler)],
        [make("policy/v1 PodDisruptionBudget", "shop/app", spec={"minAvailable": version})],
        [make("v1 Secret", "shop/app", stringData={"password": str(version)})],
        [make("v1 Service", "shop/app", spec={"type": "NodePort", "ports": [{"port": 80 + version}]})],
        writer("Deployment", "shop/operated", version, choice.choice(["first", "worker"])),
    ]
    parts = [part for group in choice.sample(candidates, choice.randint(1, 3)) for part in group]

    spec = {"version": version, f"since{version}": True, "creates": [path_of(choice.choice(parts[-1:] + parts[:1]))]}
    app = make(f"{CUSTOM} App", "shop/app", spec=spec, status={"applied": version})
    app["metadata"]["finalizers"] = choice.choice([[], ["example.test/clean-up"]])
    return [app, *(owned(part, app) for part in parts)]


def release(seed: int, version: int) -> list[Object]:
    """Returns the objects of one version of the release in `shop`, in the order of their creation."""
    choice = random.Random(seed)
    verbs = ["get", "list", "watch"][: 1 + version % 3]
    objects = [
        crd("App", "Namespaced"),
        crd("Guard", "Cluster"),
        crd("Report", "Namespaced"),
        make("v1 ServiceAccount", "shop/app"),
        *rights("Cluster", "app", {"apiGroups": ["example.test"], "resources": ["*"], "verbs": verbs}),
        *rights("", "kube-system/app", {"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs}),
        *writer(choice.choice(["StatefulSet", "Deployment"]), "shop/db", version, choice.choice(["first", "worker"])),
        make("v1 Secret", f"shop/sh.helm.release.v1.app.v{version}", stringData={"release": str(version)}),
        make("v1 ConfigMap", "shop/constants", immutable=True, data={"version": str(version)}),
        *operator(choice, version),
    ]
    if choice.random() < 0.5:
        objects += writer("StatefulSet", f"shop/cache{version}", version, choice.choice(["first", "worker"]))
    if choice.random() < 0.5:
        objects += rights("", f"neighbor/app{version}", {"apiGroups": [""], "resources": ["pods"], "verbs": verbs})
    if choice.random() < 0.5:
        objects.append(make("scheduling.k8s.io/v1 PriorityClass", f"app{version}", value=version))

    # An installation without Helm has only what its namespace refers to, or what refers to its namespace.
    if choice.random() < 0.5 or any(item["kind"] == "PriorityClass" for item in objects):
        for item in objects:
            item["metadata"]["annotations"] = {"meta.helm.sh/release-namespace": "shop"}
    return objects


def of_users() -> list[Object]:
    """Returns what users make of the release's CRDs."""
    return [make(f"{CUSTOM} Guard", "strict", spec={"denies": "all"}), make(f"{CUSTOM} Report", "neighbor/own")]


def own_webhook() -> Object:
    """Returns a webhook that the namespace serves. It never responds, as if its pods were stopped."""
    service = {"service": {"namespace": "shop", "name": "hooks"}}
    return webhook("engine", service, ["apps", "guards"], ["CREATE", "UPDATE", "DELETE"])
