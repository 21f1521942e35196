//! Finds the clusters that go with an image store, and the images that `prune` must leave to them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_bootstrap::{DataDir, named};
use coracle_image::{Config, Digest, ImageStore};
use coracle_runtime::pod_containers;

use super::{LocalImages, workloads};
use crate::Result;

/// The cluster in the engine's data directory, or a named cluster that copies the engine's images.
pub struct Cluster {
    /// Its nodes that have a store, apart from the one that shares the engine's.
    pub nodes: Vec<Node>,
    /// The IDs of the images that its pods and pod templates need.
    pub needed: BTreeSet<Digest>,
    /// The name of a named cluster whose API is unreachable. It counts as needing every image that it has.
    pub unreachable: Option<String>,
}

/// A node with an image store of its own.
pub struct Node {
    /// The name of the cluster, and for a local node `CLUSTER/NODE`.
    pub name: String,
    /// Its data directory.
    pub data_dir: DataDir,
    /// Its images, or why they cannot be read.
    pub images: Result<LocalImages>,
}

impl LocalImages {
    /// Returns the cluster of this data directory, and then the named clusters that use its images. Blocks while it reads
    /// their workloads.
    pub fn clusters(&self) -> Result<Vec<Cluster>> {
        let mut clusters = vec![self.cluster("", &self.data_dir)?];
        if let Some(home) = home_of_named_clusters(self.data_dir.root()) {
            for name in named::names(&home) {
                clusters.push(self.cluster(&name, &named::data_dir(&home, &name))?);
            }
        }
        Ok(clusters)
    }

    fn cluster(&self, name: &str, data_dir: &DataDir) -> Result<Cluster> {
        let nodes = self.nodes(name, data_dir);
        let mut stores = Vec::from_iter(nodes.iter().filter_map(|node| node.images.as_ref().ok()));
        let shares_store = *data_dir == self.data_dir;
        let cluster_name = named::name_of(data_dir.root());

        let listed = workloads::image_names(data_dir);
        let is_listed = listed.is_some();
        let mut names = listed.unwrap_or_default();
        for images in stores.iter().copied().chain(shares_store.then_some(self)) {
            let containers = pod_containers(&images.runtime_dir)?.into_iter();
            names.extend(containers.filter(|it| it.is_live || !is_listed).flat_map(|it| it.image_ids));

            // The engine's store also has the images that no pod has ever used.
            let is_of_pods = cluster_name.is_some() || images.data_dir != self.data_dir;
            if !is_listed && is_of_pods {
                for image in images.store.list() {
                    names.insert(image.id.to_string());
                    names.extend(image.tags);
                }
            }
        }

        stores.push(self);
        let found = stores.iter().flat_map(|images| names.iter().filter_map(|name| images.store.find(name)));
        let needed: BTreeSet<_> = found.map(|image| image.id).collect();
        let unreachable = if is_listed || needed.is_empty() { None } else { cluster_name.map(str::to_owned) };
        Ok(Cluster { nodes, needed, unreachable })
    }

    fn nodes(&self, cluster: &str, data_dir: &DataDir) -> Vec<Node> {
        let mut dirs = vec![(cluster.to_owned(), data_dir.clone())];
        for entry in data_dir.local_nodes().read_dir().into_iter().flatten().flatten() {
            let name = format!("{cluster}/{}", entry.file_name().display());
            dirs.push((name.trim_start_matches('/').to_owned(), DataDir::new(&entry.path())));
        }

        let mut nodes = Vec::new();
        for (name, data_dir) in dirs {
            let dir = data_dir.node().join("images");
            if data_dir != self.data_dir && dir.is_dir() {
                let store = ImageStore::open(Config { dir, ..Config::default() });
                let images = store.map(|store| Self::new(store, data_dir.root())).map_err(Into::into);
                nodes.push(Node { name, data_dir, images });
            }
        }
        nodes
    }
}

/// Returns the images that any of the `clusters` needs.
#[must_use]
pub fn needed_by(clusters: &[Cluster]) -> BTreeSet<Digest> {
    clusters.iter().flat_map(|cluster| cluster.needed.iter().cloned()).collect()
}

/// Returns the directory of the named clusters, if `engine` is the default data directory that is beside it.
fn home_of_named_clusters(engine: &Path) -> Option<PathBuf> {
    let is_root = !coracle_rootless::is_inside();
    let default = DataDir::default_path(is_root);
    let home = named::home(is_root);
    if default.canonicalize().is_ok_and(|default| engine.canonicalize().is_ok_and(|engine| engine == default)) {
        return Some(home);
    }

    // The Docker API that containers use has no `$HOME`.
    let name = home.file_name()?;
    (engine.file_name() == default.file_name()).then(|| engine.with_file_name(name))
}
