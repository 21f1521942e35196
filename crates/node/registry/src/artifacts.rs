//! Keeps what is pushed and is no image, such as an SBOM, a signature or a chart.
//!
//! Each name has a directory with a record and the blobs. An artifact that describes an image is removed after that image.
//! The index of a multi-platform image is kept in the same way, with the other platforms, so that its digest stays valid.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_host::fs as host_fs;
use coracle_image::{Digest, ImageRecord, ImageStore, Reference};
use coracle_json::{Value, json};
use http::StatusCode;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::protocol::{Refusal, Result};

/// In the image store. The number is the version of the format.
const DIR: &str = "artifacts-1";
const RECORD_FILE: &str = "record.json";
const ARTIFACTS_MAX: usize = 4096;
/// An artifact may be pushed this long before its image.
const ORPHAN_AGE_MAX: Duration = Duration::from_secs(3600);

/// The artifacts in an image store's directory. All methods block.
pub(crate) struct Artifacts(pub ImageStore);

/// What a name stands for.
#[derive(Clone)]
pub(crate) struct Artifact {
    pub name: Reference,
    pub manifest: Digest,
    /// The manifest that it describes.
    pub subject: Option<Digest>,
    /// Whether it is the index that the image `subject` was pushed in.
    pub is_image_index: bool,
}

impl Artifacts {
    /// Stores or replaces an artifact. `open` returns each of `blobs`, which include the manifest.
    pub fn put(
        &self,
        artifact: &Artifact,
        blobs: &BTreeSet<Digest>,
        open: &dyn Fn(&Digest) -> Result<File>,
    ) -> Result<()> {
        let Artifact { name, manifest, subject, is_image_index } = artifact;
        if let Some(former) = self.find(name).filter(|former| former.manifest != *manifest) {
            self.keep_by_digest(former)?;
        }
        let path = self.path_of(name);
        if !path.exists() && self.dirs().count() >= ARTIFACTS_MAX {
            let message =
                format!("this registry holds at most {ARTIFACTS_MAX} artifacts: delete some, or their images");
            return Err(Refusal::new(StatusCode::FORBIDDEN, "DENIED", message));
        }

        let new = self.0.temporary("artifact");
        new.create_dir()?;
        for blob in blobs {
            // Blobs never change, so artifacts can share them.
            let copy = new.path().join(blob.hex());
            if !self.dirs().any(|dir| fs::hard_link(dir.join(blob.hex()), &copy).is_ok()) {
                let mut file = File::create(copy)?;
                io::copy(&mut open(blob)?, &mut file)?;
                file.sync_all()?;
            }
        }
        let record =
            json!({"name": name.to_string(), "manifest": manifest, "subject": subject, "imageIndex": is_image_index});
        host_fs::replace(&new.path().join(RECORD_FILE), record.to_string().as_bytes(), true)
            .map_err(Refusal::internal)?;

        // The former content, or an empty directory, takes the temporary name and is removed with it.
        fs::create_dir_all(&path)?;
        renameat_with(CWD, new.path(), CWD, &path, RenameFlags::EXCHANGE).map_err(Refusal::internal)?;
        [self.0.dir().join(DIR).as_path(), self.0.dir()]
            .into_iter()
            .try_for_each(host_fs::sync_dir)
            .map_err(Refusal::internal)
    }

    /// Names an artifact by its digest too, because clients that have pinned it must find it after its tag has moved.
    pub fn keep_by_digest(&self, artifact: Artifact) -> Result<()> {
        let dir = self.path_of(&artifact.name);
        let files = fs::read_dir(&dir)?.flatten();
        let blobs = files.filter_map(|file| Digest::parse(&format!("sha256:{}", file.file_name().display())).ok());
        let name = Reference { tag: None, digest: Some(artifact.manifest.clone()), ..artifact.name };
        self.put(&Artifact { name, ..artifact }, &blobs.collect(), &|blob| Ok(File::open(dir.join(blob.hex()))?))
    }

    pub fn find(&self, name: &Reference) -> Option<Artifact> {
        read_record(&self.path_of(name))
    }

    pub fn blob(&self, digest: &Digest) -> Option<File> {
        self.dirs().find_map(|dir| File::open(dir.join(digest.hex())).ok())
    }

    pub fn list(&self) -> Vec<Artifact> {
        self.dirs().filter_map(|dir| read_record(&dir)).collect()
    }

    /// Removes a tag, or all names that a digest has in its repository. Returns whether there was any.
    pub fn remove(&self, name: &Reference) -> Result<bool> {
        let is_meant = |it: &Artifact| match &name.digest {
            Some(digest) => it.manifest == *digest && it.name.name() == name.name(),
            None => it.name == *name,
        };
        let meant: Vec<_> = self.list().into_iter().filter(is_meant).collect();
        meant.iter().try_for_each(|artifact| self.discard(&self.path_of(&artifact.name)))?;
        Ok(!meant.is_empty())
    }

    /// Removes the artifacts whose subject is neither one of `images` nor another artifact.
    pub fn sweep(&self, images: &[ImageRecord]) {
        let exists = |subject: &Digest| {
            let is_subject = |image: &ImageRecord| {
                image.manifest == *subject || image.digests.iter().any(|name| name.ends_with(subject.as_str()))
            };
            images.iter().any(is_subject) || self.blob(subject).is_some()
        };
        for dir in self.dirs() {
            let age = dir.metadata().and_then(|it| it.modified()).ok().and_then(|time| time.elapsed().ok());
            let subject = read_record(&dir).and_then(|artifact| artifact.subject);
            if age > Some(ORPHAN_AGE_MAX) && subject.is_some_and(|subject| !exists(&subject)) {
                // The next sweep tries again.
                self.discard(&dir).ok();
            }
        }
    }

    /// Renames first, so that no crash leaves half an artifact.
    fn discard(&self, dir: &Path) -> io::Result<()> {
        fs::rename(dir, self.0.temporary("garbage").path())
    }

    fn path_of(&self, name: &Reference) -> PathBuf {
        self.0.dir().join(DIR).join(Digest::of(name.to_string().as_bytes()).hex())
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(self.0.dir().join(DIR)).into_iter().flatten().flatten().map(|entry| entry.path())
    }
}

/// Returns the manifest that an artifact describes: its `subject`, or the digest in a tag such as `sha256-HEX.sbom`.
///
/// Source: OCI distribution specification 1.1, "Referrers Tag Schema".
pub(crate) fn subject_of(name: &Reference, manifest: &Value) -> Option<Digest> {
    let in_tag = || Some(name.tag.as_ref()?.split('.').next()?.replacen('-', ":", 1));
    Digest::parse(&manifest["subject"]["digest"].as_str().map(str::to_owned).or_else(in_tag)?).ok()
}

fn read_record(dir: &Path) -> Option<Artifact> {
    let record: Value = coracle_json::from_slice(&fs::read(dir.join(RECORD_FILE)).ok()?).ok()?;
    let digest = |field: &str| Digest::parse(record[field].as_str()?).ok();
    Some(Artifact {
        name: Reference::parse(record["name"].as_str()?).ok()?,
        manifest: digest("manifest")?,
        subject: digest("subject"),
        is_image_index: record["imageIndex"].as_bool() == Some(true),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_artifact_of_version_1_is_served_until_its_subject_has_been_missing_for_an_hour() {
        let dir = tempfile::tempdir().unwrap();
        let config = coracle_image::Config { dir: dir.path().into(), ..Default::default() };
        let artifacts = Artifacts(ImageStore::open(config).unwrap());
        let [manifest, subject] = [b"a", b"b"].map(|content| Digest::of(content));
        let name = Reference::parse("localhost:5001/app:sbom").unwrap();
        let stored = dir.path().join("artifacts-1").join(Digest::of(b"localhost:5001/app:sbom").hex());
        fs::create_dir_all(&stored).unwrap();
        fs::write(stored.join(manifest.hex()), "a").unwrap();
        let record = format!(r#"{{"name":"{name}","manifest":"{manifest}","subject":"{subject}"}}"#);
        fs::write(stored.join("record.json"), record).unwrap();

        artifacts.sweep(&[]);
        File::open(&stored).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let image = json!({"id": subject, "manifest": subject, "size": 1, "layers": [], "tags": [], "digests": []});
        artifacts.sweep(&[coracle_json::from_value(image).unwrap()]);
        assert!(artifacts.blob(&artifacts.find(&name).unwrap().manifest).is_some());

        artifacts.sweep(&[]);
        assert!(artifacts.find(&name).is_none());
    }
}
