//! The built-in network together with CNI add-ons. The configuration that sorts first decides how a pod is attached.
//!
//! | The configuration | The built-in network | The plugins |
//! | --- | --- | --- |
//! | Has only our plugin | Is called in this process | None runs |
//! | Begins with our plugin, as with a mesh | Is called in this process | The others follow |
//! | Begins with another, as with Multus | Is called by our plugin, through [`Delegate`] | All run |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use coracle_cri::{NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus, Result};
use coracle_problems::{Code, Source};
use coracle_tasks::{locked, spawn_blocking};

use super::Plugins;
use super::list::NetworkList;
pub use super::list::configurations;
use super::offer::is_built_in;
use crate::Error;

/// The node's configuration. Installers put theirs before it by a lower number.
pub const FILE: &str = "10-coracle-chain.conflist";
/// Longer than the time between two attempts of a pod.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(60);

/// The pod network of a node that runs the plugins of add-ons.
pub struct Chain {
    /// The built-in network.
    pub delegate: Arc<Delegate>,
    /// Runs the plugins, and records them for each pod.
    pub plugins: Plugins,
    /// The directory that has [`FILE`].
    pub conf_dir: PathBuf,
    /// Checks the addresses that a plugin has assigned.
    pub addresses: Box<dyn AddressCheck>,
}

/// Finds out whether the cluster lets a pod of this node have an address.
#[async_trait]
pub trait AddressCheck: Send + Sync {
    /// Returns whether the API server refuses a status of the pod with these addresses.
    async fn refuses(&self, request: &PodNetworkRequest, ips: &[IpAddr]) -> bool;
}

/// The built-in network as our plugin reaches it. The plugin knows only some of the node's pods, so it may attach the
/// sandboxes that [`Chain`] is setting up, and [`Chain`] does everything else.
pub struct Delegate {
    built_in: Arc<dyn PodNetwork>,
    /// By ID. The runtime sets a sandbox up or tears it down in the end, and both remove the entry.
    expected: Mutex<BTreeMap<String, PodNetworkRequest>>,
    /// That a second network has taken its place. The kubelet's test sandbox misses that, because it has no Pod.
    replaced: Source,
}

impl Delegate {
    /// Wraps the built-in network.
    pub fn new(built_in: Arc<dyn PodNetwork>) -> Arc<Self> {
        Arc::new(Self { built_in, expected: Mutex::default(), replaced: Source::expiring(REFUSAL_LIFETIME) })
    }
}

/// Returns whether the configurations in `conf_dir` ask for more than the built-in network. Blocks.
#[must_use]
pub fn has_add_ons(conf_dir: &Path) -> bool {
    !matches!(add_ons(conf_dir), Ok(None))
}

/// Returns the first configuration and its file, unless it has only our plugin.
fn add_ons(conf_dir: &Path) -> std::result::Result<Option<(NetworkList, PathBuf)>, Error> {
    let files = configurations(conf_dir);
    let own = conf_dir.join(FILE);
    let modified = |file: &Path| file.metadata().and_then(|metadata| metadata.modified()).ok();
    if let Some(file) = files.iter().find(|file| **file > own && modified(file) > modified(&own)) {
        coracle_tasks::warn_limited!(
            file = %file.display(),
            "a new CNI configuration has no effect: another pod network needs --network cni"
        );
    }

    // One that sorts after ours, such as Podman's, must not take over when ours is deleted.
    let Some(first) = files.into_iter().next().filter(|first| *first <= own) else { return Ok(None) };
    let list = NetworkList::load(conf_dir)?;
    Ok((!list.plugins.iter().all(is_built_in)).then_some((list, first)))
}

/// The Event, `why` and `status` all show this message, so it has both remedies.
fn second_network(file: &Path) -> Error {
    Error::Cni(format!(
        "the CNI configuration {} assigns addresses outside the node's pod CIDR, but the cluster already has a pod network. \
         Either uninstall that plugin and remove the file on each node, or switch to --network cni: on each machine, \
         control planes first, stop Coracle, run `coracle reset --keep-data`, and start it again, adding `--network cni` \
         on control planes",
        file.display()
    ))
}

impl Chain {
    async fn attach(
        &self,
        request: &PodNetworkRequest,
        mut list: NetworkList,
        file: &Path,
    ) -> Result<PodNetworkStatus> {
        if list.plugins.first().is_some_and(is_built_in) {
            list.plugins.remove(0);
            let status = self.delegate.built_in.setup(request).await?;
            let result = super::plugin::result_of(request, &status.ips, &list.version);
            self.plugins.attach_after(request, Some(list), Some(result)).await?;
            return Ok(status);
        }

        let name = list.name.clone();
        locked(&self.delegate.expected).insert(request.sandbox_id.clone(), request.clone());
        let attached = self.plugins.attach_after(request, Some(list), None).await;
        let has_delegated = locked(&self.delegate.expected).remove(&request.sandbox_id).is_none();

        let ips = attached?;
        if self.addresses.refuses(request, &ips).await {
            self.plugins.detach_or_retry_later(request).await;
            let error = second_network(file);
            self.delegate.replaced.set([Code::SandboxesFailing.because(format!("new pods get no sandbox: {error}"))]);
            return Err(error.into());
        }
        if !has_delegated {
            coracle_tasks::warn_limited!(
                network = name,
                "a CNI configuration has replaced the built-in network, whose routes and NetworkPolicies do not apply \
                 to new pods: remove it, or use --network cni"
            );
        }
        Ok(PodNetworkStatus { ips: ips.iter().map(ToString::to_string).collect() })
    }
}

#[async_trait]
impl PodNetwork for Chain {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.delegate.ready().await
    }

    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        let conf_dir = self.conf_dir.clone();
        let list =
            spawn_blocking(move || add_ons(&conf_dir)).await.map_err(|error| Error::Cni(error.to_string()))??;
        let Some((list, file)) = list else {
            self.delegate.replaced.clear();
            return self.delegate.built_in.setup(request).await;
        };

        let attached = self.attach(request, list, &file).await;
        if attached.is_err() {
            self.delegate.built_in.teardown(request).await?;
        }
        attached
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()> {
        locked(&self.delegate.expected).remove(&request.sandbox_id);
        // The add-on may have been uninstalled since, which must not keep the pod from ending.
        self.plugins.detach_or_retry_later(request).await;
        self.delegate.built_in.teardown(request).await
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
        self.plugins.reconcile(live).await?;
        self.delegate.built_in.reconcile(live).await
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.delegate.set_pod_cidr(pod_cidr).await
    }
}

#[async_trait]
impl PodNetwork for Delegate {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.built_in.ready().await
    }

    /// Uses the runtime's request, because the plugins in between need not pass on host ports and annotations.
    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        let id = &request.sandbox_id;
        let expected = locked(&self.expected).remove(id);
        let request = expected.ok_or_else(|| Error::Cni(format!("this node is not setting up a sandbox {id}")))?;
        self.built_in.setup(&request).await
    }

    async fn teardown(&self, _: &PodNetworkRequest) -> Result<()> {
        Ok(())
    }

    async fn reconcile(&self, _: &[PodNetworkRequest]) -> Result<()> {
        Ok(())
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.built_in.set_pod_cidr(pod_cidr).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugins_run_only_if_they_are_in_our_file_or_before_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let after_writing = |file: &str, plugins: &str| {
            let config = format!(r#"{{"cniVersion": "1.0.0", "name": "a", "plugins": [{plugins}]}}"#);
            std::fs::write(dir.path().join(file), config).expect("a file");
            has_add_ons(dir.path())
        };
        assert!(!after_writing("87-podman.conflist", r#"{"type": "bridge"}"#));
        assert!(after_writing(FILE, r#"{"type": "coracle"}, {"type": "mesh"}"#));
        assert!(!after_writing(FILE, r#"{"type": "coracle"}"#));
        assert!(after_writing("00-multus.conflist", r#"{"type": "multus"}"#));
    }
}
