//! The registry's content: images of the store, artifacts, and uploads that wait for their manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coracle_image::{
    BlobSource, Chunks, Digest, Error, ImageRecord, ImageStore, Platform, PullOptions, Reference, Temporary, Wanted,
};
use coracle_json::Value;
use coracle_tasks::{blocking, locked};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use tokio_util::io::ReaderStream;

use crate::artifacts::{Artifact, Artifacts, subject_of};
use crate::protocol::{Refusal, Result};

pub(crate) const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
pub(crate) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const STAGED_MAX: usize = 2048;
const STAGED_TIME_MAX: Duration = Duration::from_secs(3600);
const CHUNK_BYTES: usize = 128 << 10;

/// Names a file that is no part of an image yet.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Upload(String),
    /// Its digest has been verified.
    Blob(Digest),
}

pub(crate) struct Content {
    pub images: ImageStore,
    pub artifacts: Artifacts,
    /// What the names of the registry's images start with.
    pub prefix: String,
    staged: Mutex<BTreeMap<Key, (Temporary, Instant)>>,
}

impl Content {
    pub fn new(images: ImageStore, port: u16) -> Self {
        Self {
            artifacts: Artifacts(images.clone()),
            images,
            prefix: format!("localhost:{port}/"),
            staged: Mutex::default(),
        }
    }

    /// Returns the name in the store for a tag or a digest of a repository.
    pub fn reference(&self, repository: &str, target: &str) -> Result<Reference> {
        let separator = if target.contains(':') { '@' } else { ':' };
        Ok(Reference::parse(&format!("{}{repository}{separator}{target}", self.prefix))?)
    }

    pub fn stage(&self, key: Key, file: Temporary) -> Result<()> {
        let mut staged = locked(&self.staged);
        if staged.len() >= STAGED_MAX {
            return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", "too many unfinished pushes"));
        }
        staged.insert(key, (file, Instant::now()));
        Ok(())
    }

    pub fn take(&self, key: &Key) -> Option<Temporary> {
        locked(&self.staged).remove(key).map(|(file, _)| file)
    }

    /// Removes what interrupted pushes have left, and the artifacts of removed images. Blocks.
    pub fn sweep(&self) {
        locked(&self.staged).retain(|_, (_, used)| used.elapsed() < STAGED_TIME_MAX);
        self.artifacts.sweep(&self.images.list());
    }

    /// Returns the images that have a name of this registry. Blocks.
    pub fn own_images(&self) -> Vec<ImageRecord> {
        let mut images = self.images.list();
        images.retain(|image| image.tags.iter().chain(&image.digests).any(|name| name.starts_with(&self.prefix)));
        images
    }

    /// Blocks.
    pub fn blob(&self, digest: &Digest) -> Option<File> {
        if let Some((file, used)) = locked(&self.staged).get_mut(&Key::Blob(digest.clone())) {
            *used = Instant::now();
            return File::open(file.path()).ok();
        }
        let of_image = self.own_images().iter().find_map(|image| self.images.open_blob_of(image, digest).ok());
        of_image.or_else(|| self.artifacts.blob(digest))
    }

    /// Parses a manifest, an index or a configuration. Blocks.
    pub fn document(&self, digest: &Digest) -> Result<Value> {
        let mut bytes = Vec::new();
        self.blob(digest).ok_or_else(|| missing(digest))?.take(DOCUMENT_BYTES_MAX).read_to_end(&mut bytes)?;
        coracle_json::from_slice(&bytes).map_err(|error| Refusal::invalid("MANIFEST_INVALID", error))
    }

    /// Makes the staged manifest or index `digest` the image or the artifact `name`.
    pub async fn import(&self, name: &Reference, digest: &Digest) -> Result<()> {
        if blocking(|| self.import_artifact(name, digest))? {
            return Ok(());
        }

        let Some(manifest) = blocking(|| self.native_manifest(digest))? else {
            // Other platforms and attestations are pushed by digest, ahead of their index.
            let message = format!("this registry holds only images for linux/{}", Platform::native().architecture);
            return if name.digest.is_some() { Ok(()) } else { Err(Refusal::invalid("MANIFEST_INVALID", message)) };
        };

        let names = [Reference { tag: None, digest: Some(digest.clone()), ..name.clone() }, name.clone()];
        let wanted = Wanted { manifest: &manifest, names: &names, downloads_all: false };
        let image = self.images.copy_from(self, wanted, &PullOptions { keep: true, ..PullOptions::default() }).await?;

        let is_stored =
            |key: &Key| matches!(key, Key::Blob(digest) if self.images.open_blob_of(&image, digest).is_ok());
        blocking(|| locked(&self.staged).retain(|key, _| !is_stored(key)));
        if manifest != *digest {
            return blocking(|| self.import_index(name, digest, &image));
        }

        let Some(former) = blocking(|| self.artifacts.find(name)) else { return Ok(()) };
        blocking(|| self.artifacts.keep_by_digest(former).and_then(|()| self.artifacts.remove(name)).map(drop))
    }

    /// Returns the digest of the manifest that a tag or a digest stands for. Blocks.
    pub fn resolve(&self, name: &Reference) -> Option<Digest> {
        let image = self.images.find(&name.to_string());
        if let Some(digest) = &name.digest {
            // A client that finds a manifest does not push it, so it would be missing from this repository's referrers.
            let mut stored = self.artifacts.list();
            stored.retain(|artifact| artifact.manifest == *digest);
            let is_here = stored.iter().any(|artifact| !artifact.is_image_index && artifact.name.name() == name.name());
            return (image.is_some() || stored.is_empty() || is_here).then(|| digest.clone());
        }

        // `coracle tag` and `coracle rmi` do not know of indexes.
        match (image.map(|image| self.images.repaired(image).manifest), self.artifacts.find(name)) {
            (Some(own), Some(index)) if index.is_image_index && index.subject.as_ref() == Some(&own) => {
                Some(index.manifest)
            }
            (None, Some(artifact)) if !artifact.is_image_index => Some(artifact.manifest),
            (own, _) => own,
        }
    }

    /// Keeps the index `digest`, and all that was pushed for it and is no part of `image`.
    fn import_index(&self, name: &Reference, digest: &Digest, image: &ImageRecord) -> Result<()> {
        let mut blobs = BTreeSet::from([digest.clone()]);
        for manifest in listed_blobs(&self.document(digest)?)? {
            // A client may copy only some platforms of an index.
            if let Ok(document) = self.document(&manifest) {
                blobs.extend(listed_blobs(&document)?);
                blobs.insert(manifest);
            }
        }
        blobs.retain(|blob| self.images.open_blob_of(image, blob).is_err() && self.blob(blob).is_some());

        let subject = Some(image.manifest.clone());
        self.store(&Artifact { name: name.clone(), manifest: digest.clone(), subject, is_image_index: true }, &blobs)
    }

    fn store(&self, artifact: &Artifact, blobs: &BTreeSet<Digest>) -> Result<()> {
        self.artifacts.put(artifact, blobs, &|blob| self.blob(blob).ok_or_else(|| missing(blob).into()))?;
        self.take(&Key::Blob(artifact.manifest.clone()));
        Ok(())
    }

    /// Returns `false` for an image or an index of images.
    fn import_artifact(&self, name: &Reference, digest: &Digest) -> Result<bool> {
        let manifest = self.document(digest)?;
        let is_artifact = match manifest["config"]["digest"].as_str() {
            // An artifact's configuration need not be JSON. A missing one is reported below.
            Some(config) => !self.document(&Digest::parse(config)?).is_ok_and(|config| has_architecture(&config)),
            None => {
                let has_platform = |entry: &Value| has_architecture(&entry["platform"]);
                let lists_referrers = manifest["manifests"].as_array().is_some_and(|all| !all.iter().any(has_platform));
                lists_referrers && subject_of(name, &manifest).is_some()
            }
        };
        if !is_artifact {
            return Ok(false);
        }
        if self.images.find(&name.to_string()).is_some() {
            return Err(Refusal::invalid(
                "MANIFEST_INVALID",
                format!("{name} is an image: remove it with `coracle rmi`"),
            ));
        }

        let mut blobs = listed_blobs(&manifest)?;
        blobs.insert(digest.clone());
        let subject = subject_of(name, &manifest);
        self.store(&Artifact { name: name.clone(), manifest: digest.clone(), subject, is_image_index: false }, &blobs)?;
        Ok(true)
    }

    /// Returns the manifest itself, or one of an index, if it is of an image for this machine.
    fn native_manifest(&self, digest: &Digest) -> Result<Option<Digest>> {
        let is_native =
            |it: &Value| it["os"] == "linux" && it["architecture"] == Platform::native().architecture.as_str();
        let digest_of = |descriptor: &Value| Digest::parse(descriptor["digest"].as_str().unwrap_or_default());

        let document = self.document(digest)?;
        if let Some(entries) = document["manifests"].as_array() {
            return Ok(entries.iter().find(|entry| is_native(&entry["platform"])).map(digest_of).transpose()?);
        }
        let config = self.document(&digest_of(&document["config"])?)?;
        Ok(is_native(&config).then(|| digest.clone()))
    }
}

impl BlobSource for Content {
    fn open<'a>(&'a self, digest: &'a Digest, offset: u64) -> BoxFuture<'a, coracle_image::Result<Chunks>> {
        Box::pin(async move {
            let unreadable = |error: std::io::Error| Error::Registry(format!("read an upload: {error}"));
            let mut file = blocking(|| self.blob(digest)).ok_or_else(|| missing(digest))?;
            file.seek(SeekFrom::Start(offset)).map_err(unreadable)?;
            Ok(chunks(file).map_err(unreadable).boxed())
        })
    }
}

pub(crate) fn chunks(file: File) -> ReaderStream<tokio::fs::File> {
    ReaderStream::with_capacity(file.into(), CHUNK_BYTES)
}

/// Returns the media type of a manifest or an index, which need not state it.
pub(crate) fn media_type(document: &Value) -> &str {
    let implied =
        if document["manifests"].is_null() { "application/vnd.oci.image.manifest.v1+json" } else { INDEX_TYPE };
    document["mediaType"].as_str().unwrap_or(implied)
}

fn listed_blobs(document: &Value) -> Result<BTreeSet<Digest>> {
    let listed = ["layers", "manifests"].into_iter().filter_map(|field| document[field].as_array()).flatten();
    listed
        .chain(document.get("config"))
        .map(|it| Ok(Digest::parse(it["digest"].as_str().unwrap_or_default())?))
        .collect()
}

fn has_architecture(platform: &Value) -> bool {
    platform["architecture"].as_str().is_some_and(|name| !name.is_empty())
}

fn missing(digest: &Digest) -> Error {
    Error::NotFound(format!("blob {digest} has not been pushed"))
}
