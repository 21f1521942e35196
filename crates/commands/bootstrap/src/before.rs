//! What a data folder was like before a first start, so that one that fails leaves no half of a cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::files::failed;
use crate::{ClusterFolder, Result, kept_settings};

#[derive(Debug)]
pub(crate) struct Before {
    folder: ClusterFolder,
    /// Folders that were not there, the deepest first.
    missing: Vec<PathBuf>,
    /// What was in it: the user may have put manifests there, or an authority of their own.
    entries: BTreeSet<PathBuf>,
}

impl Before {
    pub fn of(folder: &ClusterFolder) -> Self {
        let missing = folder.root().ancestors().take_while(|path| !path.exists()).map(PathBuf::from).collect();
        Self { folder: folder.clone(), missing, entries: entries(folder).into_iter().collect() }
    }

    /// Does nothing to a cluster that was there, or that has kept data since.
    pub fn restore(&self) -> Result<()> {
        let had_cluster = self.entries.contains(&self.folder.settings());
        if had_cluster || kept_settings(&self.folder).is_ok_and(|settings| settings.begun) {
            return Ok(());
        }
        for path in entries(&self.folder).iter().filter(|path| !self.entries.contains(*path)) {
            let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
            match removed {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(failed("remove", path)(error));
                }
                _ => {}
            }
        }
        for path in &self.missing {
            std::fs::remove_dir(path).map_err(failed("remove", path))?;
        }
        Ok(())
    }
}

/// What a cluster keeps, and the single files of its keys.
fn entries(folder: &ClusterFolder) -> Vec<PathBuf> {
    let keys = std::fs::read_dir(folder.pki("")).into_iter().flatten().flatten().map(|entry| entry.path());
    keys.chain(folder.entries()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Asked, ClusterSettings, FORMAT_VERSION, note_begun, settle};

    fn begin(folder: &ClusterFolder) {
        let fresh = ClusterSettings {
            format_version: FORMAT_VERSION,
            node_name: "n1".to_owned(),
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            listen: "127.0.0.1:6443".to_owned(),
            instance: "coracle".to_owned(),
            root: Default::default(),
            begun: false,
        };
        settle(folder, &Asked::default(), fresh).expect("settings");
        std::fs::create_dir_all(folder.pki("")).expect("folder");
        std::fs::write(folder.pki("sa.key"), "made").expect("write");
    }

    #[test]
    fn a_first_start_that_fails_leaves_nothing() {
        let temporary = tempfile::tempdir().expect("folder");
        let folder = ClusterFolder::new(&temporary.path().join("a/b"));
        let lock = folder.lock().expect("lock");
        begin(&folder);
        lock.undo_first_start().expect("undone");
        assert_eq!(std::fs::read_dir(temporary.path()).expect("folder").count(), 0);
    }

    #[test]
    fn what_the_user_put_there_stays() {
        let temporary = tempfile::tempdir().expect("folder");
        let folder = ClusterFolder::new(temporary.path());
        std::fs::create_dir_all(folder.pki("")).expect("folder");
        std::fs::write(folder.pki("ca.key"), "mine").expect("write");
        let lock = folder.lock().expect("lock");
        begin(&folder);
        lock.undo_first_start().expect("undone");
        assert_eq!(entries(&folder), [folder.pki("ca.key"), folder.root().join("pki")]);
    }

    #[test]
    fn a_cluster_that_has_kept_data_stays() {
        let temporary = tempfile::tempdir().expect("folder");
        let folder = ClusterFolder::new(temporary.path());
        let lock = folder.lock().expect("lock");
        begin(&folder);
        note_begun(&folder).expect("noted");
        lock.undo_first_start().expect("nothing to do");
        assert!(folder.exists() && folder.pki("sa.key").exists());
    }
}
