//! Finds out from the volumes which instance of a database is the primary, when no store says so.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;

use anyhow::{Context as _, Result, anyhow};
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_client::Client;
use coracle_plan_restore::item::NODES;
use coracle_plan_restore::products::{Role, Roles, data_volumes};
use coracle_plan_restore::{Item, Report};
use coracle_well_known::volume_dirs;

use super::survivors::connect;
use crate::contents::Setup;
use crate::node::postgres::Instance;
use crate::node::{self, Request};

const RESPONSE_BYTES_MAX: u64 = 1024;

/// Reads the volumes in `data_dir`, and asks the kubelets for the others. `lost` names the PVs whose machine is gone.
pub(super) fn read(
    setup: &Setup,
    saved: &[Item],
    data_dir: &DataDir,
    lost: &BTreeSet<String>,
    report: &mut Report,
) -> Roles {
    let mut roles = Roles::from_iter(lost.iter().map(|name| (name.clone(), Role::Lost)));
    let mut kubelets = BTreeMap::new();

    for volume in data_volumes(saved).into_iter().filter(|volume| !lost.contains(&volume.name)) {
        let local_node = DataDir::new(&data_dir.local_nodes().join(&volume.node));
        let paths = [data_dir, &local_node].map(|dir| volume_dirs::path(&dir.volumes(), &volume.dir));

        let instance = if let Some(path) = paths.iter().find(|path| path.is_dir()) {
            Instance::read(path)
        } else {
            let kubelet = kubelets.entry(volume.node.clone()).or_insert_with(|| {
                let node = saved.iter().find(|item| item.collection == NODES && item.value.name() == volume.node);
                connect(setup, &node.context("the backup lacks that Node")?.value)
            });
            kubelet.as_ref().map_err(|error| anyhow!("{error:#}")).and_then(|kubelet| ask(kubelet, &volume.dir))
        };

        match instance {
            Ok(instance) => _ = roles.insert(volume.name, instance.role()),
            Err(error) => {
                report.note(format!("PVC {} cannot be read on node {}: {error:#}", volume.claim, volume.node))
            }
        }
    }
    roles
}

fn ask(kubelet: &Client, dir: &str) -> Result<Instance> {
    let response = node::call(kubelet, node::DIRECT, &Request::Postgres { dir: dir.to_owned() })?;
    Ok(coracle_json::from_str(&std::io::read_to_string(response.take(RESPONSE_BYTES_MAX))?)?)
}
