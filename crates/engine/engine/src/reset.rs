//! Removes an engine from the host.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_host::{Context as _, fs as host_fs};

use crate::names::{HostNames, canonical};
use crate::store::{create_private_dir, entry_names};
use crate::{Container, Engine, Result, network};

/// The file in an engine's `/run` directory that holds the path of its data directory. It is written before anything else is
/// added to the host.
const DATA_DIR_FILE: &str = "data-dir";

/// Shims keep to the stop timeouts by themselves. This ends the wait for a container that has none.
const TERMINATION_WAIT_MAX: Duration = Duration::from_secs(3600);

impl Engine {
    /// Gives all containers their stop signals and timeouts before a [`reset`] that keeps their volumes, and blocks until
    /// they have exited. Hold the result until after the reset: it keeps `--rm` from deleting anonymous volumes.
    pub fn terminate_all(&self, containers: &[Container]) -> Result<Vec<File>> {
        let removed = containers.iter().filter(|container| container.config().auto_remove);
        // A container that has just removed itself has nothing to lock.
        let locks = removed.filter_map(|container| crate::store::lock_dir(&container.dir).ok()).collect();
        coracle_runtime::terminate_shims(&[self.names.cgroup("shims")], TERMINATION_WAIT_MAX)?;
        Ok(locks)
    }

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
    leftovers.extend(crate::cgroup_parent::reset(&names).err().map(|error| error.to_string()));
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
