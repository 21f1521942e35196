//! Which files a reset leaves, in directories of clusters that are only files.

use super::*;

const CLAIM: &str = "volumes/pvc-00000000-0000-0000-0000-000000000001_shop_data/rows";
const OTHER_CLAIM: &str = "volumes/pvc-00000000-0000-0000-0000-000000000002_shop_data/rows";
const VOLUME: [&str; 2] = ["engine/volumes/orders/_data/rows", "engine/volumes/orders/volume.json"];
const BACKUP: &str = "backups/n1-0000aaaa.000001.20260102T030405Z.backup";
const STATE: [&str; 5] = ["cluster.json", "store/log-1", "pki/sa.key", "node/kubelet/pods/a", "engine/names/web"];

struct Dir(tempfile::TempDir);

impl Dir {
    /// Creates a cluster in a directory that holds `found`.
    fn with_cluster(found: &[&str]) -> Result<Self> {
        let dir = Self(tempfile::tempdir()?);
        dir.write(found)?;
        dir.data_dir().lock()?;
        [&STATE[..], &VOLUME[..], &[CLAIM, BACKUP][..]].iter().try_for_each(|files| dir.write(files))?;
        let status = format!(
            r#"{{"last":{{"location":"/{BACKUP}","created":"2026-01-02T03:04:05Z","bytes":4,"fingerprint":""}}}}"#
        );
        std::fs::write(dir.0.path().join("backups/status.json"), status)?;
        Ok(dir)
    }

    fn data_dir(&self) -> DataDir {
        DataDir::new(self.0.path())
    }

    fn write(&self, files: &[&str]) -> Result<()> {
        Ok(files.iter().try_for_each(|file| coracle_bootstrap::write_private(&self.0.path().join(file), b"rows"))?)
    }

    fn reset(&self, keep: Keep) -> Result<()> {
        let plan = Plan::of(&self.data_dir(), keep)?;
        assert_eq!(plan.remove_data(), [""; 0]);
        plan.finish()
    }

    fn existing<'a>(&self, files: &[&'a str]) -> Vec<&'a str> {
        files.iter().copied().filter(|file| self.0.path().join(file).exists()).collect()
    }
}

#[test]
fn lists_and_removes_all_that_the_cluster_has_made() -> Result<()> {
    let dir = Dir::with_cluster(&[])?;
    dir.write(&["local-nodes/a/local-node.json", &format!("local-nodes/a/{CLAIM}")])?;
    assert_eq!(Plan::of(&dir.data_dir(), Keep::Nothing)?.losses()?.len(), 4);
    dir.reset(Keep::Nothing)?;
    assert!(!dir.0.path().exists());
    Ok(())
}

#[test]
fn the_engine_can_outlive_its_cluster_until_the_next_reset() -> Result<()> {
    let dir = Dir::with_cluster(&[])?;
    let engine = [VOLUME[0], "engine/names/web", "node/images/index.json"];
    dir.write(&[engine[2], "local-nodes/a/local-node.json", "local-nodes/a/node/images/index.json"])?;
    for _ in 0..2 {
        dir.reset(Keep::Engine)?;
        assert_eq!(dir.existing(&engine), engine);
        assert!(dir.existing(&[CLAIM, BACKUP, "cluster.json", "node/kubelet", "local-nodes"]).is_empty());
    }

    dir.reset(Keep::Nothing)?;
    assert!(!dir.0.path().exists());
    Ok(())
}

#[test]
fn spares_what_the_first_start_found_however_often_it_runs() -> Result<()> {
    for found in [&["pki/ca.key", "pki/encryption.key", "etcd/data/wal", "engine/log/today"][..], &[OTHER_CLAIM]] {
        let dir = Dir::with_cluster(found)?;
        for _ in 0..2 {
            dir.reset(Keep::Nothing)?;
            assert_eq!(dir.existing(found), found);
            assert!(dir.existing(&STATE).is_empty() && dir.existing(&[CLAIM, BACKUP]).is_empty());
        }
    }
    Ok(())
}

#[test]
fn spares_the_files_of_the_user_where_nothing_was_recorded() -> Result<()> {
    let dir = Dir::with_cluster(&[])?;
    let files = [
        "backups/database.sql",
        "backups/n1-0000bbbb.000001.20260102T030405Z.backup",
        "engine/volumes/notes/todo",
        "manifests/web.yaml",
        "node/images/logo.png",
        "pki/oidc-ca.crt",
        "store/prices",
        "volumes/photos/1.jpg",
        "volumes/pvc-copy_of_mine/rows",
    ];
    dir.write(&files)?;
    dir.reset(Keep::Nothing)?;
    assert_eq!(dir.existing(&files), files);
    assert!(dir.existing(&STATE).is_empty());
    Ok(())
}

#[test]
fn kept_volumes_belong_to_the_next_cluster() -> Result<()> {
    for (keep, state) in [(Keep::Volumes, &[][..]), (Keep::Workloads, &["engine/names/web"][..])] {
        let dir = Dir::with_cluster(&[])?;
        dir.reset(keep)?;
        assert_eq!(dir.existing(&[CLAIM, VOLUME[0], VOLUME[1]]).len(), 3);
        assert_eq!(dir.existing(&STATE), state);

        dir.data_dir().lock()?;
        dir.reset(Keep::Nothing)?;
        assert!(!dir.0.path().exists());
    }
    Ok(())
}

#[test]
fn the_disks_of_kept_volumes_are_remembered() -> Result<()> {
    let dir = Dir::with_cluster(&[])?;
    dir.write(&DISK_RECORDS)?;
    for keep in [Keep::Workloads, Keep::Volumes] {
        dir.reset(keep)?;
        assert_eq!(dir.existing(&DISK_RECORDS), DISK_RECORDS);
    }

    dir.reset(Keep::Nothing)?;
    assert!(!dir.0.path().exists());
    Ok(())
}

#[test]
fn volumes_can_be_kept_once_the_last_local_node_is_removed() -> Result<()> {
    let dir = Dir(tempfile::tempdir()?);
    dir.write(&["local-nodes/a/local-node.json"])?;
    assert!(crate::check(&dir.data_dir(), Keep::Volumes).is_err());

    remove_all(&dir.0.path().join("local-nodes/a"))?;
    crate::check(&dir.data_dir(), Keep::Volumes)
}
