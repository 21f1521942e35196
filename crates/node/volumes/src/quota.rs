//! Enforces the size of a volume with a project quota, if the file system has them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use coracle_host::quota::Directory;
use coracle_host::{Error, Result};

/// Project IDs start here, above those that administrators and upstream's kubelet assign.
const PROJECT_FIRST: u32 = 1 << 30;
const PROJECT_COUNT: u32 = 1 << 29;
const ATTEMPTS_MAX: u32 = 1000;
const ENOSPC: i32 = 28;

/// Keeps two volumes from choosing the same project.
static CHOOSING: Mutex<()> = Mutex::new(());

/// Limits a new volume, which is still empty.
pub(crate) fn assign(path: &Path, bytes: u64) -> Result<()> {
    let Some(dir) = Directory::open(path)? else { return Ok(()) };
    if own_project(&dir, path)?.is_none() {
        let _choosing = CHOOSING.lock().unwrap_or_else(PoisonError::into_inner);
        dir.set_project(unused_project(&dir, path)?)?;
    }
    set(path, bytes)
}

/// Changes the limit of a volume that has one. 0 removes it.
pub(crate) fn set(path: &Path, bytes: u64) -> Result<()> {
    let Some(dir) = Directory::open(path)? else { return Ok(()) };
    own_project(&dir, path)?.map_or(Ok(()), |project| dir.set_limit(project, bytes))
}

/// Returns the project that [`assign`] gave to the directory, as opposed to one that it inherited.
fn own_project(dir: &Directory, path: &Path) -> Result<Option<u32>> {
    let parent = path.parent().map(Directory::open).transpose()?.flatten();
    let inherited = parent.map(|parent| parent.project()).transpose()?;
    Ok(Some(dir.project()?).filter(|project| *project >= PROJECT_FIRST && Some(*project) != inherited))
}

/// Starts at a hash of the path, so that several nodes on one file system seldom try the same ID.
fn unused_project(dir: &Directory, path: &Path) -> Result<u32> {
    let mut hasher = DefaultHasher::new();
    path.hash(&mut hasher);
    let first = PROJECT_FIRST + hasher.finish() as u32 % PROJECT_COUNT;
    for project in first..first + ATTEMPTS_MAX {
        if dir.is_unused(project)? {
            return Ok(project);
        }
    }
    Err(Error::new("find an unused project ID", ENOSPC))
}
