//! Keeps a manifest from including private content that the store has, merely by naming its digest.
//!
//! A blob or a layer that a pod's pull has brought with credentials has a file in `origins`, with a line `REPOSITORY BLOB`
//! for each repository that is known to have it. A pull from any other must show that its repository has it too.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

use coracle_host::{Context, fs as host_fs};

use crate::gc::list;
use crate::locks::{Key, Locks};
use crate::registry::Repository;
use crate::sizes::SIZES_DIR;
use crate::{Digest, ImageStore, Result};

/// Created at its first use, so that an older store opens on a full disk.
const ORIGINS_DIR: &str = "origins";
/// Beyond this, further repositories are not recorded, and show it at each pull.
const FILE_BYTES_MAX: usize = 64 << 10;

/// The origins of a blob or of a layer's directory, as one pull sees them.
pub(crate) struct Origins<'a> {
    path: PathBuf,
    /// `None` if any pull may use the content.
    lines: Option<String>,
    repository: &'a Repository<'a>,
    /// The blob that the pull's manifest has for the content.
    blob: &'a Digest,
}

impl<'a> Origins<'a> {
    pub fn read(
        store: &ImageStore,
        content: &Digest,
        repository: &'a Repository<'a>,
        blob: &'a Digest,
    ) -> Result<Self> {
        let path = store.dir().join(ORIGINS_DIR).join(content.hex());
        let lines = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(String::from_utf8_lossy(&read.context(|| format!("read {}", path.display()))?).into_owned()),
        };
        Ok(Self { path, lines, repository, blob })
    }

    /// Whether the pull may use the content without downloading it.
    pub async fn allow_reuse(&self) -> bool {
        let Some(lines) = &self.lines else { return true };
        match standing(lines, &self.repository.reference.name(), self.blob.as_str()) {
            Standing::Listed => true,
            Standing::SameRegistry => self.repository.has_blob(self.blob).await,
            Standing::Foreign => false,
        }
    }

    /// Must be called before the pull creates the content. The sync of that makes this durable too.
    pub fn before_creation(&mut self) -> Result<()> {
        if self.lines.is_none() && !self.repository.is_anonymous {
            self.append("")?;
            self.lines = Some(String::new());
        }
        Ok(())
    }

    /// Records that the pull's repository has the content. If that needs no credentials, the content is public.
    pub fn confirm(&self) -> Result<()> {
        let (Some(lines), name) = (&self.lines, self.repository.reference.name()) else { return Ok(()) };
        if self.repository.is_anonymous {
            return Ok(host_fs::remove_all(&self.path)?);
        }
        if lines.len() < FILE_BYTES_MAX && standing(lines, &name, self.blob.as_str()) != Standing::Listed {
            self.append(&format!("{name} {}\n", self.blob))?;
        }
        Ok(())
    }

    fn append(&self, text: &str) -> Result<()> {
        let created = self.path.parent().map_or(Ok(()), std::fs::create_dir_all);
        let file = created.and_then(|()| File::options().create(true).append(true).open(&self.path));
        let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
        Ok(written.context(|| format!("write {}", self.path.display()))?)
    }
}

impl ImageStore {
    /// Removes the origins and the sizes of content that is gone. `locks` holds the index.
    pub(crate) fn remove_unused_metadata(&self, locks: &Locks) -> Result<()> {
        for entry in list(&self.dir().join(ORIGINS_DIR))?.into_iter().chain(list(&self.dir().join(SIZES_DIR))?) {
            let name = entry.file_name().to_string_lossy().into_owned();
            let exists = || ["layers", "blobs/sha256"].iter().any(|dir| self.dir().join(dir).join(&name).exists());
            // A pull may create it until the lock is held.
            if !exists() && locks.try_lock(Key::Content(&name))? && !exists() {
                host_fs::remove_all(&entry.path())?;
            }
        }
        Ok(())
    }
}

/// How a repository relates to those that are known to have some content.
#[derive(Debug, PartialEq, Eq)]
enum Standing {
    Listed,
    /// Its registry has had this very blob, so it can be believed if it says that the repository has it.
    SameRegistry,
    /// Its registry may be the tenant's own, and say anything.
    Foreign,
}

fn standing(lines: &str, repository: &str, blob: &str) -> Standing {
    let registry = |name: &str| name.split('/').next().map(str::to_owned);
    let origins = || lines.lines().filter_map(|line| line.split_once(' '));
    if origins().any(|(name, _)| name == repository) {
        Standing::Listed
    } else if origins().any(|(name, known)| known == blob && registry(name) == registry(repository)) {
        Standing::SameRegistry
    } else {
        Standing::Foreign
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_registry_that_had_a_blob_is_believed() {
        for (repository, blob, expected) in [
            ("r.example/a", "other", Standing::Listed),
            ("r.example/b", "blob", Standing::SameRegistry),
            ("r.example/b", "other", Standing::Foreign),
            ("r.example:5000/a", "blob", Standing::Foreign),
            ("torn.example/a", "blob", Standing::Foreign),
        ] {
            assert_eq!(standing("r.example/a blob\ntorn.example/a", repository, blob), expected, "{repository} {blob}");
        }
    }
}
