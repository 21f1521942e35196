"""Installs the admission policies of policies.yaml, under which the servers then take the generated writes."""

import time
from pathlib import Path

import yaml
from client import Server
from values import Object

POLICIES: Object = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
GROUP = "admissionregistration.k8s.io"
WAIT_SECONDS_MAX = 180


def mutation(short: Object) -> Object:
    if "apply" in short:
        return {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": short["apply"]}}
    return {"patchType": "JSONPatch", "jsonPatch": {"expression": short["patch"]}}


def manifests(name: str, short: Object) -> tuple[Object, Object]:
    """Returns a policy and its binding."""
    spec = {key: value for key, value in short.items() if key not in ("rule", "actions")}
    spec["matchConstraints"] = {"resourceRules": [short["rule"] | {"apiVersions": ["v1"]}]}
    bound: Object = {"policyName": name}
    bound["matchResources"] = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}}
    if "paramKind" in short:
        parameter = POLICIES["parameter"]["metadata"]["name"]
        bound["paramRef"] = {"name": parameter, "namespace": "kube-system", "parameterNotFoundAction": "Deny"}
    if "mutations" in short:
        spec = {"reinvocationPolicy": "Never"} | spec | {"mutations": list(map(mutation, short["mutations"]))}
    else:
        bound["validationActions"] = short.get("actions", ["Deny"])
    return {"metadata": {"name": name}, "spec": spec}, {"metadata": {"name": name}, "spec": bound}


def create(server: Server, path: str, manifest: Object) -> None:
    answer = server.send("create", path, manifest)
    assert answer.accepted, answer


def wait_until_enforced(server: Server) -> None:
    """The policies of Widgets are created last, and need the parameter and the schema of the CRD."""
    path = "/apis/example.test/v1/namespaces/default/widgets?dryRun=All"
    widget = {"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"name": "probe"}}
    end = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        mutated = server.send("create", path, widget | {"spec": {"limits": {}}}).body
        refused = server.send("create", path, widget | {"spec": {"limits": {}, "args": ["a", "b"]}}).body
        if "policy" in mutated.get("spec", {}).get("tags", []) and "too many arguments" in refused.get("message", ""):
            return
        assert time.monotonic() < end, f"the policies are not enforced: {mutated} {refused}"
        time.sleep(0.5)


def install_policies(servers: list[Server]) -> list[str]:
    """Returns the kinds that the policies match, once both servers enforce them."""
    for server in servers:
        create(server, "/api/v1/namespaces/kube-system/configmaps", POLICIES["parameter"])
        for phase in ("mutating", "validating"):
            # Kubernetes 1.34 has mutating policies only as a beta.
            is_stable = server.send("get", f"/apis/{GROUP}/v1/{phase}admissionpolicies").accepted
            path = f"/apis/{GROUP}/{'v1' if is_stable else 'v1beta1'}/{phase}admission"
            for name, short in POLICIES[phase].items():
                policy, binding = manifests(name, short)
                create(server, f"{path}policies", policy)
                create(server, f"{path}policybindings", binding)

    for server in servers:
        wait_until_enforced(server)
    return list(POLICIES["kinds"])
