//! Checks the files that a node reads only when it pulls an image or starts a container.

use anyhow::{Result, ensure};
use coracle_bootstrap::DataDir;

use crate::AgentOptions;

impl AgentOptions {
    /// Fails if a seccomp profile, a CDI spec or a `hosts.toml` is refused. The node would start, but its pods might not.
    pub fn check_files(&self, data_dir: &DataDir) -> Result<()> {
        // Another runtime reads these files by its own rules.
        if self.node.runtime.remote.is_some() {
            return Ok(());
        }
        let mut refusals = coracle_runtime::refused_files(&data_dir.node().join("kubelet/seccomp"));
        refusals.extend(coracle_image::refused_hosts_files(&self.node.registries.hosts_dirs));
        ensure!(refusals.is_empty(), "{}: correct or remove the file", refusals.join("; "));
        Ok(())
    }
}
