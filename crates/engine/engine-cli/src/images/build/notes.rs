//! Says why pods do not run the image that was just built.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_bootstrap::{DataDir, User, named};
use coracle_client::{Client, DynamicApi, Kubeconfig, ListParams};
use coracle_image::{ImageRecord, Reference};
use coracle_location::ClusterLocation;

/// A note is not worth a longer wait.
const LIST_TIME_MAX: Duration = Duration::from_secs(10);
const PODS_MAX: u32 = 1000;
const WORKLOADS_MAX: usize = 20;

/// Under sudo, returns a note if the user's own context is a cluster with another image store.
pub(super) fn other_cluster(data_dir: &DataDir) -> Option<String> {
    let user = User::find(&std::env::var("SUDO_UID").ok()?).filter(|_| !coracle_rootless::is_inside())?;
    let config = user.owner.impersonate(|| Kubeconfig::load(&user.home.join(".kube/config")).ok()).ok()??;
    let theirs = coracle_bootstrap::data_dir_of(&config, None).filter(|dir| !has_images_of(dir, data_dir))?;

    let remedy = if theirs.starts_with(&user.home) { "build without sudo" } else { "pass that as --data-dir" };
    let here = data_dir.root().display();
    Some(format!(
        "the image is in {here}, but the current cluster of {} is in {}: {remedy}.",
        user.name,
        theirs.display()
    ))
}

/// Returns a note if the current context is a named cluster of another user.
pub(super) fn other_owner(engine: &DataDir, cluster: &DataDir) -> Option<String> {
    let note = format!(
        "the current cluster, in {}, runs another user's images: build as that user.",
        cluster.root().display()
    );
    (!has_images_of(cluster.root(), engine)).then_some(note)
}

fn has_images_of(cluster: &Path, engine: &DataDir) -> bool {
    let is_default = engine.root() == coracle_location::default_data_dir(true);
    cluster == engine.root() || (is_default && cluster.starts_with(named::home(!coracle_rootless::is_inside())))
}

/// Returns a note if pods of the running cluster still run what one of the `tags` meant before.
pub(super) async fn stale_workloads(
    data_dir: &DataDir,
    location: &ClusterLocation,
    image: &ImageRecord,
    tags: &[Reference],
) -> Option<String> {
    data_dir.lock_holder()?;
    let config = Kubeconfig::load(&data_dir.admin_kubeconfig()).ok()?.client_config(None, data_dir.root()).ok()?;
    let api = DynamicApi::all(&Client::connect(config, "coracle").ok()?, &Gvr::new("", "v1", "pods"));
    let params = ListParams { limit: PODS_MAX, ..ListParams::default() }.fields("status.phase=Running");
    let list = tokio::time::timeout(LIST_TIME_MAX, api.list_page(&params)).await.ok()?.ok()?;
    let list: Value = coracle_json::from_slice(&list).ok()?;

    let stale = list["items"].items().iter().filter(|pod| is_stale(pod, image, tags));
    let lines: BTreeSet<String> = stale.map(|pod| remedy(pod, &flags_of(location))).collect();
    let lines = lines.into_iter().take(WORKLOADS_MAX).reduce(|all, line| all + "\n  " + &line)?;
    Some(format!("pods still run the previous image of this name. To replace them:\n  {lines}"))
}

fn is_stale(pod: &Value, image: &ImageRecord, tags: &[Reference]) -> bool {
    let is_tagged = |it: &&Value| Reference::parse(it.str_at(&["image"])).is_ok_and(|name| tags.contains(&name));
    let specs = pod["spec"]["containers"].items().iter().chain(pod["spec"]["initContainers"].items().iter());
    let names: Vec<&Value> = specs.filter(is_tagged).map(|container| &container["name"]).collect();

    let statuses =
        pod["status"]["containerStatuses"].items().iter().chain(pod["status"]["initContainerStatuses"].items().iter());
    let mut ids = statuses.filter(|status| names.contains(&&status["name"])).map(|status| status.str_at(&["imageID"]));
    pod["metadata"]["deletionTimestamp"].is_null()
        && ids.any(|id| !id.is_empty() && !image.is_id(id) && !image.digests.contains(id))
}

fn remedy(pod: &Value, flags: &str) -> String {
    let owner =
        pod["metadata"]["ownerReferences"].items().iter().find(|it| it["controller"] == true).unwrap_or(&Value::Null);
    let hash = format!("-{}", pod.str_at(&["metadata", "labels", "pod-template-hash"]));
    let name = owner.str_at(&["name"]);
    let workload = match owner.kind() {
        // The author of a pod chooses the reference, and the line is pasted into a shell.
        _ if !coracle_api_meta::names::is_dns1123_subdomain(name).is_empty() => None,
        "ReplicaSet" => name.strip_suffix(&hash).map(|name| format!("deployment/{name}")),
        kind @ ("StatefulSet" | "DaemonSet") => Some(format!("{}/{name}", kind.to_lowercase())),
        _ => None,
    };
    match workload {
        Some(workload) => format!("coracle kubectl rollout restart {workload} -n {}{flags}", pod.namespace()),
        None => format!("# create pod/{} in namespace {} again", pod.name(), pod.namespace()),
    }
}

/// Returns the flags that select the same cluster.
fn flags_of(location: &ClusterLocation) -> String {
    let text = |path: &Option<std::path::PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let given = [
        ("data-dir", text(&location.data_dir)),
        ("kubeconfig", text(&location.kubeconfig)),
        ("context", location.context.clone()),
    ];
    given
        .into_iter()
        .filter_map(|(flag, value)| Some(format!(" --{flag} '{}'", value?.replace('\'', r"'\''"))))
        .collect()
}
