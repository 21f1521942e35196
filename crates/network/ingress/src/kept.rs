//! The certificates that stay in use after an invalid change of their Secret, on disk so that they outlast a restart.
//!
//! Each file is named for the UID of a Secret, and exists only while that Secret is invalid and a route uses it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_files::{Durability, Replace};
use coracle_plan_routes::{Certificate, Content, Reference};
use coracle_tasks::warn_limited;
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;
/// Beyond these, a certificate is kept only in memory.
const FILE_BYTES_MAX: usize = 64 << 10;
const FILES_PER_NAMESPACE_MAX: usize = 1000;

#[derive(Default)]
pub(crate) struct Kept {
    /// Without one, nothing is stored.
    directory: Option<PathBuf>,
    /// What was on disk at the start, by UID, until its Secret has been read.
    earlier: BTreeMap<String, Arc<Certificate>>,
    /// Each with the UID of its Secret.
    in_use: BTreeMap<Reference, (String, Arc<Certificate>)>,
    /// The names of the files, each with its certificate if that can be read.
    on_disk: BTreeMap<String, Option<Arc<Certificate>>>,
    is_saved: bool,
}

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    chain: String,
    key: String,
}

impl Kept {
    /// Reads what an earlier process has left.
    pub fn open(directory: PathBuf) -> Self {
        let list = || -> io::Result<Vec<_>> { std::fs::read_dir(&directory)?.collect() };
        let entries = coracle_tasks::blocking(list).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                warn_limited!(%error, directory = %directory.display(), "failed to list the last valid certificates");
            }
            Vec::new()
        });

        let mut kept = Kept { directory: Some(directory), ..Kept::default() };
        for entry in entries {
            let uid = entry.file_name().to_string_lossy().into_owned();
            let certificate = coracle_tasks::blocking(|| read(&entry.path()));
            kept.earlier.extend(certificate.clone().map(|certificate| (uid.clone(), certificate)));
            kept.on_disk.insert(uid, certificate);
        }
        kept
    }

    /// Returns the certificate that an earlier process had for a Secret, once.
    pub fn take_earlier(&mut self, uid: &str) -> Option<Arc<Certificate>> {
        self.earlier.remove(uid)
    }

    /// Notes what a Secret holds now. `None` if it is gone, or no route uses it.
    pub fn note(&mut self, secret: &Reference, content: Option<&Content>) {
        let invalid = content.filter(|content| content.certificate_error.is_some());
        let new = invalid.and_then(|content| Some((content.uid.clone(), content.certificate.clone()?)));
        let old = match &new {
            Some(new) => self.in_use.insert(secret.clone(), new.clone()),
            None => self.in_use.remove(secret),
        };
        self.is_saved &= old == new;
    }

    /// Makes the files match what is in use. What fails is tried again by the next call.
    pub fn save(&mut self) {
        let Some(directory) = self.directory.clone().filter(|_| !self.is_saved) else { return };
        let result = self.write_changes(&directory);
        if let Err(error) = &result {
            warn_limited!(%error, directory = %directory.display(), "failed to store the last valid certificates");
        }
        self.is_saved = result.is_ok();
    }

    fn write_changes(&mut self, directory: &Path) -> io::Result<()> {
        let wanted = self.wanted();
        let unused = BTreeSet::from_iter(self.on_disk.keys().filter(|uid| !wanted.contains_key(*uid)).cloned());
        for uid in unused {
            match coracle_tasks::blocking(|| std::fs::remove_file(directory.join(&uid))) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => self.on_disk.remove(&uid),
            };
        }

        for (uid, certificate) in wanted {
            if self.on_disk.get(&uid).and_then(Option::as_ref) != Some(&certificate) {
                coracle_tasks::blocking(|| write(directory, &uid, &certificate))?;
                self.on_disk.insert(uid, Some(certificate));
            }
        }
        Ok(())
    }

    /// Returns those in use that are within the limits, by UID.
    fn wanted(&self) -> BTreeMap<String, Arc<Certificate>> {
        let mut counts = BTreeMap::<&str, usize>::new();
        let mut wanted = BTreeMap::new();
        for (secret, (uid, certificate)) in &self.in_use {
            let count = counts.entry(&secret.namespace).or_default();
            let is_name = !uid.is_empty() && uid.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            let is_small = certificate.chain.len() + certificate.key.len() <= FILE_BYTES_MAX;
            if is_name && is_small && *count < FILES_PER_NAMESPACE_MAX {
                *count += 1;
                wanted.insert(uid.clone(), certificate.clone());
            }
        }
        wanted
    }
}

fn read(path: &Path) -> Option<Arc<Certificate>> {
    let record: Record = coracle_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    (record.version == VERSION).then(|| Arc::new(Certificate { chain: record.chain, key: record.key }))
}

fn write(directory: &Path, uid: &str, certificate: &Certificate) -> io::Result<()> {
    let record = Record { version: VERSION, chain: certificate.chain.clone(), key: certificate.key.clone() };
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    Replace::new(&directory.join(uid), Durability::Synced).mode(0o600).write(&coracle_json::to_vec(&record)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// The form in which nodes have stored it.
    const VERSION_1: &str = r#"{"version":1,"chain":"CHAIN","key":"KEY"}"#;

    fn invalid(uid: &str) -> Content {
        let certificate = Some(Arc::new(Certificate { chain: "CHAIN".to_owned(), key: "KEY".to_owned() }));
        Content { uid: uid.to_owned(), certificate, certificate_error: Some("no".to_owned()), ..Content::default() }
    }

    #[test]
    fn a_file_exists_only_while_its_secret_is_invalid() -> io::Result<()> {
        let parent = tempfile::tempdir()?;
        let directory = parent.path().join("kept");
        let file = directory.join("u-1");
        let secret = Reference { resource: "secrets", namespace: "shop".to_owned(), name: "web".to_owned() };

        let mut kept = Kept::open(directory.clone());
        kept.note(&secret, Some(&invalid("u-1")));
        kept.note(&Reference { name: "odd".to_owned(), ..secret.clone() }, Some(&invalid("../u-2")));
        kept.save();
        assert_eq!(std::fs::read_to_string(&file)?, VERSION_1);
        assert_eq!(file.metadata()?.permissions().mode() & 0o777, 0o600);
        assert!(!parent.path().join("u-2").exists());

        let mut kept = Kept::open(directory.clone());
        assert!(kept.take_earlier("another").is_none());
        assert!(kept.take_earlier("u-1") == invalid("u-1").certificate);
        kept.note(&secret, Some(&Content { certificate_error: None, ..invalid("u-1") }));
        kept.save();
        assert!(!file.exists());

        std::fs::write(&file, VERSION_1.replace('1', "2"))?;
        assert!(Kept::open(directory).take_earlier("u-1").is_none());
        Ok(())
    }
}
