"""Backs up a generated installation, harms it, restores it, and compares the whole cluster with the backup.

    judge.py ADDRESS SEED [FORM...]

The rules:
- Each object is as in the backup. One outside of the namespace may be named instead, and then the exit code is 3.
- A replacement leaves nothing newer in the namespace, and the command that it prints brings the newer state back.
- Pods stop gracefully, and none sees two versions at once. The pods of other namespaces keep running.
- The worker and a watching client agree with the API.
"""

import random
import re
import sys
import time
from pathlib import Path

import chart
from cluster import Cluster, Object, Watcher, coracle, path_of, serve_webhook, succeeds, wait_for

Objects = dict[str, Object]
# Controllers and machines make these from other objects.
DERIVED = {"CertificateSigningRequest", "ControllerRevision", "CSINode", "Endpoints", "EndpointSlice", "IPAddress"}
DERIVED |= {"Lease", "Node", "PersistentVolume", "Pod", "ReplicaSet"}
REPLACE = "--namespace shop --replace"


def essence(item: Object, objects: Objects) -> Object:
    """Returns what a user would miss of an object."""
    metadata = item["metadata"]
    fields = {key: value for key, value in item.items() if key != "status" or "example.test" in item["apiVersion"]}
    fields["metadata"] = {key: metadata.get(key) for key in ["labels", "annotations", "finalizers"]}
    uids = {other["metadata"]["uid"] for other in objects.values()} if "ownerReferences" in metadata else set()
    fields["owners"] = [(it["kind"], it["name"], it["uid"] in uids) for it in metadata.get("ownerReferences", [])]
    if item["kind"] == "Deployment":
        # Its controller counts a return to the older template as a new revision.
        fields["metadata"]["annotations"] = metadata.get("annotations", {}) | {"deployment.kubernetes.io/revision": ""}
    if item["kind"] == "PersistentVolumeClaim":
        fields["metadata"]["annotations"] = None
        fields["spec"] = item["spec"] | {"volumeName": None}
    return fields


def essences(objects: Objects) -> Objects:
    def is_derived(item: Object) -> bool:
        return item["kind"] in DERIVED or any(it["kind"] == "Pod" for it in item["metadata"].get("ownerReferences", []))

    return {path: essence(item, objects) for path, item in objects.items() if not is_derived(item)}


def differences(saved: Objects, now: Objects, excuses: str, keeps_volumes: bool = False) -> list[str]:
    then, found = essences(saved), essences(now)
    problems = [f"{path} is newer than the backup" for path in found if path not in then and "/shop/" in path]
    for path, wanted in then.items():
        name = "/".join(filter(None, (saved[path]["metadata"].get(key) for key in ["namespace", "name"])))
        may_differ = keeps_volumes or "/shop/" not in path
        is_named = may_differ and re.search(rf"\b{wanted['kind']} {re.escape(name)}\b", excuses)
        if found.get(path) != wanted and not is_named:
            changed = {key: (value, found[path].get(key)) for key, value in wanted.items()} if path in found else {}
            problems.append(f"{path} is gone, or differs: {[it for it in changed.values() if it[0] != it[1]]}")
    return problems


class Judge:
    def __init__(self, address: str, seed: int) -> None:
        self.seed = seed
        self.choice = random.Random(seed)
        self.version = 1
        self.backups = 0
        Path("reports").mkdir()
        self.cluster = Cluster(address)
        print(succeeds("token create --print-join-command"), "The worker can join.", flush=True)
        self.watcher = Watcher(self.cluster)

        self.apply([chart.make("v1 Namespace", "neighbor"), *chart.writer("Deployment", "neighbor/web", 1, "worker")])
        self.apply([chart.webhook("operator", serve_webhook(self.cluster), ["apps"], ["CREATE"])])

    def apply(self, objects: list[Object]) -> None:
        for item in objects:
            path = path_of(item)
            if owner := self.cluster.get(item.pop("owner")) if "owner" in item else None:
                reference = {key: owner[key] for key in ["apiVersion", "kind"]} | {"controller": True}
                reference |= {key: owner["metadata"][key] for key in ["name", "uid"]}
                item["metadata"]["ownerReferences"] = [reference]
            if item.get("immutable"):
                self.cluster.delete(path)
            if self.cluster.get(path):
                self.cluster.write("PATCH", path, item)
            else:
                self.cluster.write("POST", path.rpartition("/")[0], item)

    def install(self, version: int) -> None:
        self.cluster.delete(path_of(chart.own_webhook()))
        objects = chart.release(self.seed, version)
        for path in set(map(path_of, chart.release(self.seed, self.version))) - set(map(path_of, objects)):
            if "helm.release" not in path:
                self.cluster.delete(path)
        self.version = version
        self.apply([chart.make("v1 Namespace", "shop"), *objects, *chart.of_users(), chart.own_webhook()])
        self.settle()

        for pod in self.pods("shop"):
            self.apply([chart.owned(chart.make(f"{chart.CUSTOM} Report", f"shop/{pod['metadata']['uid']}"), pod)])
        # The application migrates its data.
        for directory in self.volumes().values():
            (directory / "next").write_text(f"{version}\n")
            (directory / "next").rename(directory / "version")
        seen = f"sees {version} {version} {version}"
        wait_for("the migration", lambda: [str(it) for it in map(self.reports, self.pods("shop")) if it[-1] != seen])

    def pods(self, namespace: str) -> list[Object]:
        pods = self.cluster.call("GET", f"/api/v1/namespaces/{namespace}/pods")["items"]
        return [pod | {"apiVersion": "v1", "kind": "Pod"} for pod in pods]

    def volumes(self) -> dict[str, Path]:
        """Returns the directory of each PVC of `shop`."""
        volumes = self.cluster.call("GET", "/api/v1/persistentvolumes")["items"]
        paths = {it["metadata"]["name"]: Path(it["spec"]["local"]["path"]) for it in volumes}
        claims = self.cluster.call("GET", "/api/v1/namespaces/shop/persistentvolumeclaims")["items"]
        return {it["metadata"]["name"]: paths[it["spec"]["volumeName"]] for it in claims}

    @staticmethod
    def reports(pod: Object) -> list[str]:
        file = Path("reports", pod["metadata"]["uid"])
        return file.read_text().splitlines() if file.exists() else []

    def disagreements(self) -> list[str]:
        """Compares the API with the workloads' specs, and with what runs on the nodes."""
        problems = self.watcher.problems()
        pods = self.pods("shop") + self.pods("neighbor")
        for kind in ["deployments", "statefulsets"]:
            for workload in self.cluster.call("GET", f"/apis/apps/v1/{kind}")["items"]:
                template = workload["spec"]["template"]
                own = [it for it in pods if template["metadata"]["labels"].items() <= it["metadata"]["labels"].items()]
                if [it["spec"]["containers"][0]["env"] for it in own] != [template["spec"]["containers"][0]["env"]]:
                    problems.append(f"{workload['metadata']['name']} lacks its one pod")

        for pod in pods:
            status = pod["status"].get("containerStatuses", [{}])[0]
            reports = self.reports(pod)
            restarts = reports.count("started") - 1
            is_counted = pod["spec"].get("nodeName") != "worker" or status.get("restartCount") == restarts
            runs = reports and reports[-1].startswith("sees") and "deletionTimestamp" not in pod["metadata"]
            if not (status.get("ready") and runs and is_counted):
                problems.append(f"{pod['metadata']['name']} has {pod['status']}, and reports {reports[-3:]}")

        known = {pod["metadata"]["uid"] for pod in pods}
        others = [it for it in Path("reports").iterdir() if it.name not in known and "stopped" not in it.read_text()]
        return problems + [f"pod {file.name} was killed, or still runs" for file in others]

    def settle(self) -> None:
        wait_for("the cluster disagrees with its API", self.disagreements)

    def back_up(self) -> None:
        self.install(self.version)
        self.backups += 1
        self.file = f"{self.backups}.backup"
        self.saved = self.cluster.read_all()
        self.rows = self.read_rows()
        succeeds(f"backup --volumes {self.file}")

    def read_rows(self) -> dict[str, str]:
        return {name: (directory / "rows").read_text() for name, directory in self.volumes().items()}

    def restore(self, arguments: str) -> str:
        """Returns the output if the exit code says that something is not back."""
        process = coracle(arguments)
        self.output = process.communicate()[0]
        print(f"$ coracle {arguments}\n{self.output}", flush=True)
        assert process.returncode in (0, 3), f"exit code {process.returncode}"
        return self.output if process.returncode == 3 else ""

    def compare(self, saved: Objects, rows: dict[str, str], excuses: str) -> None:
        self.settle()
        wait_for("the cluster is not as in the backup", lambda: differences(saved, self.cluster.read_all(), excuses))
        for name, text in self.read_rows().items():
            assert text.startswith(rows[name]), f"PVC {name} has lost rows"

    def compare_with_backup(self, excuses: str) -> None:
        self.compare(self.saved, self.rows, excuses)
        neighbors = {pod["metadata"]["uid"] for pod in self.pods("neighbor")}
        assert neighbors <= {item["metadata"]["uid"] for item in self.saved.values()}, "another namespace was stopped"

    def upgrade(self) -> None:
        print("The release is upgraded.", flush=True)
        self.install(self.version + 1)

    def kill_midway(self, arguments: str) -> str:
        """Kills a restore after some writes to the cluster, and returns its output."""

        def revision() -> int:
            return int(self.cluster.call("GET", "/api/v1/namespaces")["metadata"]["resourceVersion"])

        end = revision() + self.choice.randint(1, 70)
        process = coracle(arguments)
        while process.poll() is None and revision() < end:
            time.sleep(0.02)
        process.kill()
        output = process.communicate()[0]
        print(f"$ coracle {arguments}  # killed\n{output}", flush=True)
        if process.returncode >= 0:
            self.settle()
        return output

    def replace(self) -> None:
        version = self.version
        self.upgrade()
        upgraded = self.cluster.read_all()
        command = f"restore {self.file} {REPLACE}"
        self.restore(f"{command} --dry-run")
        assert f"delete Secret sh.helm.release.v1.app.v{self.version}" in self.output
        assert not differences(upgraded, self.cluster.read_all(), ""), "the dry run has changed something"
        known = {file.name: len(file.read_text().splitlines()) for file in Path("reports").iterdir()}
        directories = self.volumes()

        output = self.kill_midway(command)
        self.compare_with_backup(self.restore(command))
        # The backup itself has rows of this version if an earlier restore took back only the objects.
        added = [text.removeprefix(self.rows[name]) for name, text in self.read_rows().items()]
        assert all(f" {self.version}\n" not in text for text in added), "a volume has newer rows"

        way_back = re.findall(r"coracle (restore \S+ --namespace shop --replace.*)", output + self.output)[0]
        last_rows = {name: (directory / "rows").read_text() for name, directory in directories.items()}
        self.compare(upgraded, last_rows, self.restore(way_back))
        if self.choice.random() < 0.5:
            self.compare_with_backup(self.restore(command))
            self.version = version

        for file in Path("reports").iterdir():
            lines = file.read_text().splitlines()[known.get(file.name, 0) :]
            assert all(len(set(it.split())) == 2 for it in lines if "sees" in it), f"a pod saw two times: {lines}"

    def lose(self, paths: list[str]) -> None:
        print("Deleted:", *paths, flush=True)
        for path in [path_of(chart.own_webhook()), *paths]:
            self.cluster.delete(path)
        wait_for("the deletion", lambda: [path for path in paths if self.cluster.get(path)])

        # The garbage collector has finished, and no volume is about to be removed.
        def leftovers() -> list[str]:
            objects = self.cluster.read_all()
            owners = {path: essence(item, objects)["owners"] for path, item in objects.items()}
            claims = {it["spec"].get("volumeName") for it in objects.values() if it["kind"] == "PersistentVolumeClaim"}
            volumes = [it for it in objects.values() if it["kind"] == "PersistentVolume"]
            doomed = [it for it in volumes if it["spec"]["persistentVolumeReclaimPolicy"] == "Delete"]
            return (
                [path for path, item in objects.items() if "deletionTimestamp" in item["metadata"]]
                + [path for path, references in owners.items() if not all(exists for *_, exists in references)]
                + [it["metadata"]["name"] for it in doomed if it["metadata"]["name"] not in claims]
            )

        wait_for("the garbage collector", leftovers)
        command = f"restore {self.file} --namespace shop"
        # A volume that an earlier restore has retained would need the user's choice.
        excuses = self.restore(f"{command} --prefer-backup")
        self.compare_with_backup(excuses)
        self.restore(command)
        assert "Nothing was changed" in self.output and REPLACE in self.output

    def uninstall(self) -> None:
        paths = [path_of(item) for item in reversed(chart.release(self.seed, self.version))]
        self.lose(paths + self.choice.choice([[], ["/api/v1/namespaces/shop"]]))

    def damage(self) -> None:
        # A PVC in use would not go, and a CRD would wait for the finalizer of its object.
        objects = chart.release(self.seed, self.version)
        paths = [path_of(it) for it in objects if it["kind"] != "PersistentVolumeClaim" and it != objects[0]]
        self.lose(self.choice.sample(paths, 4))

    def lose_volumes(self) -> None:
        for directory in self.volumes().values():
            directory.rename(f"{directory.parent.parent}/lost-{self.backups}-{directory.name}")
        excuses = self.restore(f"restore {self.file} --volumes")
        for pod in self.pods("shop"):
            self.cluster.delete(path_of(pod))
        self.compare_with_backup(excuses)

    def restart_neighbor(self) -> None:
        """Makes the status in the backup wrong."""
        [pod] = self.pods("neighbor")
        count = self.reports(pod).count("started")
        Path("reports", pod["metadata"]["uid"] + ".crash").touch()
        wait_for("a restart", lambda: ["not yet"] if self.reports(pod).count("started") == count else [])
        self.settle()

    def replace_all(self) -> None:
        version = self.version
        self.upgrade()
        self.restart_neighbor()
        self.cluster.stop()
        outputs = ""
        for _ in range(self.choice.randint(1, 2)):
            self.restore(f"restore {self.file} --replace")
            outputs += self.output
        self.cluster.start("")
        self.version = version
        self.settle()

        # The volumes do not go back, so what describes them may stay, if it is named.
        def problems() -> list[str]:
            return differences(self.saved, self.cluster.read_all(), outputs, keeps_volumes=True)

        wait_for("the cluster is not as in the backup", problems)

    def lose_control_plane(self) -> None:
        self.restart_neighbor()
        self.cluster.stop()
        succeeds("reset --keep-engine=false --yes --keep-volumes")
        print(self.cluster.start(f"--from {self.file}"), flush=True)
        self.compare_with_backup("")

    def check_itself(self) -> None:
        """The deliberate bug: a restore that forgets a right in another namespace, and does not say so."""
        now = self.cluster.read_all()
        path = f"/apis/{chart.RBAC}/namespaces/kube-system/rolebindings/app"
        assert [it.split()[0] for it in differences(now, {k: v for k, v in now.items() if k != path}, "")] == [path]


def main() -> None:
    address, seed, *forms = sys.argv[1:]
    judge = Judge(address, int(seed))
    if not forms:
        forms = ["replace", "uninstall", "damage", "lose_volumes", "replace_all", "lose_control_plane"]
        judge.choice.shuffle(forms)

    for form in forms:
        print(f"== {form}", flush=True)
        judge.back_up()
        getattr(judge, form)()
    judge.check_itself()


main()
