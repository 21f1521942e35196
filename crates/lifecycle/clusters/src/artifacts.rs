//! What `cluster run` prints and keeps after a failure.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_client::{Client, DynamicApi, ListParams};
use coracle_json::json;
use coracle_kubectl::{Connection, Discovery, Flags, to_yaml};

use crate::cluster::Cluster;
use crate::complain;

const TIME_MAX: Duration = Duration::from_secs(180);
/// The end of each container's log that is kept.
const LOG_QUERY: &str = "tailLines=20000&limitBytes=10485760";

/// Prints what `why -A` says, and with `parent` saves the cluster's state in a new directory there.
/// If the failure `has_known_cause`, it does not say that no fault was found.
pub(crate) async fn diagnose(cluster: &Cluster, parent: Option<&Path>, has_known_cause: bool) {
    let dir = parent.map(|parent| parent.join(cluster.name.to_string()));
    let result = tokio::time::timeout(TIME_MAX, examine(cluster, dir.as_deref(), has_known_cause)).await;
    if let Err(error) = result.context("no response").flatten() {
        complain(&format!("failed to examine the cluster: {error:#}"));
    }

    // This works even if the cluster has died.
    let Some(dir) = dir else { return };
    match crate::log::read_from(&cluster.data_dir, 0).and_then(|log| write(&dir.join("coracle.log"), &log)) {
        Ok(()) => complain(&format!("the logs and objects are in {}", dir.display())),
        Err(error) => complain(&format!("{error:#}")),
    }
}

async fn examine(cluster: &Cluster, dir: Option<&Path>, has_known_cause: bool) -> Result<()> {
    // The command may have changed its own kubeconfig.
    let data_dir = Some(cluster.data_dir.root().to_owned());
    let client = Connection::open(&Flags { data_dir, kubeconfig: None, context: None, namespace: None })?.client;
    let discovery = Discovery::load(&client).await?;

    let survey = coracle_insight::survey(&client, &discovery, None).await?;
    let why = survey.to_string();
    if !(has_known_cause && survey.problems.is_empty()) {
        complain(&format!("the state of the cluster, by `why -A`:\n{why}"));
    }

    let Some(dir) = dir else { return Ok(()) };
    write(&dir.join("why.txt"), why.as_bytes())?;

    // Artifacts of CI are often public.
    let resources = discovery.preferred().into_iter().filter(|resource| resource.kind != "Secret");
    for resource in resources.filter(|resource| resource.verbs.iter().any(|verb| verb == "watch")) {
        let name = format!("{}.{}", resource.gvr.resource, resource.gvr.group).replace('/', "_");
        let name = name.trim_end_matches('.');
        let listed = DynamicApi::all(&client, &resource.gvr).list(&ListParams::default()).await;
        let listed = listed.inspect_err(|error| complain(&format!("list {name}: {error}")));
        let Some(mut objects) = listed.ok().filter(|objects| !objects.is_empty()) else { continue };

        for object in &mut objects {
            object.remove_meta("managedFields");
            if name == "pods" {
                save_logs(&client, object, &dir.join("logs")).await?;
            }
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        write(&dir.join(format!("objects/{name}.yaml")), to_yaml(&list).as_bytes())?;
    }
    Ok(())
}

async fn save_logs(client: &Client, pod: &Value, dir: &Path) -> Result<()> {
    let path = format!("/api/v1/namespaces/{}/pods/{}/log", pod.namespace(), pod.name());
    let dir = dir.join(pod.namespace()).join(pod.name());
    for container in ["initContainers", "containers"].into_iter().flat_map(|list| pod["spec"][list].items()) {
        let name = container.str_at(&["name"]);
        for (previous, extension) in [(false, "log"), (true, "previous.log")] {
            // A container that has not run has no log.
            if let Ok(log) = client.get(&format!("{path}?container={name}&previous={previous}&{LOG_QUERY}")).await {
                write(&dir.join(format!("{name}.{extension}")), &log)?;
            }
        }
    }
    Ok(())
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    let created = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    created.and_then(|()| std::fs::write(path, content)).with_context(|| format!("write {}", path.display()))
}
