//! Removes the etcd member of a dead control plane when its Node is deleted.
//!
//! Only an administrator can cause that. A node can have no Node deleted but its own, and cannot give itself the role of a
//! control plane. A member that still accepts connections is never removed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_bootstrap::{DataDir, StackedMember};
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_storage::etcd::members::{Members, responding};
use coracle_tasks::{blocking, warn_limited};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::membership::ROLE_LABEL;

/// In the member's directory: the control planes that have had a Node, one per line. One that runs with `--no-node` never
/// has, and keeps its member.
const FILE: &str = "nodes";
/// How often a member is checked that still runs although its Node is gone.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Between two probes, so that a restart of etcd does not count as its death.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Runs on every control plane until it is dropped. It does nothing without a stacked etcd.
#[coracle_tasks::boxed]
pub async fn remove_dead_members(admin: Client, data_dir: DataDir, stop: CancellationToken) {
    if !data_dir.etcd().exists() {
        return std::future::pending().await;
    }
    let api = Api::<Node>::all(&admin);
    let nodes = Informer::start(api.clone(), ListParams::default().labels(ROLE_LABEL), stop);
    let mut changes = nodes.subscribe();
    nodes.wait_synced().await;
    let path = data_dir.etcd().join(FILE);
    let stored = blocking(|| std::fs::read_to_string(&path)).unwrap_or_default();
    let mut known: BTreeSet<String> = stored.lines().map(str::to_owned).collect();
    loop {
        let present: BTreeSet<String> = nodes.list().iter().map(|node| node.name().to_owned()).collect();
        let mut next = present.clone();
        for name in known.difference(&present) {
            let has_member = reconcile(&api, &data_dir, name).await.unwrap_or_else(|error| {
                warn_limited!("failed to remove the etcd member of the deleted node {name}; retrying: {error:#}");
                true
            });
            next.extend(has_member.then(|| name.clone()));
        }
        if next != known {
            known = next;
            let text: String = known.iter().flat_map(|name| [name, "\n"]).collect();
            if let Err(error) = blocking(|| coracle_bootstrap::write_private(&path, text.as_bytes())) {
                warn_limited!(%error, "failed to record the control planes");
            }
        }
        let _ = timeout(if known == present { Duration::MAX } else { RETRY_INTERVAL }, changes.next()).await;
    }
}

/// Removes the member `name` if it is dead and has no Node. Returns whether it is still a member.
async fn reconcile(nodes: &Api<Node>, data_dir: &DataDir, name: &str) -> Result<bool> {
    let own = blocking(|| StackedMember::load(data_dir))?.context("this machine has no etcd member")?;
    let members = Members::stacked(data_dir, &own);
    let url = own.client_url();
    let listed = members.list(&url).await?;
    let Some(member) = listed.iter().find(|member| member.name == name) else { return Ok(false) };
    for delay in [Duration::ZERO, PROBE_INTERVAL] {
        sleep(delay).await;
        // The Node may only have lost its label.
        if nodes.get_opt(name).await?.is_some() || !responding(&member.peer_urls).await.is_empty() {
            return Ok(true);
        }
    }
    match members.remove_id(&url, member.id).await {
        Ok(()) => tracing::warn!("removed the etcd member {name}, which is down and whose Node was deleted"),
        // Another control plane may have been faster.
        Err(error) if members.list(&url).await?.iter().any(|listed| listed.id == member.id) => return Err(error),
        Err(_) => {}
    }
    Ok(false)
}
