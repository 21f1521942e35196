//! The directories of CSI volumes, and the `vol_data.json` that says which volume a directory belongs to.
//!
//! Paths are relative to the kubelet's root. They and the first three keys of a record are upstream's, which drivers and
//! backup tools rely on.

use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::error::IoContext;
use crate::{Error, Result};

const FILE: &str = "vol_data.json";
const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";
const POD_DIR: &str = "volumes/kubernetes.io~csi";

/// How far a volume is staged or published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    None,
    /// A call may or may not have had an effect. It must be repeated, or undone.
    Uncertain,
    Done,
}

/// What a driver has made at the target path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TargetKind {
    Mount,
    /// A directory that the driver writes files to, a symlink or a device node.
    Plain,
}

/// What is needed to unpublish and unstage a volume without the API server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    #[serde(rename = "driverName")]
    pub(super) driver: String,
    #[serde(rename = "volumeHandle")]
    pub(super) handle: String,
    /// The name of the PV, or of an inline volume in its pod.
    #[serde(rename = "specVolID")]
    pub(super) name: String,
    #[serde(default, with = "text")]
    pub(super) block: bool,
    #[serde(default, with = "text")]
    pub(super) attachable: bool,
    /// The volume was published and given to the pod's `fsGroup`.
    #[serde(default, with = "text")]
    pub(super) complete: bool,
    /// `None` until the volume has been published for the pod.
    #[serde(default, rename = "targetKind", skip_serializing_if = "Option::is_none")]
    pub(super) target_kind: Option<TargetKind>,
}

impl Record {
    /// Returns the volume's name in the status of a Node.
    pub(super) fn unique_name(&self) -> String {
        format!("{}/{}^{}", super::PLUGIN, self.driver, self.handle)
    }

    /// Returns the directory of the record of a publication.
    pub(super) fn pod_dir(&self, uid: &str) -> PathBuf {
        Path::new("pods").join(uid).join(POD_DIR).join(&self.name)
    }

    /// Returns where the volume is published for a pod.
    pub(super) fn target(&self, uid: &str) -> PathBuf {
        if self.block {
            return Path::new(PLUGIN_DIR).join("volumeDevices/publish").join(&self.name).join(uid);
        }
        self.pod_dir(uid).join("mount")
    }

    /// Returns the directory of the record of a staged volume.
    pub(super) fn node_dir(&self) -> PathBuf {
        Path::new(PLUGIN_DIR).join(&self.driver).join(sha256(&self.handle))
    }

    /// Returns where the volume is staged.
    pub(super) fn staging(&self) -> PathBuf {
        if self.block {
            return Path::new(PLUGIN_DIR).join("volumeDevices/staging").join(&self.name);
        }
        self.node_dir().join("globalmount")
    }

    pub(super) fn save(&self, dir: &Path) -> Result<()> {
        create_dir(dir)?;
        let text = coracle_json::to_vec(self).map_err(|error| Error::message(error.to_string()))?;
        Ok(coracle_host::fs::replace(&dir.join(FILE), &text, true)?)
    }
}

pub(super) fn sha256(text: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, text.as_bytes()).as_ref())
}

pub(super) fn create_dir(dir: &Path) -> Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(dir).context(|| format!("create {}", dir.display()))
}

/// Removes a record, and its directory unless the driver has left other files there.
pub(super) fn remove(dir: &Path) -> Result<()> {
    remove_entry(&dir.join(FILE))?;
    let _ = std::fs::remove_dir(dir);
    Ok(())
}

/// Removes a file or an empty directory, if it exists.
pub(super) fn remove_entry(path: &Path) -> Result<()> {
    let result = match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => std::fs::remove_dir(path),
        result => result,
    };
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.context(|| format!("remove {}", path.display())),
    }
}

/// Returns the records of staged volumes.
pub(super) fn load_staged(root: &Path) -> Vec<Record> {
    let dirs = children(&root.join(PLUGIN_DIR)).flat_map(|driver| children(&driver));
    dirs.filter_map(|dir| load(&dir).ok().flatten().filter(|record| root.join(record.node_dir()) == dir)).collect()
}

/// Returns the records of publications, with the UIDs of their pods. A damaged one is replaced by that of the staged
/// volume, which would otherwise be unstaged under a running pod.
pub(super) fn load_published(root: &Path, staged: &[Record]) -> Vec<(String, Record)> {
    let mut found = Vec::new();
    for pod in children(&root.join("pods")) {
        let uid = pod.file_name().unwrap_or_default().to_string_lossy();
        for dir in children(&pod.join(POD_DIR)) {
            let is_here = |record: &Record| root.join(record.pod_dir(&uid)) == dir;
            let record = load(&dir).unwrap_or_else(|()| staged.iter().find(|record| is_here(record)).cloned());
            found.extend(record.filter(is_here).map(|record| (uid.to_string(), record)));
        }
    }
    found
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Logs why a record cannot be read.
fn load(dir: &Path) -> std::result::Result<Option<Record>, ()> {
    let error = match std::fs::read(dir.join(FILE)).map(|text| coracle_json::from_slice(&text)) {
        Ok(Ok(record)) => return Ok(Some(record)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(error, dir = %dir.display(), "failed to read the record of a CSI volume");
    Err(())
}

/// Writes a flag as a string, because other readers take the record for a map of strings.
mod text {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(flag: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&flag.to_string())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
        Ok(String::deserialize(deserializer)? == "true")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_a_damaged_one_still_counts_as_a_user() {
        let root = tempfile::tempdir().expect("create a directory");
        let stored = r#"{"driverName":"d.test","volumeHandle":"../h","specVolID":"pv","block":"false","attachable":"true","complete":"false"}"#;
        let record: Record = coracle_json::from_slice(stored.as_bytes()).expect("parse");
        assert_eq!(coracle_json::to_vec(&record).expect("encode"), stored.as_bytes());
        for dir in [record.node_dir(), record.pod_dir("u")] {
            record.save(&root.path().join(dir)).expect("save");
        }
        let staged = load_staged(root.path());
        assert_eq!(staged, std::slice::from_ref(&record));
        let expected = [("u".to_owned(), record.clone())];
        assert_eq!(load_published(root.path(), &[]), expected);
        std::fs::write(root.path().join(record.pod_dir("u")).join(FILE), "{").expect("write");
        assert_eq!(load_published(root.path(), &staged), expected);
    }

    #[test]
    fn the_kind_of_the_target_is_stored_as_a_string() {
        let record = Record { target_kind: Some(TargetKind::Mount), ..Record::default() };
        let text = coracle_json::to_string(&record).expect("encode");
        assert!(text.ends_with(r#","targetKind":"mount"}"#), "{text}");
        assert_eq!(coracle_json::from_str::<Record>(&text).expect("parse"), record);
    }

    #[test]
    fn a_target_with_files_is_not_removed() {
        let dir = tempfile::tempdir().expect("create a directory");
        std::fs::write(dir.path().join("data"), "").expect("write");
        assert!(remove_entry(dir.path()).is_err() && dir.path().join("data").exists());
    }
}
