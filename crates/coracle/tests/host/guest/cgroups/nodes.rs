//! The two nodes in the guest, and their control plane outside it. Each side's pods are in a namespace of its name.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use coracle_guest::File;
use coracle_guest::worker::{TOKEN_ARGUMENTS, UP_FLAGS, Worker};
use coracle_json::{Value, json};
use coracle_testkit::{
    Cluster, ImageSpec, busybox_files, coracle_binary, enter_private_host, try_wait_for, write_layout,
};

use super::record::{self, has_condition};
use crate::guest::{IMAGE, TIMEOUT};

/// Upstream's node and Coracle's.
pub const SIDES: [&str; 2] = ["theirs", "ours"];
/// Paths below `target`, and in the guest.
const PROGRAMS: [(&str, &str); 3] = [
    ("conda-forge/bin/kubelet", "/srv/kubelet"),
    ("containerd/usr/bin", "/srv/containerd"),
    ("runc/usr/sbin/runc", "/usr/sbin/runc"),
];

pub struct Nodes {
    worker: Worker,
    cluster: Cluster,
}

impl Nodes {
    pub fn start() -> Result<Self> {
        enter_private_host();
        let arguments = UP_FLAGS.map(str::to_owned).into();
        let options = coracle_testkit::Options { binary: coracle_binary().into(), arguments, ..Default::default() };
        let mut cluster = Cluster::new(options)?;

        // With this command, the image also serves as the `pause` image.
        let image = ImageSpec { cmd: vec!["sleep".to_owned(), "9999".to_owned()], ..busybox_files()? };
        let layout = write_layout(&cluster.scratch().join("image"), IMAGE, &image)?;
        let mut files = vec![File { source: layout, target: "/srv/image".to_owned() }];
        for (source, target) in PROGRAMS {
            let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target").join(source);
            let source = source.canonicalize().with_context(|| format!("{target}: run scripts/setup --slow"))?;
            files.push(File { source, target: target.to_owned() });
        }
        let worker = Worker::boot(Path::new(coracle_binary()), files)?;

        cluster.up()?;
        let token = cluster.coracle(&TOKEN_ARGUMENTS)?;
        worker.join(&String::from_utf8(token.stdout)?, "--node-name ours")?;
        let nodes = Self { worker, cluster };
        let kubeconfig = nodes.kubectl("default", &["config", "view", "--flatten"]);
        nodes.run(&format!("coracle image load /srv/image; cat >/srv/kubeconfig <<END\n{kubeconfig}\nEND"))?;
        nodes.run(&format!("image={IMAGE}\n{}", include_str!("upstream.sh")))?;
        for side in SIDES {
            nodes.kubectl(side, &["create", "namespace", side]);
            nodes.kubectl(side, &["wait", "--for=create", "serviceaccount/default", "--timeout=10m"]);
        }
        Ok(nodes)
    }

    /// Runs a script in the guest.
    pub fn run(&self, script: &str) -> Result<String> {
        self.worker.0.ok(script, TIMEOUT)
    }

    /// Creates the pod on both sides. Upstream's node has no pod network, so it is never Ready.
    pub fn create(&self, name: &str, spec: &Value) {
        for side in SIDES {
            let mut spec = spec.clone();
            spec["nodeName"] = json!(side);
            spec["hostNetwork"] = json!(true);
            spec["tolerations"] = json!([{"operator": "Exists"}]);
            spec["automountServiceAccountToken"] = json!(false);
            spec["terminationGracePeriodSeconds"] = json!(1);
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
            self.cluster.kubectl(side).apply(&pod.to_string());
        }
    }

    /// Resizes the container `main` on both sides, and waits. Resizes that overlap would compete for the node's CPU in any order.
    pub fn resize(&self, name: &str, resources: &Value) -> Result<()> {
        println!("resize {name} {resources}");
        let patch = json!({"spec": {"containers": [{"name": "main", "resources": resources}]}});
        for side in SIDES {
            self.kubectl(side, &["patch", "pod", name, "--subresource=resize", "--patch", &patch.to_string()]);
        }
        self.wait_until_at_rest()
    }

    pub fn delete_pods(&self) -> Result<()> {
        for side in SIDES {
            self.kubectl(side, &["delete", "pods", "--all", "--wait=false"]);
        }
        SIDES.into_iter().try_for_each(|side| self.wait_for_pods(side, "no pods", <[Value]>::is_empty))
    }

    /// Restarts both kubelets, and waits until they have written the status of every pod again.
    pub fn restart_kubelets(&self) -> Result<()> {
        self.run("systemctl stop coracle kubelet")?;
        let unready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}).to_string();
        for side in SIDES {
            for pod in self.kubectl(side, &["get", "pods", "--output=name"]).lines() {
                self.kubectl(side, &["patch", pod, "--subresource=status", "--patch", &unready]);
            }
        }
        self.run("systemctl start coracle kubelet")?;
        self.wait_until_at_rest()
    }

    /// Waits until all pods are Ready, and their kubelets have acted on their specs.
    pub fn wait_until_at_rest(&self) -> Result<()> {
        let is_at_rest = |pod: &Value| {
            has_condition(pod, "Ready")
                && !has_condition(pod, "PodResizeInProgress")
                && pod["status"]["observedGeneration"] == pod["metadata"]["generation"]
        };
        SIDES
            .into_iter()
            .try_for_each(|side| self.wait_for_pods(side, "pods at rest", |pods| pods.iter().all(is_at_rest)))
    }

    /// Returns the facts about a side's cgroups.
    pub fn record(&self, side: &str) -> Result<String> {
        let output = self.run(&format!("set -- {}\n{}", root_of(side), record::SCRIPT))?;
        Ok(record::facts(&output, &self.pods(side)?))
    }

    /// Returns the directory of the cgroup that has this name in the facts.
    pub fn cgroup_of(&self, side: &str, name: &str) -> Result<String> {
        let pods = self.pods(side)?;
        let all = self.run(&format!("find {} -type d", root_of(side)))?;
        let found = all.lines().find(|cgroup| record::name_of(cgroup, &pods) == name);
        Ok(found.with_context(|| format!("no cgroup for {name} in:\n{all}"))?.to_owned())
    }

    /// Prints what helps to explain a failure.
    pub fn print_state(&self) {
        let logs = self.run("for unit in coracle kubelet containerd; do journalctl -n 20 -o cat -u $unit; done");
        eprintln!("{}", logs.unwrap_or_else(|error| format!("{error:#}")));
        eprintln!("{}", self.kubectl("default", &["get", "pods", "--all-namespaces"]));
    }

    fn wait_for_pods(&self, side: &str, what: &str, is_done: impl Fn(&[Value]) -> bool) -> Result<()> {
        try_wait_for(&format!("{side}: {what}"), TIMEOUT, || {
            let pods = self.pods(side)?;
            ensure!(is_done(&pods), "{}", Value::from_iter(pods.iter().map(|pod| pod["status"].clone())));
            Ok(())
        })
    }

    fn pods(&self, side: &str) -> Result<Vec<Value>> {
        let list: Value =
            coracle_json::from_str(&self.kubectl(side, &["get", "--raw", &format!("/api/v1/namespaces/{side}/pods")]))?;
        Ok(list["items"].as_array().into_iter().flatten().cloned().collect())
    }

    fn kubectl(&self, namespace: &str, arguments: &[&str]) -> String {
        self.cluster.kubectl(namespace).ok(arguments)
    }
}

fn root_of(side: &str) -> &'static str {
    if side == "ours" { "/sys/fs/cgroup/kubepods" } else { "/sys/fs/cgroup/kubepods.slice" }
}
