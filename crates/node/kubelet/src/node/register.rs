//! Creates the Node object, or adopts an existing one.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_backoff::Backoff;
use coracle_client::{Api, Patch, PatchParams};
use coracle_host::cgroup::Ceiling;
use coracle_host::info::Machine;
use coracle_tasks::{Warning, warn_failing};
use coracle_well_known::names;
use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::watch;

use super::readiness::{Readiness, is_refusal};
use super::resources::Capacity;
use super::status;
use crate::Config;
use crate::context::Context;

const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(7));
/// A webhook that is down can delay the update until its timeout.
const UPDATE_WAIT_MAX: Duration = Duration::from_secs(3);

/// Registers the node, retrying until it succeeds. Also returns whether the Node has this kubelet's labels and
/// annotations. If admission has refused those, the status must still be reported: the webhook's pod may run here.
pub(super) async fn register(ctx: &Context, port: u16, readiness: &watch::Sender<Readiness>) -> (Node, bool) {
    let mut delays = RETRY.delays();
    let warning = Warning::after(super::QUIET_TIME);
    loop {
        match try_register(ctx, port).await {
            Ok(registered) => {
                coracle_tasks::locked(&ctx.node_uid).clone_from(&registered.0.metadata.uid);
                return registered;
            }
            Err(error) => {
                warn_failing!(warning, %error, "failed to register the node; retrying");
                Readiness::note_failure(readiness, &error);
            }
        }
        tokio::time::sleep(delays.failed()).await;
    }
}

/// Repeats the update that [`register`] could not make, until it succeeds.
pub(super) async fn retry_update(ctx: &Context) {
    let api = Api::<Node>::all(&ctx.client);
    let mut delays = RETRY.delays();
    let warning = Warning::after(super::QUIET_TIME);
    while let Err(error) = async { update(ctx, api.get(&ctx.config.node_name).await?).await }.await {
        warn_failing!(warning, %error, "failed to update the labels and annotations of the Node; retrying");
        tokio::time::sleep(delays.failed()).await;
    }
}

/// Sets the labels of the operating system and the architecture, and the kubelet's annotations, again if they were changed,
/// for example by the restore of a backup. It also publishes what the kubelet knows of GPUs. Source: kubelet `updateNode`.
pub(super) async fn restore_metadata(ctx: &Context) {
    let Some(node) = ctx.admission.node_informer().get("", &ctx.config.node_name) else { return };
    let mut wanted = labels(&ctx.config, &ctx.machine);
    wanted.retain(|key, _| ["kubernetes.io/os", "kubernetes.io/arch"].contains(&key.as_str()));
    // Users set another value to keep a vendor's chart off the node.
    let gpu_labels = ctx.devices.gpu_labels().into_iter().filter(|key| node.label(key).is_none());
    wanted.extend(gpu_labels.map(|key| (key.to_owned(), "true".to_owned())));

    let problems = ctx.devices.gpu_problems();
    let problems = if problems.is_empty() { None } else { Some(coracle_json::json!(problems).to_string()) };
    let own = ctx.config.annotations.iter().map(|(key, value)| (key.as_str(), Some(value.as_str())));
    let annotations = own.chain([(names::GPU_PROBLEMS, problems.as_deref())]);
    let lost = BTreeMap::from_iter(annotations.filter(|(key, value)| node.annotation(key) != *value));
    if lost.is_empty() && wanted.iter().all(|(key, value)| node.label(key) == Some(value)) {
        return;
    }

    let patch = Patch::Merge(coracle_json::json!({"metadata": {"labels": wanted, "annotations": lost}}));
    let api = Api::<Node>::all(&ctx.client);
    let parameters = PatchParams::default();
    // The status must not wait for a webhook that is down. The next poll tries again.
    if let Ok(Err(error)) = tokio::time::timeout(UPDATE_WAIT_MAX, api.patch(node.name(), &patch, &parameters)).await {
        coracle_tasks::warn_limited!(%error, "failed to restore the metadata of the Node");
    }
}

async fn try_register(ctx: &Context, port: u16) -> coracle_client::Result<(Node, bool)> {
    let api = Api::<Node>::all(&ctx.client);
    // Admission would see a creation even if the Node exists.
    let Some(existing) = api.get_opt(&ctx.config.node_name).await? else {
        return Ok((api.create(&initial(ctx, port).await).await?, true));
    };

    warn_about_missing_taints(&ctx.config, &existing);
    match tokio::time::timeout(UPDATE_WAIT_MAX, update(ctx, existing.clone())).await {
        Ok(Ok(updated)) => Ok((updated, true)),
        Ok(Err(error)) if !is_refusal(&error) => Err(error),
        _ => Ok((existing, false)),
    }
}

async fn update(ctx: &Context, existing: Node) -> coracle_client::Result<Node> {
    let api = Api::<Node>::all(&ctx.client);
    let existing = update_cloud_fields(ctx, existing).await?;
    let missing: BTreeMap<_, _> = labels(&ctx.config, &ctx.machine)
        .into_iter()
        .filter(|(key, value)| existing.label(key) != Some(value.as_str()))
        .collect();
    let mut annotations =
        BTreeMap::from_iter(ctx.config.annotations.iter().map(|(key, value)| (key.as_str(), Some(value.as_str()))));
    // An agent that is no longer behind NAT opens no tunnel.
    if annotations.contains_key(names::AGENT) {
        annotations.entry(names::BEHIND_NAT).or_default();
    }
    if missing.is_empty() && annotations.iter().all(|(key, value)| existing.annotation(key) == *value) {
        return Ok(existing);
    }
    let patch = Patch::Strategic(coracle_json::json!({"metadata": {"labels": missing, "annotations": annotations}}));
    api.patch(&ctx.config.node_name, &patch, &PatchParams::default()).await
}

/// A provider ID cannot change once it is set.
async fn update_cloud_fields(ctx: &Context, node: Node) -> coracle_client::Result<Node> {
    let wanted = ctx.config.cloud.provider_id.as_ref();
    let (key, value) = ctx.config.cloud.annotation();
    let current = node.spec.as_ref().and_then(|spec| spec.provider_id.as_ref()).filter(|id| !id.is_empty());
    if current.zip(wanted).is_some_and(|(current, wanted)| current != wanted) {
        tracing::warn!("--provider-id differs from the Node's, which cannot change: delete the Node");
    }
    if node.annotation(key) == value.as_deref() && current.or(wanted) == current {
        return Ok(node);
    }
    let patch =
        coracle_json::json!({"metadata": {"annotations": {(key): value}}, "spec": {"providerID": current.or(wanted)}});
    Api::<Node>::all(&ctx.client).patch(node.name(), &Patch::Merge(patch), &PatchParams::default()).await
}

/// A kubelet may not change the taints of its Node after registration.
fn warn_about_missing_taints(config: &Config, node: &Node) {
    let present = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    for taint in &config.taints {
        if !present.iter().any(|other| other.key == taint.key && other.effect == taint.effect) {
            let hint = "--register-with-taints applies only when the node first registers: use `kubectl taint`";
            tracing::warn!(key = taint.key, "{hint}");
        }
    }
}

/// Builds a Node from local information, for admitting pods before the API server is reachable.
pub(super) fn placeholder_node(config: &Config, machine: &Machine, ceiling: &Ceiling) -> Node {
    Node {
        metadata: ObjectMeta {
            name: Some(config.node_name.clone()),
            labels: Some(labels(config, machine)),
            ..ObjectMeta::default()
        },
        spec: None,
        status: Some(NodeStatus {
            allocatable: Some(Capacity::read(&config.root_dir, machine, ceiling).allocatable(config)),
            ..NodeStatus::default()
        }),
    }
}

async fn initial(ctx: &Context, port: u16) -> Node {
    let annotations = [("volumes.kubernetes.io/controller-managed-attach-detach".to_owned(), "true".to_owned())];
    let (key, value) = ctx.config.cloud.annotation();
    let annotations = annotations.into_iter().chain(value.map(|value| (key.to_owned(), value)));
    Node {
        metadata: ObjectMeta {
            name: Some(ctx.config.node_name.clone()),
            labels: Some(labels(&ctx.config, &ctx.machine)),
            annotations: Some(ctx.config.annotations.clone().into_iter().chain(annotations).collect()),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            provider_id: ctx.config.cloud.provider_id.clone(),
            taints: Some(ctx.config.cloud.with_taint(&ctx.config.taints)).filter(|taints| !taints.is_empty()),
            ..NodeSpec::default()
        }),
        status: Some(status::current(ctx, port, None).await),
    }
}

fn labels(config: &Config, machine: &Machine) -> BTreeMap<String, String> {
    let arch = machine.architecture.as_str();
    let defaults = [
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("kubernetes.io/os", "linux"),
    ];
    let mut labels: BTreeMap<_, _> =
        defaults.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    labels.extend(config.labels.clone());
    labels
}
