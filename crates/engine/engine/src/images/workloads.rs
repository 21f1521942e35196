//! Reads the names of the images that a cluster's pods use, or will use after a restart, a scale-up or a rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_api_meta::Gvr;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, DynamicApi, Kubeconfig, ListParams};
use coracle_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The groups and resources that hold a pod's spec.
const RESOURCES: [(&str, &str); 10] = [
    ("apps", "deployments"),
    ("apps", "statefulsets"),
    ("apps", "daemonsets"),
    ("apps", "replicasets"),
    ("apps", "controllerrevisions"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
    ("", "replicationcontrollers"),
    ("", "podtemplates"),
    ("", "pods"),
];

/// Returns `None` unless a control plane runs in `data_dir` and lists all its workloads. Blocks.
pub(super) fn image_names(data_dir: &DataDir) -> Option<BTreeSet<String>> {
    data_dir.lock_holder()?;
    let kubeconfig = Kubeconfig::load(&data_dir.admin_kubeconfig()).ok()?;
    let config = kubeconfig.client_config(None, data_dir.root()).ok()?;

    // The caller's thread may be that of another runtime.
    let read = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        runtime.block_on(async {
            let client = Client::connect(config, "coracle").ok()?;
            tokio::time::timeout(TIMEOUT, list(&client)).await.ok()?.ok()
        })
    };
    coracle_tasks::spawn_thread("workloads", read).ok()?.join().ok()?
}

async fn list(client: &Client) -> coracle_client::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for (group, resource) in RESOURCES {
        let api = DynamicApi::all(client, &Gvr::new(group, "v1", resource));
        for object in api.list(&ListParams::default()).await? {
            add_names(&object, &mut names);
        }
    }
    Ok(names)
}

fn add_names(object: &Value, names: &mut BTreeSet<String>) {
    let status = &object["status"];
    let is_end = |name: &Value| matches!(name.as_str(), Some("Succeeded" | "Failed" | "Complete"));
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    if is_end(&status["phase"]) || conditions.any(|it| is_end(&it["type"]) && it["status"].as_str() == Some("True")) {
        return;
    }

    let paths = [
        "/spec",
        "/spec/template/spec",
        "/spec/jobTemplate/spec/template/spec",
        "/data/spec/template/spec",
        "/template/spec",
    ];
    for spec in paths.into_iter().filter_map(|path| object.pointer(path)) {
        let entries = |list: &str| spec[list].as_array().into_iter().flatten();
        let containers = ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(entries);
        let images = containers.map(|it| &it["image"]).chain(entries("volumes").map(|it| &it["image"]["reference"]));
        names.extend(images.filter_map(Value::as_str).map(str::to_owned));
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn every_pod_template_names_its_images_until_it_has_ended() {
        let pod = json!({"spec": {"initContainers": [{"image": "a"}], "containers": [{"image": "b"}],
            "volumes": [{"image": {"reference": "c"}}, {"emptyDir": {}}]}});
        let owner = json!({"spec": {"template": pod.clone()}});
        let with_status = |object: &Value, status: Value| json!({"spec": object["spec"].clone(), "status": status});
        let complete = |status: &str| json!({"conditions": [{"type": "Complete", "status": status}]});

        for (object, expected) in [
            (with_status(&pod, json!({"phase": "Pending"})), "abc"),
            (with_status(&pod, json!({"phase": "Succeeded"})), ""),
            (with_status(&owner, complete("False")), "abc"),
            (with_status(&owner, complete("True")), ""),
            (json!({"spec": {"jobTemplate": owner.clone()}}), "abc"),
            (json!({"data": owner.clone()}), "abc"),
            (json!({"template": pod.clone()}), "abc"),
        ] {
            let mut names = BTreeSet::new();
            add_names(&object, &mut names);
            assert_eq!(String::from_iter(names), expected, "{object}");
        }
    }
}
