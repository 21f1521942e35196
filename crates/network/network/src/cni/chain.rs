//! CNI plugins that run after the built-in network, as those of service meshes do.
//!
//! Their installers wait for a configuration, and append their plugin to it. Its first entry stands for the built-in network.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use coracle_cri::{NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus, Result};
use coracle_files::{Durability, Replace};
use coracle_json::{Value, json};
use ipnet::IpNet;

use super::Plugins;
use super::list::{NetworkList, type_of};
use crate::Error;
use crate::network::POD_INTERFACE;

const BUILT_IN: &str = "coracle";
/// Some installers put a copy with a lower number before it.
const FILE: &str = "10-coracle-chain.conflist";
/// A symlink in the state directory, which leads to the file if this node has created it.
const RECORD: &str = "chain";

/// The built-in network, followed by plugins.
pub struct Chain {
    /// Gives a pod its interface.
    pub built_in: Arc<dyn PodNetwork>,
    /// Those of the directory in which [`install`] has put the configuration.
    pub plugins: Plugins,
}

/// Creates the configuration in `conf_dir`. One that exists keeps the plugins that were added to it.
pub fn install(conf_dir: &Path, state_dir: &Path) -> io::Result<()> {
    let file = conf_dir.join(FILE);
    if file.exists() {
        return Ok(());
    }

    uninstall(state_dir)?;
    [conf_dir, state_dir].into_iter().try_for_each(std::fs::create_dir_all)?;
    std::os::unix::fs::symlink(&file, state_dir.join(RECORD))?;
    let config = json!({"cniVersion": "1.0.0", "name": BUILT_IN, "plugins": [{"type": BUILT_IN}]});
    Replace::new(&file, Durability::Synced).write(config.to_string().as_bytes())
}

/// Removes the configuration, if [`install`] has created it.
pub fn uninstall(state_dir: &Path) -> io::Result<()> {
    let record = state_dir.join(RECORD);
    let Ok(file) = record.read_link() else { return Ok(()) };
    match std::fs::remove_file(file.with_file_name(FILE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => std::fs::remove_file(record),
    }
}

/// Returns the list without its first entry. Fails for that of another network, whose plugins would attach the pod again.
pub(super) fn after_built_in(mut list: NetworkList) -> std::result::Result<NetworkList, Error> {
    if list.plugins.first().map(type_of) != Some(BUILT_IN) {
        let name = list.name;
        return Err(Error::Cni(format!(
            "the first CNI configuration, {name:?}, does not start with the plugin {BUILT_IN}: remove it, or --cni-chain"
        )));
    }
    list.plugins.remove(0);
    Ok(list)
}

fn result_of(request: &PodNetworkRequest, status: &PodNetworkStatus) -> Value {
    let addresses = status.ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
    let ips = Vec::from_iter(addresses.map(|ip| json!({"address": IpNet::from(ip).to_string(), "interface": 1})));
    let host = json!({"name": crate::names::veth_name(&request.sandbox_id)});
    json!({"cniVersion": "1.0.0", "interfaces": [host, {"name": POD_INTERFACE, "sandbox": request.netns_path}], "ips": ips})
}

#[async_trait]
impl PodNetwork for Chain {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.built_in.ready().await
    }

    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        let status = self.built_in.setup(request).await?;
        if let Err(error) = self.plugins.attach_after(request, Some(result_of(request, &status))).await {
            self.built_in.teardown(request).await?;
            return Err(error.into());
        }
        Ok(status)
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()> {
        // The plugin may have been uninstalled since. It holds no address, and its changes end with the pod's namespace.
        self.plugins.detach_or_retry_later(request).await;
        self.built_in.teardown(request).await
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
        self.plugins.reconcile(live).await?;
        self.built_in.reconcile(live).await
    }

    async fn set_pod_cidr(&self, pod_cidr: &str) -> Result<()> {
        self.built_in.set_pod_cidr(pod_cidr).await
    }
}
