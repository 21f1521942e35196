//! Lists the registry's repositories, tags and referrers. All methods block.

use std::collections::BTreeSet;

use coracle_image::{Digest, Reference};
use coracle_json::{Value, json};

use crate::content::{Content, media_type};

impl Content {
    pub fn repositories(&self) -> BTreeSet<String> {
        self.manifests().into_iter().map(|(name, _)| name.repository).collect()
    }

    pub fn tags(&self, repository: &str) -> BTreeSet<String> {
        let names = self.manifests().into_iter().map(|(name, _)| name);
        names.filter(|name| name.repository == repository).filter_map(|name| name.tag).collect()
    }

    /// Returns a descriptor of each manifest in a repository that names `subject`.
    pub fn referrers(&self, repository: &str, subject: &Digest) -> Vec<Value> {
        let is_here = |name: &Reference| name.repository == repository;
        let mut candidates = BTreeSet::new();
        for artifact in self.artifacts.list() {
            if is_here(&artifact.name) && artifact.subject.as_ref() == Some(subject) {
                candidates.insert(artifact.manifest);
            }
        }
        candidates.extend(self.image_manifests().into_iter().filter(|(name, _)| is_here(name)).map(|(_, it)| it));
        candidates.iter().filter_map(|digest| self.describe_referrer(digest, subject)).collect()
    }

    fn describe_referrer(&self, digest: &Digest, subject: &Digest) -> Option<Value> {
        let document = self.document(digest).ok().filter(|it| it["subject"]["digest"] == subject.as_str())?;
        let size = self.blob(digest)?.metadata().ok()?.len();
        let mut descriptor = json!({"mediaType": media_type(&document), "digest": digest, "size": size});

        let own_type = document["artifactType"].as_str().filter(|name| !name.is_empty());
        if let Some(artifact_type) = own_type.or(document["config"]["mediaType"].as_str()) {
            descriptor["artifactType"] = json!(artifact_type);
        }
        if let Some(annotations) = document.get("annotations") {
            descriptor["annotations"] = annotations.clone();
        }
        Some(descriptor)
    }

    /// Returns each name of this registry with its manifest.
    fn manifests(&self) -> Vec<(Reference, Digest)> {
        let mut all = self.image_manifests();
        for artifact in self.artifacts.list() {
            if !artifact.is_image_index && artifact.name.name().starts_with(&self.prefix) {
                all.push((artifact.name, artifact.manifest));
            }
        }
        all
    }

    fn image_manifests(&self) -> Vec<(Reference, Digest)> {
        let mut all = Vec::new();
        for image in self.own_images() {
            let names = image.tags.iter().chain(&image.digests).filter(|name| name.starts_with(&self.prefix));
            all.extend(names.filter_map(|name| Some((Reference::parse(name).ok()?, image.manifest.clone()))));
        }
        all
    }
}
