//! Rolls back the data directory after a failed first start, so that no partial cluster remains.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::files::failed;
use crate::{DataDir, Result, load_settings};

#[derive(Debug)]
pub(crate) struct DirSnapshot {
    data_dir: DataDir,
    /// Directories that did not exist, the deepest first.
    missing: Vec<PathBuf>,
    /// Entries that existed, such as the user's manifests or CA.
    entries: BTreeSet<PathBuf>,
}

impl DirSnapshot {
    pub fn of(data_dir: &DataDir) -> Self {
        let missing = data_dir.root().ancestors().take_while(|path| !path.exists()).map(PathBuf::from).collect();
        Self { data_dir: data_dir.clone(), missing, entries: entries(data_dir).into_iter().collect() }
    }

    /// Removes what the start created, unless the cluster existed before or has stored data since.
    pub fn restore(&self) -> Result<()> {
        let had_cluster = self.entries.contains(&self.data_dir.settings());
        if had_cluster || load_settings(&self.data_dir).is_ok_and(|settings| settings.begun) {
            return Ok(());
        }
        // The commands for containers take no lock, and may have created volumes meanwhile.
        let engine = self.data_dir.root().join("engine");
        let has_containers = engine.join("names").exists();
        let is_of_containers = |path: &PathBuf| has_containers && (*path == engine || *path == self.data_dir.node());
        for path in
            entries(&self.data_dir).iter().filter(|path| !self.entries.contains(*path) && !is_of_containers(path))
        {
            let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            match removed {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(failed("remove", path)(error));
                }
                _ => {}
            }
        }
        for path in self.missing.iter().filter(|_| !has_containers) {
            std::fs::remove_dir(path).map_err(failed("remove", path))?;
        }
        Ok(())
    }
}

/// Returns the cluster's entries and the individual files in `pki`.
fn entries(data_dir: &DataDir) -> Vec<PathBuf> {
    let keys = std::fs::read_dir(data_dir.pki("")).into_iter().flatten().flatten().map(|entry| entry.path());
    keys.chain(data_dir.entries()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterSettings, FORMAT_VERSION, load_or_create_settings, mark_has_data};

    fn begin(data_dir: &DataDir) {
        let fresh = ClusterSettings {
            format_version: FORMAT_VERSION,
            node_name: "n1".to_owned(),
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            listen: "127.0.0.1:6443".to_owned(),
            instance: "coracle".to_owned(),
            ..ClusterSettings::default()
        };
        load_or_create_settings(data_dir, fresh).expect("settings");
        std::fs::create_dir_all(data_dir.pki("")).expect("directory");
        std::fs::write(data_dir.pki("sa.key"), "made").expect("write");
    }

    #[test]
    fn failed_first_start_leaves_nothing() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(&temporary.path().join("a/b"));
        let lock = data_dir.lock().expect("lock");
        begin(&data_dir);
        lock.undo_first_start().expect("undone");
        assert_eq!(std::fs::read_dir(temporary.path()).expect("directory").count(), 0);
    }

    #[test]
    fn rollback_keeps_existing_files() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        std::fs::create_dir_all(data_dir.pki("")).expect("directory");
        std::fs::write(data_dir.pki("ca.key"), "mine").expect("write");
        let lock = data_dir.lock().expect("lock");
        begin(&data_dir);
        lock.undo_first_start().expect("undone");
        assert_eq!(entries(&data_dir), [data_dir.pki("ca.key"), data_dir.root().join("pki")]);
    }

    #[test]
    fn rollback_keeps_a_cluster_with_data() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let lock = data_dir.lock().expect("lock");
        begin(&data_dir);
        mark_has_data(&data_dir).expect("noted");
        lock.undo_first_start().expect("nothing to do");
        assert!(data_dir.exists() && data_dir.pki("sa.key").exists());
    }

    #[test]
    fn rollback_keeps_the_containers_that_were_created_meanwhile() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(&temporary.path().join("data"));
        let lock = data_dir.lock().expect("lock");
        begin(&data_dir);
        std::fs::create_dir_all(data_dir.root().join("engine/names")).expect("directory");
        lock.undo_first_start().expect("undone");
        assert_eq!(data_dir.entries(), [data_dir.root().join("engine")]);
    }
}
