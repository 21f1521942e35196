//! Asks the nodes that have outlived their control plane which volumes they have. One may have moved since the backup.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, ClientConfig};
use coracle_json::Value;
use coracle_volumes::VolumeId;
use tokio::runtime::Handle;

use super::Report;
use super::succession::{Fate, Succession, any_accepts, kubelet_socket};
use crate::contents::Setup;
use crate::volumes::LocalVolume;
use crate::{node, wait};

const PARALLEL_MAX: usize = 32;

/// The volumes of the nodes that have responded.
#[derive(Default)]
pub(super) struct Survivors(BTreeMap<String, Vec<VolumeId>>);

impl Survivors {
    /// There is no API server yet, so this calls the kubelets with the backup's certificate of one.
    pub fn ask(setup: &Setup, nodes: &[Value], succession: &Succession, report: &mut Report) -> Self {
        let has_volumes =
            |node: &&Value| node.at(&["metadata", "annotations", coracle_provisioner::DIRECTORY_ANNOTATION]).is_some();
        let staying = nodes.iter().filter(|node| succession.fate(node.name()) == Fate::Stays).filter(has_volumes);
        let runtime = &Handle::current();

        let mut survivors = Self::default();
        for batch in Vec::from_iter(staying).chunks(PARALLEL_MAX) {
            std::thread::scope(|scope| {
                let calls = batch.iter().map(|node| (node.name(), scope.spawn(move || list(setup, node, runtime))));
                for (name, call) in Vec::from_iter(calls) {
                    match call.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                        Ok(volumes) => _ = survivors.0.insert(name.to_owned(), volumes),
                        Err(error) => report.note(format!("Node {name} was not asked for its volumes: {error:#}")),
                    }
                }
            });
        }
        survivors
    }

    /// Returns whether the volume's own node is known to lack its directory.
    pub fn has_lost(&self, volume: &LocalVolume) -> bool {
        self.0.get(&volume.node).is_some_and(|present| !volume.copies_among(present).contains(&volume.dir.as_str()))
    }

    /// Returns a node that has a copy of the volume, and its directory.
    pub fn find_copy(&self, volume: &LocalVolume) -> Option<(&str, &str)> {
        self.0.iter().find_map(|(node, present)| Some((node.as_str(), volume.copies_among(present).pop()?)))
    }
}

fn list(setup: &Setup, node: &Value, runtime: &Handle) -> Result<Vec<VolumeId>> {
    let _context = runtime.enter();
    let socket = kubelet_socket(node).context("it has no address")?;
    ensure!(wait(any_accepts(vec![socket])), "{socket} accepts no connection");

    let config = ClientConfig {
        server: format!("https://{socket}"),
        ca_pem: Some(setup.pki("ca.crt")?.to_vec()),
        client_cert_pem: Some(setup.pki("apiserver-kubelet-client.crt")?.to_vec()),
        client_key_pem: Some(setup.pki("apiserver-kubelet-client.key")?.to_vec()),
        ..ClientConfig::default()
    };
    Ok(node::remote(&Client::connect(config, "coracle")?, node::DIRECT).inventory()?.volumes)
}
