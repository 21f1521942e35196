//! Removes an engine from the host.

use std::path::{Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs};

use crate::names::{HostNames, canonical};
use crate::store::{create_private_dir, entry_names};
use crate::{Engine, Result, network};

/// The file in an engine's `/run` directory that holds the path of its data directory. It is written before anything else is
/// added to the host.
const DATA_DIR_FILE: &str = "data-dir";

impl Engine {
    /// Lets [`reset`] find this engine. Call it before adding anything to the host.
    pub(crate) fn register(&self) -> Result<()> {
        let record = self.names.run_dir().join(DATA_DIR_FILE);
        if !record.exists() {
            create_private_dir(&self.names.run_dir())?;
            let path = self.data_dir.as_os_str().as_encoded_bytes();
            std::fs::write(&record, path).context(|| format!("write {}", record.display()))?;
        }
        Ok(())
    }
}

/// Kills the containers of a data directory and removes their cgroups and network, but not their files. Returns what could
/// not be removed.
pub async fn reset(data_dir: &Path) -> Vec<String> {
    let names = HostNames::of(&canonical(data_dir));
    if !names.run_dir().exists() {
        return Vec::new();
    }
    let mut leftovers = coracle_runtime::remove_leftovers(&names.instance, &names.instance, &[names.run_dir()]);
    leftovers.extend(network::reset(&names).await.unwrap_or_else(|error| vec![format!("container network: {error}")]));
    if leftovers.is_empty() {
        leftovers.extend(host_fs::remove_all(&names.run_dir()).err().map(|error| error.to_string()));
    }
    leftovers
}

/// Returns the data directories that have run a container since the host booted. They may have been deleted.
#[must_use]
pub fn data_dirs_on_host() -> Vec<PathBuf> {
    let run = Path::new("/run");
    let engines = entry_names(run).into_iter().flatten().filter(|name| name.starts_with("coracle-engine"));
    engines
        .filter_map(|name| std::fs::read_to_string(run.join(name).join(DATA_DIR_FILE)).ok())
        .map(Into::into)
        .collect()
}
