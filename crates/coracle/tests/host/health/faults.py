"""Breaks one random thing that it finds on the machine. Each function returns what it has done.

It changes only the machine's own namespaces and the cluster's data directory.
"""

import json
import os
import re
import signal
import subprocess
from pathlib import Path
from random import Random

from cluster import DATA, Cluster, Failure, Object


def sh(command: str) -> str:
    done = subprocess.run(command, shell=True, capture_output=True, text=True)
    if done.returncode:
        raise Failure(f"{command}: {done.stderr}")
    return done.stdout


def do(command: str) -> str:
    sh(command)
    return command


def mount_points() -> set[Path]:
    return {Path(line.split()[4]) for line in Path("/proc/self/mountinfo").read_text().splitlines()}


# Those that the machine had before the cluster.
FOREIGN_MOUNTS = mount_points()


def own_entries(directory: Path, mounts: set[Path]) -> list[Path]:
    """Leaves out mount points and links, which may lead to files of others."""
    if not directory.is_dir():
        return []
    return sorted(path for path in directory.iterdir() if path not in mounts and not path.is_symlink())


def some_path(random: Random) -> Path:
    mounts = mount_points()
    entries = own_entries(DATA, mounts)
    # A directory holds more that can break.
    path = random.choice(entries + 3 * [entry for entry in entries if entry.is_dir()])
    while (entries := own_entries(path, mounts)) and random.random() < 0.75:
        path = random.choice(entries)
    return path


def remove(path: Path, mounts: set[Path]) -> None:
    if not path.is_dir():
        return path.unlink(missing_ok=True)
    for entry in own_entries(path, mounts):
        remove(entry, mounts)
    for link in filter(Path.is_symlink, path.iterdir()):
        link.unlink()
    if not any(path.iterdir()):
        path.rmdir()


def file(random: Random, _: Cluster) -> str:
    path = some_path(random)
    if path.is_file() and path.stat().st_nlink == 1 and random.random() < 0.4:
        os.truncate(path, 0)
        return f"empty {path}"
    remove(path, mount_points())
    return f"remove {path}"


def process(random: Random, _: Cluster) -> str:
    pids = sorted(int(path.name) for path in Path("/proc").glob("[0-9]*"))
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ") for pid in pids}
    # The older ones keep the machine's namespaces alive.
    pid = random.choice([pid for pid in pids if pid > os.getpid() and commands[pid]])
    sent = random.choice([signal.SIGKILL, signal.SIGSTOP])
    os.kill(pid, sent)
    return f"{sent.name} to {commands[pid]:.100}"


def links() -> list[str]:
    return [link["ifname"] for link in json.loads(sh("ip -json link"))]


def routes() -> list[str]:
    return [route["dst"] for route in json.loads(sh("ip -json route"))]


def link(random: Random, _: Cluster) -> str:
    changes = ["link set {} down", "link delete {}", "address flush dev {}", "link set {} arp off"]
    changes += ["link set {} mtu 68", "link set {} nomaster"]
    return do("ip " + random.choice(changes).format(random.choice(links())))


def route(random: Random, _: Cluster) -> str:
    changes = ["route delete {}", "route replace blackhole {}", "route replace {} dev eth0", "rule add to {} prohibit"]
    return do("ip " + random.choice(changes).format(random.choice(routes())))


def sysctl(random: Random, _: Cluster) -> str:
    # These belong to the network namespace. Some others below `net` are the host's.
    root = Path("/proc/sys/net/ipv4")
    pattern = random.choice(["ip_*", "tcp_*", "conf/all/*", f"conf/{random.choice(links())}/*"])
    path = random.choice(sorted(path for path in root.glob(pattern) if path.stat().st_mode & 0o200))
    value = path.read_text().strip()
    if not value.isdigit():
        raise Failure(f"{path} is no number")
    path.write_text("1" if value == "0" else "0")
    return f"{path} from {value} to {path.read_text().strip()}"


def mount(random: Random, _: Cluster) -> str:
    own = sorted(path for path in mount_points() - FOREIGN_MOUNTS if not path.is_relative_to("/sys"))
    if random.random() < 0.4:
        return do(f"umount --lazy '{random.choice(own)}'")
    path = some_path(random)
    return do(random.choice([f"mount --bind -o ro '{path}' '{path}'", f"mount -t tmpfs -o size=4k full '{path}'"]))


def built_in_object(random: Random, cluster: Cluster) -> str:
    groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in cluster.call("GET", "/apis")["groups"]]
    root = random.choice(["/api/v1"] * 6 + groups)
    resources = [it for it in cluster.call("GET", root)["resources"] if {"list", "delete"} <= set(it["verbs"])]
    for plural in random.sample([it["name"] for it in resources if it["name"] != "events"], len(resources) // 2):
        found = [item["metadata"] for item in cluster.call("GET", f"{root}/{plural}")["items"]]
        if found := [metadata for metadata in found if "canary" not in json.dumps(metadata)]:
            metadata = random.choice(found)
            namespace = f"/namespaces/{metadata['namespace']}" if "namespace" in metadata else ""
            path = f"{root}{namespace}/{plural}/{metadata['name']}"
            cluster.call("DELETE", path)
            return f"delete {path}"
    raise Failure(f"no object in {root}")


def firewall(random: Random, _: Cluster) -> str:
    port = random.choice(sorted(set(re.findall(r":(\d+) ", sh("ss -Hlntu")))))
    net = random.choice([net for net in routes() if net != "default"])
    device = random.choice(links())
    matches = [f"ip saddr {net}", f"ip daddr {net}", f"iifname {device}", f"oifname {device}", f"th dport {port}"]
    matches += ["meta l4proto tcp", "meta l4proto udp", "ct state new", "ct status dnat"]
    hook = random.choice(["prerouting", "input", "forward", "output", "postrouting"])
    chain = f"type filter hook {hook} priority {random.choice([-150, 0, 10])}; {random.choice(matches)} drop;"
    return do(f"nft 'table inet site {{ chain site {{ {chain} }}; }}'")


ADMISSION = "/apis/admissionregistration.k8s.io/v1"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
DEFAULT_CLASS = "storageclass.kubernetes.io/is-default-class"


def create(cluster: Cluster, path: str, fields: Object) -> str:
    cluster.call("POST", path, {"metadata": {"name": "fault"}, **fields})
    return f"create in {path}: {json.dumps(fields)}"


def kubectl(cluster: Cluster, command: str) -> str:
    if (done := cluster.run("kubectl", *command.split())).returncode:
        raise Failure(f"kubectl {command}: {done.stderr}")
    return f"kubectl {command}"


def rule(resource: str, operations: list[str]) -> Object:
    return {"apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource], "operations": operations}


def policy(cluster: Cluster, kind: str, resource: str, spec: Object, binding: Object) -> str:
    constraints = {"matchConstraints": {"resourceRules": [rule(resource, ["CREATE"])]}}
    done = create(cluster, f"{ADMISSION}/{kind}admissionpolicies", {"spec": {**spec, **constraints}})
    create(cluster, f"{ADMISSION}/{kind}admissionpolicybindings", {"spec": {"policyName": "fault", **binding}})
    return done


def mutation(cluster: Cluster, field: str, value: str) -> str:
    patch = {"expression": f"[JSONPatch{{op: 'add', path: '/spec/{field}', value: {value}}}]"}
    spec = {"reinvocationPolicy": "Never", "mutations": [{"patchType": "JSONPatch", "jsonPatch": patch}]}
    return policy(cluster, "mutating", "pods", spec, {})


def dead_webhook(random: Random, cluster: Cluster) -> str:
    """Covers one of the writes that a new pod needs."""
    resources = ["pods", "pods/binding", "pods/status", "endpointslices"]
    resources += ["persistentvolumeclaims", "persistentvolumeclaims/status", "persistentvolumes"]
    hook = {
        "name": "dead.fault.test",
        "clientConfig": {"url": "https://127.0.0.1:1"},
        "rules": [rule(random.choice(resources), ["CREATE", "UPDATE"])],
        "failurePolicy": random.choice(["Fail", "Fail", "Ignore"]),
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    kind = random.choice(["validating", "mutating"])
    return create(cluster, f"{ADMISSION}/{kind}webhookconfigurations", {"webhooks": [hook]})


def admission(random: Random, cluster: Cluster) -> str:
    match random.randrange(6):
        case 0 | 1:
            return dead_webhook(random, cluster)
        case 2:
            resource = random.choice(["pods", "pods/binding", "persistentvolumes"])
            spec = {"validations": [{"expression": random.choice(["false", "object.absent == 1"])}]}
            return policy(cluster, "validating", resource, spec, {"validationActions": ["Deny"]})
        case 3:
            return mutation(cluster, random.choice(["dnsPolicy", "runtimeClassName", "serviceAccountName"]), "'gone'")
        case 4:
            return kubectl(cluster, f"create quota fault --hard {random.choice(['pods=0', 'limits.cpu=1'])}")
        case _:
            return kubectl(cluster, "label namespace default pod-security.kubernetes.io/enforce=restricted")


def placement(random: Random, cluster: Cluster) -> str:
    match random.randrange(4):
        case 0:
            return kubectl(cluster, "cordon --selector kubernetes.io/os=linux")
        case 1:
            effect = random.choice(["NoSchedule", "NoExecute", "PreferNoSchedule"])
            return kubectl(cluster, f"taint nodes --all fault=true:{effect}")
        case 2:
            fields = {"nodeSelector": "{'pool': 'gone'}", "schedulerName": "'gone'"}
            return mutation(cluster, *random.choice(list(fields.items())))
        case _:
            limit = {"type": "Container", "defaultRequest": {random.choice(["cpu", "memory"]): "9T"}}
            return create(cluster, "/api/v1/namespaces/default/limitranges", {"spec": {"limits": [limit]}})


def provisioning(random: Random, cluster: Cluster) -> str:
    if random.random() < 0.25:
        return kubectl(cluster, f"annotate --overwrite storageclass local-path {DEFAULT_CLASS}=false")

    own = cluster.call("GET", f"{CLASSES}/local-path")["provisioner"]
    nowhere = [{"matchLabelExpressions": [{"key": "pool", "values": ["gone"]}]}]
    fields = {
        "metadata": {"name": "fault", "annotations": {DEFAULT_CLASS: "true"}},
        "provisioner": random.choice(["gone.test", "kubernetes.io/no-provisioner", own]),
        "volumeBindingMode": random.choice(["Immediate", "WaitForFirstConsumer"]),
        "allowedTopologies": random.choice([[], nowhere]),
    }
    return create(cluster, CLASSES, fields)


KINDS = [file, file, process, link, route, sysctl, mount, built_in_object, firewall, admission, placement, provisioning]


def break_something(random: Random, cluster: Cluster) -> str:
    """Draws again while the kernel or the API refuses the change."""
    kind = random.choice(KINDS)
    for _ in range(50):
        try:
            return kind(random, cluster)
        except (Failure, OSError) as error:
            refusal = error
    raise refusal
