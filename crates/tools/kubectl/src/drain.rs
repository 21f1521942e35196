//! `cordon`, `uncordon` and `drain`.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_client::{DeleteParams, DynamicApi, Error, ListParams, Patch, PatchParams};
use coracle_json::json;

use crate::connection::Connection;
use crate::errors::{Failures, usage};
use crate::fields::{duration, unless_zero};
use crate::kubectl_error;
use crate::listing::{CHUNK_OBJECTS, Listing};
use crate::selection::{Needs, Selection, Source, with_type};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, WriteFlags, Writer};

/// Source: `EvictErrorRetryDelay` of kubectl.
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct CordonOptions {
    /// Names of nodes.
    nodes: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    cordon: CordonOptions,
    /// Leaves the pods of DaemonSets instead of failing.
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also evicts pods with emptyDir volumes, whose data is lost.
    #[arg(long, alias = "delete-local-data")]
    delete_emptydir_data: bool,
    /// Also evicts pods that no controller would replace.
    #[arg(long)]
    force: bool,
    /// Seconds that each pod gets to stop; negative for its own setting.
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    /// Deletes pods instead of evicting them, which bypasses PodDisruptionBudgets.
    #[arg(long)]
    disable_eviction: bool,
    /// Label selector for the pods.
    #[arg(long, default_value = "")]
    pod_selector: String,
    /// How long to wait for each node; 0 for no limit.
    #[arg(long, default_value = "0s", value_parser = duration)]
    timeout: Duration,
    /// Leaves the pods that should have ended more than this many seconds ago.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    skip_wait_for_delete_timeout: i64,
    /// Objects in each request for a list; 0 for all.
    #[arg(long, value_name = "COUNT", default_value_t = CHUNK_OBJECTS)]
    chunk_size: u32,
}

pub async fn cordon(session: &Session, options: &CordonOptions, unschedulable: bool) -> Result<()> {
    let writer = options.write.writer("kubectl")?;
    for mut node in options.load(session, if unschedulable { "cordon" } else { "uncordon" }, CHUNK_OBJECTS).await? {
        set_unschedulable(&mut node, unschedulable, &writer).await?;
    }
    Ok(())
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let writer = options.cordon.write.writer("kubectl")?;
    let is_valid = coracle_api_meta::LabelSelector::parse(&options.pod_selector).is_ok();
    ensure!(is_valid, "--pod-selector=<pod_selector> must be a valid label selector");
    let mut nodes = options.cordon.load(session, "drain", options.chunk_size).await?;
    for node in &mut nodes {
        set_unschedulable(node, true, &writer).await?;
    }

    let mut failures = Failures::default();
    let mut pending = String::new();
    for node in &nodes {
        let Err(error) = options.drain(session, node.name()).await else {
            writer.report(&node.object, "drained")?;
            continue;
        };
        eprintln!("error: unable to drain node {:?} due to error: {error:#}, continuing command...", node.name());
        pending += &format!("\n {}", node.name());
        failures.0.push(error);
    }
    if failures.is_empty() {
        return Ok(());
    }
    eprintln!("There are pending nodes to be drained:{pending}");
    Err(failures.into())
}

impl CordonOptions {
    async fn load(&self, session: &Session, verb: &str, chunk: u32) -> Result<Vec<Target>> {
        let Self { nodes, selection, .. } = self;
        ensure!(
            !nodes.is_empty() || selection.is_bulk() || !selection.files.is_empty(),
            usage(verb, &format!("USAGE: {verb} NODE [flags]"))
        );
        ensure!(
            nodes.is_empty() || selection.selector.is_empty(),
            usage(verb, "cannot specify both a node name and a --selector option")
        );

        let found = selection
            .load(session, &with_type("nodes", nodes, selection), Needs { chunk, ..Source::Server.into() })
            .await?
            .all()?;
        match found.iter().find(|target| target.resource.kind != "Node") {
            Some(other) => bail!("expected resource of type node, got {:?}", other.resource.gvr.resource),
            None => Ok(found),
        }
    }
}

async fn set_unschedulable(node: &mut Target, unschedulable: bool, writer: &Writer) -> Result<()> {
    let outcome = if unschedulable { "cordoned" } else { "uncordoned" };
    if (node.object["spec"]["unschedulable"] == true) == unschedulable {
        return writer.report(&node.object, &format!("already {outcome}"));
    }
    writer.patch(node, &Patch::Merge(json!({"spec": {"unschedulable": unschedulable.then_some(true)}}))).await?;
    writer.report(&node.object, outcome)
}

impl Options {
    async fn drain(&self, session: &Session, node: &str) -> Result<()> {
        let listing =
            Listing { chunk: self.chunk_size, ..Listing::new(&self.pod_selector, &format!("spec.nodeName={node}")) };
        let mut pods = listing.objects(&pods_api(session, "")).await?;
        pods.retain(|pod| !self.is_overdue(pod));

        let Self { ignore_daemonsets, delete_emptydir_data, force, .. } = *self;
        let (pods, warnings) = evictable(Losses { ignore_daemonsets, delete_emptydir_data, force }, &pods)?;
        if !warnings.is_empty() {
            eprintln!("Warning: {}", warnings.join("; "));
        }
        let evictions = futures::future::try_join_all(pods.iter().map(|pod| evict(session, self, pod)));
        tokio::time::timeout(unless_zero(self.timeout), evictions)
            .await
            .ok()
            .context("global timeout reached")?
            .map(drop)
    }

    fn is_overdue(&self, pod: &Value) -> bool {
        let limit = self.skip_wait_for_delete_timeout;
        limit > 0
            && pod
                .meta_str("deletionTimestamp")
                .parse()
                .is_ok_and(|due| jiff::Timestamp::now().duration_since(due).as_secs() > limit)
    }
}

fn pods_api(connection: &Connection, namespace: &str) -> DynamicApi {
    DynamicApi::namespaced(&connection.client, &Gvr::new("", "v1", "pods"), namespace)
}

/// What a drain may leave behind or destroy.
#[derive(Debug, Clone, Copy)]
pub struct Losses {
    /// Whether the pods of DaemonSets may stay.
    pub ignore_daemonsets: bool,
    /// Whether pods with emptyDir volumes may be evicted.
    pub delete_emptydir_data: bool,
    /// Whether pods that no controller would replace may be evicted.
    pub force: bool,
}

impl Losses {
    /// Fails if the eviction of `pods` would lose more than this.
    pub fn check(self, pods: &[Value]) -> Result<()> {
        evictable(self, pods).map(drop)
    }
}

/// A pod that a drain still waits for.
#[derive(Debug, serde::Serialize)]
pub struct Remaining {
    /// Its namespace and name.
    pub pod: String,
    /// Why it is still there.
    pub reason: String,
}

/// Cordons a node and asks once for the eviction of each of its pods. The node is drained when none remains.
///
/// Nothing is changed if `losses` does not permit the loss of some pod.
pub async fn drain_round(connection: &Connection, node: &str, losses: Losses) -> Result<Vec<Remaining>> {
    let all = pods_api(connection, "");
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    evictable(losses, &all.list(&on_node).await?)?;
    let nodes = DynamicApi::all(&connection.client, &Gvr::new("", "v1", "nodes"));
    nodes.patch(node, "", &Patch::Merge(json!({"spec": {"unschedulable": true}})), &PatchParams::default()).await?;
    // A pod may have arrived before the cordon.
    let pods = all.list(&on_node).await?;
    let mut remaining = Vec::new();
    for pod in evictable(losses, &pods)?.0 {
        let eviction = eviction(pod, &DeleteParams::uid(pod.uid())).to_string().into_bytes();
        let reason =
            match pods_api(connection, pod.namespace()).create_subresource(pod.name(), "eviction", eviction).await {
                Err(Error::Api(status)) if status.code == 429 => status.message,
                Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(error.into()),
                _ => "It is stopping.".to_owned(),
            };
        remaining.push(Remaining { pod: pod.object_key().to_string(), reason });
    }
    Ok(remaining)
}

fn eviction(pod: &Value, params: &DeleteParams) -> Value {
    json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name()}, "deleteOptions": params})
}

/// Returns the pods to evict, and warnings. Fails if `options` does not permit the loss of some.
fn evictable<'a>(options: Losses, pods: &'a [Value]) -> Result<(Vec<&'a Value>, Vec<String>)> {
    let controller = |pod: &'a Value| {
        let owners = pod["metadata"]["ownerReferences"].items();
        owners.iter().find(|owner| owner["controller"] == true).map(|owner| owner.str_at(&["kind"]))
    };
    let is_active = |pod: &Value| !matches!(pod.str_at(&["status", "phase"]), "Succeeded" | "Failed");
    let is_mirror = |pod: &Value| pod["metadata"]["annotations"].get("kubernetes.io/config.mirror").is_some();
    let (daemons, others): (Vec<&Value>, Vec<&Value>) = pods
        .iter()
        .filter(|pod| !is_mirror(pod))
        .partition(|pod| is_active(pod) && controller(pod) == Some("DaemonSet"));
    let those =
        |test: &dyn Fn(&'a Value) -> bool| others.iter().copied().filter(|pod| is_active(pod) && test(pod)).collect();
    let has_empty_dir =
        |pod: &Value| pod["spec"]["volumes"].items().iter().any(|volume| volume.get("emptyDir").is_some());
    let groups: [(Vec<&Value>, bool, &str, &str, &str); 3] = [
        (daemons, options.ignore_daemonsets, "ignoring", "DaemonSet-managed Pods", "--ignore-daemonsets to ignore"),
        (
            those(&has_empty_dir),
            options.delete_emptydir_data,
            "deleting",
            "Pods with local storage",
            "--delete-emptydir-data to override",
        ),
        (
            those(&|pod| controller(pod).is_none()),
            options.force,
            "deleting",
            "Pods that declare no controller",
            "--force to override",
        ),
    ];
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    for (pods, allowed, action, what, remedy) in groups.into_iter().filter(|group| !group.0.is_empty()) {
        let names = pods.iter().map(|pod| pod.object_key().to_string()).collect::<Vec<_>>().join(", ");
        match allowed {
            true => warnings.push(format!("{action} {what}: {names}")),
            false => errors.push(format!("cannot delete {what} (use {remedy}): {names}")),
        }
    }
    if !errors.is_empty() {
        bail!(errors.join("; "));
    }
    Ok((others, warnings))
}

/// Evicts a pod, retrying while a PodDisruptionBudget forbids it, and waits until it is gone.
async fn evict(connection: &Connection, options: &Options, pod: &Value) -> Result<()> {
    let api = pods_api(connection, pod.namespace());
    let name = pod.name();
    let dry_run = options.cordon.write.dry_run.mode;
    let mut params = DeleteParams::uid(pod.uid());
    params.grace_period_seconds = Some(options.grace_period).filter(|seconds| *seconds >= 0);
    let mut eviction = eviction(pod, &params);
    if dry_run == DryRun::Server {
        eviction["deleteOptions"]["dryRun"] = json!(["All"]);
    }
    loop {
        if !options.disable_eviction || dry_run != DryRun::None {
            println!("evicting pod {}{}", pod.object_key(), dry_run.suffix());
        }
        let result = match (dry_run, options.disable_eviction) {
            (DryRun::Client, _) | (DryRun::Server, true) => return Ok(()),
            (DryRun::None, true) => api.delete(name, &params).await,
            (_, false) => api.create_subresource(name, "eviction", eviction.to_string().into_bytes()).await,
        };
        match result {
            Err(Error::Api(status)) if status.code == 429 => {
                let namespace = pod.namespace();
                eprintln!(
                    "error when evicting pods/{name:?} -n {namespace:?} (will retry after 5s): {}",
                    status.message
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(kubectl_error(error)),
            _ if dry_run == DryRun::Server => return Ok(()),
            _ => break,
        }
    }
    // It becomes overdue without a change that a watch would show.
    while let Some(current) = crate::listing::find(&api, name).await?.filter(|it| it.uid() == pod.uid()) {
        if options.is_overdue(&current) {
            let limit = options.skip_wait_for_delete_timeout;
            println!("pod {name:?} has DeletionTimestamp older than {limit} seconds, skipping");
            return Ok(());
        }
        tokio::time::sleep(crate::listing::RETRY_INTERVAL).await;
    }
    println!("pod/{name} {}", if options.disable_eviction { "deleted" } else { "evicted" });
    Ok(())
}
