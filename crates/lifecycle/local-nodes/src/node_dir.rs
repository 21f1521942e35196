//! The data directory of a local node: `local-nodes/NAME` in that of its cluster.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;
use coracle_instance::names::LOCAL_NODE_FILE;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Record {
    address: IpAddr,
}

#[derive(Debug, Clone)]
pub(crate) struct NodeDir {
    pub name: String,
    pub address: IpAddr,
    pub data_dir: DataDir,
    /// The name of the node's host resources.
    pub instance: String,
}

impl NodeDir {
    fn new(cluster: &DataDir, name: &str, address: IpAddr) -> Self {
        let data_dir = DataDir::new(&cluster.local_nodes().join(name));
        let settings = coracle_bootstrap::load_settings(&data_dir).ok();
        let own = settings.filter(|settings| settings.begun && !coracle_bootstrap::is_copy(&data_dir, settings));
        let instance =
            own.map_or_else(|| coracle_instance::instance_name(data_dir.root()), |settings| settings.instance);
        Self { name: name.to_owned(), address, data_dir, instance }
    }

    /// `name` must be a valid node name.
    pub fn create(cluster: &DataDir, name: &str, address: IpAddr) -> Result<Self> {
        let node = Self::new(cluster, name, address);
        let record = coracle_json::to_vec(&Record { address })?;
        coracle_bootstrap::write_private(&node.data_dir.root().join(LOCAL_NODE_FILE), &record)?;
        Ok(node)
    }

    /// Returns the cluster's local nodes, ordered by address.
    pub fn list(cluster: &DataDir) -> Result<Vec<Self>> {
        let mut nodes = Vec::new();
        for entry in std::fs::read_dir(cluster.local_nodes()).into_iter().flatten().flatten() {
            let path = entry.path().join(LOCAL_NODE_FILE);
            if !path.exists() {
                continue;
            }
            let read = || anyhow::Ok(coracle_json::from_slice::<Record>(&std::fs::read(&path)?)?);
            let record =
                read().with_context(|| format!("read {}: restore it, or delete its directory", path.display()))?;
            nodes.push(Self::new(cluster, &entry.file_name().to_string_lossy(), record.address));
        }
        nodes.sort_by_key(|node| node.address);
        Ok(nodes)
    }

    pub fn has_volumes(&self) -> bool {
        let disks = std::fs::read_dir(self.data_dir.root().join(coracle_well_known::volume_dirs::DISKS_DIR));
        let mut dirs = disks.into_iter().flatten().flatten().map(|disk| disk.path()).chain([self.data_dir.volumes()]);
        dirs.any(|dir| std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()))
    }

    /// Deletes the directory of a node that is powered off. The record goes last, so that this can be repeated.
    pub fn remove(&self) -> Result<()> {
        for path in self.data_dir.entries() {
            coracle_host::fs::remove_all(&path)?;
        }
        Ok(coracle_host::fs::remove_all(self.data_dir.root())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(cluster: &DataDir) -> Result<Vec<String>> {
        Ok(NodeDir::list(cluster)?.into_iter().map(|node| node.name).collect())
    }

    #[test]
    fn lists_nodes_by_address_until_they_are_removed() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let cluster = DataDir::new(dir.path());
        let a = NodeDir::create(&cluster, "a", [10, 243, 0, 10].into())?;
        let b = NodeDir::create(&cluster, "b", [10, 243, 0, 9].into())?;
        std::fs::create_dir(cluster.local_nodes().join("not-a-node"))?;
        assert_eq!(names(&cluster)?, ["b", "a"]);
        assert_ne!(a.instance, b.instance);
        assert_eq!(coracle_instance::names::cluster_of(&a.data_dir), Some(cluster.clone()));
        std::fs::create_dir_all(b.data_dir.volumes().join("pvc-1"))?;
        assert!(b.has_volumes() && !a.has_volumes());
        b.remove()?;
        assert_eq!(names(&cluster)?, ["a"]);
        Ok(())
    }

    #[test]
    fn a_damaged_record_is_an_error_and_not_a_missing_node() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let cluster = DataDir::new(dir.path());
        let node = NodeDir::create(&cluster, "a", [10, 243, 0, 2].into())?;
        std::fs::write(node.data_dir.root().join(LOCAL_NODE_FILE), "{")?;
        assert!(names(&cluster).is_err_and(|error| error.to_string().contains("restore it, or delete its directory")));
        Ok(())
    }
}
