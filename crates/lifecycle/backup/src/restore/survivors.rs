//! Asks the nodes that have outlived their control plane which volumes they have. One may have moved since the backup.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, ClientConfig};
use coracle_json::Value;
use coracle_plan_restore::{Disk, Leftover, Report};
use coracle_volumes::{VolumeId, Volumes};
use tokio::runtime::Handle;

use super::observe::read_disk;
use super::succession::{Fate, Succession, any_accepts, kubelet_socket};
use crate::contents::Setup;
use crate::volumes::{LocalVolume, claim_dirs};
use crate::{node, wait};

const PARALLEL_MAX: usize = 32;

/// The volumes of the nodes that have responded.
#[derive(Default)]
pub(super) struct Survivors(BTreeMap<String, Disk>);

impl Survivors {
    /// There is no API server yet, so this calls the kubelets with the backup's certificate of one.
    pub fn ask(
        setup: &Setup,
        nodes: &[Value],
        volumes: &[LocalVolume],
        succession: &Succession,
        report: &mut Report,
    ) -> Self {
        let has_volumes =
            |node: &&Value| node.at(&["metadata", "annotations", coracle_provisioner::DIRECTORY_ANNOTATION]).is_some();
        let staying = nodes.iter().filter(|node| succession.fate(node.name()) == Fate::Stays).filter(has_volumes);
        let runtime = &Handle::current();

        let mut survivors = Self::default();
        for batch in Vec::from_iter(staying).chunks(PARALLEL_MAX) {
            std::thread::scope(|scope| {
                let calls =
                    batch.iter().map(|node| (node.name(), scope.spawn(move || list(setup, node, volumes, runtime))));
                for (name, call) in Vec::from_iter(calls) {
                    match call.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                        Ok(disk) => _ = survivors.0.insert(name.to_owned(), disk),
                        Err(error) => report.note(format!("Node {name} was not asked for its volumes: {error:#}")),
                    }
                }
            });
        }
        survivors
    }

    /// Returns whether the volume's own node is known to lack its directory.
    pub fn has_lost(&self, volume: &LocalVolume) -> bool {
        self.0.get(&volume.node).is_some_and(|disk| !disk.dirs.contains_key(&volume.dir))
    }

    /// Returns the other copies of a volume, on those nodes and on this machine.
    pub fn leftovers(&self, volume: &LocalVolume, succession: &Succession, data_dir: &DataDir) -> Vec<Leftover> {
        let mut copies = Vec::from_iter(self.0.iter().flat_map(|(node, disk)| disk.leftovers(node, volume)));
        for node in std::iter::once(&succession.node_name).chain(succession.local_nodes.keys()) {
            let volumes = Volumes::in_data_dir(succession.data_dir_of(node, data_dir).root());
            for dir in volumes.list().iter().flat_map(|ids| claim_dirs(ids)).filter(|dir| volume.owns(dir)) {
                let written = node::last_write(&volumes, &VolumeId::Claim(dir.to_owned())).ok();
                copies.push(Leftover { node: node.clone(), dir: dir.to_owned(), written });
            }
        }
        copies
    }
}

fn list(setup: &Setup, node: &Value, volumes: &[LocalVolume], runtime: &Handle) -> Result<Disk> {
    let _context = runtime.enter();
    read_disk(&connect(setup, node)?, node::DIRECT, node.name(), volumes)
}

/// Returns a client whose server is the kubelet of a node.
pub(super) fn connect(setup: &Setup, node: &Value) -> Result<Client> {
    let socket = kubelet_socket(node).context("it has no address")?;
    ensure!(wait(any_accepts(vec![socket])), "{socket} accepts no connection");

    let config = ClientConfig {
        server: format!("https://{socket}"),
        ca_pem: Some(setup.pki("ca.crt")?.to_vec()),
        client_cert_pem: Some(setup.pki("apiserver-kubelet-client.crt")?.to_vec()),
        client_key_pem: Some(setup.pki("apiserver-kubelet-client.key")?.to_vec()),
        ..ClientConfig::default()
    };
    Ok(Client::connect(config, "coracle")?)
}
