//! Names a node's cgroups after their pods and containers, so that the records of two nodes can be compared.

use std::collections::BTreeSet;

use coracle_json::Value;

/// The script whose output [`facts`] reads.
pub const SCRIPT: &str = include_str!("record.sh");

/// Returns a line `NAME: FACT` for each line of `output`, and one for each cgroup's parent.
pub fn facts(output: &str, pods: &[Value]) -> String {
    let is_pending = pods.iter().any(|pod| has_condition(pod, "PodResizePending"));
    let mut facts = BTreeSet::new();
    for (cgroup, fact) in output.lines().filter_map(|line| line.split_once(' ')) {
        // This default shows only that the controller is enabled, which systemd undoes after the last pod.
        if pods.is_empty() && fact == "cpuset.cpus.partition member" {
            continue;
        }

        let name = name_of(cgroup, pods);
        let is_class_weight = name == "burstable" && fact.starts_with("cpu.weight");
        let note = if is_pending && is_class_weight { ", with a pending resize" } else { "" };
        facts.insert(format!("{name}: {fact}{note}"));
        if let Some((parent, _)) = cgroup.rsplit_once('/') {
            facts.insert(format!("{name}: parent {}", name_of(parent, pods)));
        }
    }
    Vec::from_iter(facts).join("\n")
}

/// Returns `POD`, `POD/CONTAINER`, `POD/sandbox`, a QoS class, or else the last part of the path.
pub fn name_of(cgroup: &str, pods: &[Value]) -> String {
    // The driver systemd has a suffix, the parent's name as a prefix, and underscores in UIDs.
    let last = cgroup.rsplit('/').next().unwrap_or_default().trim_end_matches(".slice");
    let path = cgroup.replace('_', "-");
    let Some(pod) = pods.iter().find(|pod| path.contains(text(&pod["metadata"]["uid"]))) else {
        return last.trim_start_matches("kubepods-").to_owned();
    };
    let pod_name = text(&pod["metadata"]["name"]);
    if last.replace('_', "-").contains(text(&pod["metadata"]["uid"])) {
        return pod_name.to_owned();
    }

    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].as_array());
    let has_id =
        |status: &&Value| text(&status["containerID"]).split_once("://").is_some_and(|(_, id)| last.contains(id));
    let container = lists.into_iter().flatten().flatten().find(has_id);
    format!("{pod_name}/{}", container.map_or("sandbox", |status| text(&status["name"])))
}

/// Returns whether a condition of the pod is true.
pub fn has_condition(pod: &Value, name: &str) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == name && condition["status"] == "True")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
