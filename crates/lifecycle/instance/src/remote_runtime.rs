//! What a node has left in a runtime of another process, so that `reset` can remove it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_cri::RuntimeService as _;
use coracle_cri_grpc::{RemoteConfig, RemoteRuntime};
use serde::{Deserialize, Serialize};

use crate::HostNames;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const FILE: &str = "remote-runtime.json";

/// The content of `remote-runtime.json` in the node's directory. A copy below `/run` outlasts a deleted data directory.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// Differs in a copy of the data directory, which must not touch the original's pods.
    cgroup_root: String,
    /// The runtime's CRI socket.
    pub socket: PathBuf,
    /// Files that were installed for the runtime.
    pub files: BTreeSet<PathBuf>,
}

impl Record {
    /// Returns `None` if the file is missing, damaged or another instance's.
    pub fn load(data_dir: &DataDir, names: &HostNames) -> Option<Self> {
        let bytes = std::fs::read(path(data_dir)).or_else(|_| std::fs::read(names.run_dir.join(FILE))).ok()?;
        let record: Self = coracle_json::from_slice(&bytes).ok()?;
        (record.cgroup_root == names.cgroup_root).then_some(record)
    }

    /// Changes the stored record, or an empty one.
    pub fn update(data_dir: &DataDir, names: &HostNames, change: impl FnOnce(&mut Self)) -> Result<()> {
        let mut record =
            Self { cgroup_root: names.cgroup_root.clone(), ..Self::load(data_dir, names).unwrap_or_default() };
        change(&mut record);
        let bytes = coracle_json::to_vec(&record)?;
        coracle_host::fs::replace(&path(data_dir), &bytes, true)?;
        Ok(coracle_host::fs::replace(&names.run_dir.join(FILE), &bytes, true)?)
    }

    /// One socket may have several paths, as below `/run` and `/var/run`.
    pub fn is_of(&self, socket: &Path) -> bool {
        self.socket == socket
            || self.socket.canonicalize().is_ok_and(|own| socket.canonicalize().is_ok_and(|other| own == other))
    }
}

fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.node().join(FILE)
}

/// Removes the node's pods from the runtime that it last used, if that was not the built-in one. Returns what could not be
/// removed.
#[coracle_tasks::boxed]
pub async fn release(data_dir: &DataDir, names: &HostNames) -> Vec<String> {
    let Some(record) = Record::load(data_dir, names) else { return Vec::new() };
    let trees = crate::pod_cgroups::trees(names);
    let removed = remove_pods(&record.socket, own_pods(data_dir, names)).await;
    let mut leftovers: Vec<String> = removed.err().map(|error| format!("{error:#}")).into_iter().collect();
    // This ends the pods even if the runtime is down.
    for tree in &trees {
        leftovers.extend(tree.remove_all().err().map(|error| error.to_string()));
    }
    for file in record.files.iter().chain([&names.run_dir.join(FILE), &path(data_dir)]) {
        leftovers.extend(coracle_host::fs::remove_all(file).err().map(|error| error.to_string()));
    }
    leftovers
}

/// Returns the runtime that the node last used, if that was not the built-in one, and a test for the UIDs of its pods.
pub(crate) fn connect(data_dir: &DataDir, names: &HostNames) -> Option<(Arc<RemoteRuntime>, impl Fn(&str) -> bool)> {
    Some((client(&Record::load(data_dir, names)?.socket), own_pods(data_dir, names)))
}

fn own_pods(data_dir: &DataDir, names: &HostNames) -> impl Fn(&str) -> bool {
    let trees = crate::pod_cgroups::trees(names);
    let pods_dir = crate::reservations::kubelet_dir(data_dir).join("pods");
    move |uid| pods_dir.join(uid).is_dir() || trees.iter().any(|tree| tree.has_pod(uid))
}

fn client(socket: &Path) -> Arc<RemoteRuntime> {
    RemoteRuntime::new(RemoteConfig {
        socket: socket.into(),
        image_socket: socket.into(),
        request_timeout: REQUEST_TIMEOUT,
    })
}

async fn remove_pods(socket: &Path, is_own: impl Fn(&str) -> bool) -> Result<()> {
    let runtime = client(socket);
    let context = || format!("the pods in {}", socket.display());
    for sandbox in runtime.list_pod_sandboxes().await.with_context(context)? {
        if is_own(&sandbox.metadata.uid) {
            runtime.stop_pod_sandbox(&sandbox.id).await.with_context(context)?;
            runtime.remove_pod_sandbox(&sandbox.id).await.with_context(context)?;
        }
    }
    Ok(())
}
