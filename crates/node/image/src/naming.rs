//! Names loaded images from their embedded names, a user-supplied name or the source file name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::{Error, Reference, Result};

/// Annotations that carry a name, the more complete one first. Source: OCI image specification, annotations;
/// containerd.
const NAME_ANNOTATIONS: [&str; 2] = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
/// File extensions to strip when deriving a repository name.
const ARCHIVE_ENDINGS: [&str; 6] = [".gz", ".zst", ".tgz", ".tar", ".oci", ".docker"];

/// Naming rules for the images of one directory or archive.
pub(crate) struct Naming {
    /// The user-supplied name, and whether it has an explicit tag.
    asked: Option<(Reference, bool)>,
    /// The repository for images that have only a bare tag.
    repository: Option<Reference>,
}

impl Naming {
    pub fn new(source: &Path, name: Option<&str>) -> Result<Self> {
        Ok(Self { asked: name.map(asked).transpose()?, repository: repository_of(source) })
    }

    /// Returns the name of an image in an OCI layout, if it has one.
    pub fn for_annotations(&self, annotations: &BTreeMap<String, String>) -> Option<Reference> {
        let brought = NAME_ANNOTATIONS.iter().find_map(|key| annotations.get(*key));
        // Source: containerd, which adds its own prefix to a bare tag.
        let Some(tag) = brought.filter(|name| !name.contains(['/', ':', '@'])) else {
            return self.settle(brought.and_then(|name| Reference::parse(name).ok()));
        };
        let repository = self.asked.as_ref().map(|(name, _)| name).or(self.repository.as_ref())?;
        self.settle(Reference::parse(&format!("{}:{tag}", repository.name())).ok())
    }

    /// Returns the names of an image in a `docker save` archive.
    pub fn for_tags(&self, tags: &[String]) -> Result<Vec<Reference>> {
        let brought = tags.iter().map(|tag| Reference::parse(tag)).collect::<Result<Vec<_>>>()?;
        if brought.is_empty() {
            return Ok(self.settle(None).into_iter().collect());
        }
        let names: BTreeSet<_> = brought.into_iter().filter_map(|name| self.settle(Some(name))).collect();
        Ok(names.into_iter().collect())
    }

    /// Fails if the user-supplied name would apply to several images, which would overwrite each other's tag.
    pub fn check_distinct<'a>(&self, names: impl IntoIterator<Item = &'a Reference>) -> Result<()> {
        let mut seen = BTreeSet::new();
        match names.into_iter().find(|name| !seen.insert(*name)) {
            Some(name) if self.asked.is_some() => {
                Err(Error::InvalidReference(format!("it holds several images that would be called {name}")))
            }
            _ => Ok(()),
        }
    }

    /// The user-supplied name overrides the embedded one, whose tag is kept if the user gave none.
    fn settle(&self, brought: Option<Reference>) -> Option<Reference> {
        let Some((asked, tagged)) = &self.asked else { return brought };
        let tag = brought.and_then(|name| name.tag).filter(|_| !tagged).or_else(|| asked.tag.clone());
        Some(Reference { tag, ..asked.clone() })
    }
}

fn asked(name: &str) -> Result<(Reference, bool)> {
    let parsed = Reference::parse_tag(name)?;
    let tagged = name.rsplit('/').next().is_some_and(|last| last.contains(':'));
    Ok((parsed, tagged))
}

/// Returns `web` for `web`, `web.tar` and `web.tar.gz`, or `None` if the result is not a valid image name.
fn repository_of(source: &Path) -> Option<Reference> {
    let file = source.file_name()?.to_str()?.to_ascii_lowercase();
    let mut stem = file.as_str();
    while let Some(rest) = ARCHIVE_ENDINGS.iter().find_map(|ending| stem.strip_suffix(ending)) {
        stem = rest;
    }
    if stem.contains([':', '@']) { None } else { Reference::parse(stem).ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(source: &str, asked: Option<&str>, brought: &str) -> String {
        let annotations = BTreeMap::from([(NAME_ANNOTATIONS[1].to_owned(), brought.to_owned())]);
        let naming = Naming::new(Path::new(source), asked).unwrap();
        naming.for_annotations(&annotations).map_or_else(|| "none".to_owned(), |name| name.to_string())
    }

    #[test]
    fn a_bare_tag_is_completed() {
        assert_eq!(named("/tmp/web", None, "1.0"), "docker.io/library/web:1.0");
        assert_eq!(named("/tmp/Web.tar.gz", None, "1"), "docker.io/library/web:1");
        assert_eq!(named("/tmp/web", None, "other.test/app:2"), "other.test/app:2");
        assert_eq!(named("/tmp/.hidden.tar", None, "1.0"), "none");
    }

    #[test]
    fn the_users_word_stands_first() {
        assert_eq!(named("/tmp/x", Some("web"), "1.0"), "docker.io/library/web:1.0");
        assert_eq!(named("/tmp/x", Some("r.test:5000/web"), "other.test/app:2"), "r.test:5000/web:2");
        assert_eq!(named("/tmp/x", Some("web:3"), "other.test/app:2"), "docker.io/library/web:3");
        assert_eq!(named("/tmp/.hidden.tar", Some("web"), "1.0"), "docker.io/library/web:1.0");
        let naming = Naming::new(Path::new("x"), Some("web")).unwrap();
        assert_eq!(naming.for_annotations(&BTreeMap::new()).unwrap().to_string(), "docker.io/library/web:latest");
        let tags = ["a:1", "b:1", "a:2"].map(str::to_owned);
        let names: Vec<_> = naming.for_tags(&tags).unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(names, ["docker.io/library/web:1", "docker.io/library/web:2"]);
        let twice = [naming.settle(None), naming.settle(None)];
        let error = naming.check_distinct(twice.iter().flatten()).unwrap_err().to_string();
        assert_eq!(error, "it holds several images that would be called docker.io/library/web:latest");
        assert!(Naming::new(Path::new("x"), Some(&format!("web@{}", crate::Digest::of(b"")))).is_err());
    }
}
