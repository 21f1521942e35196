//! Names loaded images from their embedded names, a user-supplied name or the source file name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{Error, Reference, Result};

/// Annotations that carry a name, the more complete one first. Source: OCI image specification, annotations;
/// containerd.
const NAME_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// File extensions to strip when deriving a repository name.
const ARCHIVE_EXTENSIONS: [&str; 6] = [".gz", ".zst", ".tgz", ".tar", ".oci", ".docker"];

/// Naming rules for the images of one directory or archive.
pub(crate) struct Naming {
    /// The user-supplied name, and whether it has an explicit tag.
    requested: Option<(Reference, bool)>,
    /// The repository for images that have only a bare tag.
    repository: Option<Reference>,
}

impl Naming {
    pub fn new(source: &Path, name: Option<&str>) -> Result<Self> {
        Ok(Self { requested: name.map(parse_requested).transpose()?, repository: repository_of(source) })
    }

    /// Returns the name of an image in an OCI layout, if it has one.
    pub fn for_annotations(&self, annotations: &BTreeMap<String, String>) -> Option<Reference> {
        let embedded = NAME_ANNOTATIONS.iter().find_map(|key| annotations.get(*key));
        // Source: containerd, which adds its own prefix to a bare tag.
        let Some(tag) = embedded.filter(|name| !name.contains(['/', ':', '@'])) else {
            return self.apply_override(embedded.and_then(|name| Reference::parse(name).ok()));
        };
        let repository = self.requested.as_ref().map(|(name, _)| name).or(self.repository.as_ref())?;
        self.apply_override(Reference::parse(&format!("{}:{tag}", repository.name())).ok())
    }

    /// Returns the names of an image in a `docker save` archive.
    pub fn for_tags(&self, tags: &[String]) -> Result<Vec<Reference>> {
        let embedded = tags.iter().map(|tag| Reference::parse(tag)).collect::<Result<Vec<_>>>()?;
        if embedded.is_empty() {
            return Ok(self.apply_override(None).into_iter().collect());
        }
        let names: BTreeSet<_> = embedded.into_iter().filter_map(|name| self.apply_override(Some(name))).collect();
        Ok(names.into_iter().collect())
    }

    /// Fails if the user-supplied name would apply to several images, which would overwrite each other's tag.
    pub fn check_distinct<'a>(&self, names: impl IntoIterator<Item = &'a Reference>) -> Result<()> {
        let mut seen = BTreeSet::new();
        match names.into_iter().find(|name| !seen.insert(*name)) {
            Some(name) if self.requested.is_some() => {
                Err(Error::InvalidReference(format!("it holds several images that would be called {name}")))
            }
            _ => Ok(()),
        }
    }

    /// The user-supplied name overrides the embedded one, whose tag is kept if the user gave none.
    fn apply_override(&self, embedded: Option<Reference>) -> Option<Reference> {
        let Some((requested, has_tag)) = &self.requested else { return embedded };
        let tag = embedded.and_then(|name| name.tag).filter(|_| !has_tag).or_else(|| requested.tag.clone());
        Some(Reference { tag, ..requested.clone() })
    }
}

fn parse_requested(name: &str) -> Result<(Reference, bool)> {
    let parsed = Reference::parse_tag(name)?;
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    Ok((parsed, has_tag))
}

/// Returns `web` for `web`, `web.tar` and `web.tar.gz`, or `None` if the result is not a valid image name.
fn repository_of(source: &Path) -> Option<Reference> {
    let file = source.file_name()?.to_str()?.to_ascii_lowercase();
    let mut stem = file.as_str();
    while let Some(rest) = ARCHIVE_EXTENSIONS.iter().find_map(|extension| stem.strip_suffix(extension)) {
        stem = rest;
    }
    if stem.contains([':', '@']) { None } else { Reference::parse(stem).ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_for(source: &str, requested: Option<&str>, embedded: &str) -> String {
        let annotations = BTreeMap::from([(NAME_ANNOTATIONS[1].to_owned(), embedded.to_owned())]);
        let naming = Naming::new(Path::new(source), requested).unwrap();
        naming.for_annotations(&annotations).map_or_else(|| "none".to_owned(), |name| name.to_string())
    }

    #[test]
    fn names_a_bare_tag_after_its_source() {
        assert_eq!(name_for("/tmp/web", None, "1.0"), "docker.io/library/web:1.0");
        assert_eq!(name_for("/tmp/Web.tar.gz", None, "1"), "docker.io/library/web:1");
        assert_eq!(name_for("/tmp/web", None, "other.test/app:2"), "other.test/app:2");
        assert_eq!(name_for("/tmp/.hidden.tar", None, "1.0"), "none");
    }

    #[test]
    fn a_requested_name_overrides_the_embedded_one() {
        assert_eq!(name_for("/tmp/x", Some("web"), "1.0"), "docker.io/library/web:1.0");
        assert_eq!(name_for("/tmp/x", Some("r.test:5000/web"), "other.test/app:2"), "r.test:5000/web:2");
        assert_eq!(name_for("/tmp/x", Some("web:3"), "other.test/app:2"), "docker.io/library/web:3");
        assert_eq!(name_for("/tmp/.hidden.tar", Some("web"), "1.0"), "docker.io/library/web:1.0");
        let naming = Naming::new(Path::new("x"), Some("web")).unwrap();
        assert_eq!(naming.for_annotations(&BTreeMap::new()).unwrap().to_string(), "docker.io/library/web:latest");
        let tags = ["a:1", "b:1", "a:2"].map(str::to_owned);
        let names: Vec<_> = naming.for_tags(&tags).unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(names, ["docker.io/library/web:1", "docker.io/library/web:2"]);
        let twice = [naming.apply_override(None), naming.apply_override(None)];
        let error = naming.check_distinct(twice.iter().flatten()).unwrap_err().to_string();
        assert_eq!(error, "it holds several images that would be called docker.io/library/web:latest");
        assert!(Naming::new(Path::new("x"), Some(&format!("web@{}", crate::Digest::of(b"")))).is_err());
    }
}
