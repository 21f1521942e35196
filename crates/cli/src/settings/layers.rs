//! Reads the origins below the command line and the configuration file: the kubelet's file, and the data directory.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use coracle_bootstrap::{DataDir, RunningFlags};

use super::{Settings, Stored};
use crate::commands::components::{Sources, read_agent_kubelet_config};

impl Settings {
    /// Returns the settings of a process from all origins. Fails if its `--kubelet-config` is invalid.
    pub fn in_effect(record: &RunningFlags, data_dir: &DataDir) -> Result<Self> {
        let settings = Self::given(record);
        let given = ["kubelet-config", "kubelet-config-dir"].map(|key| settings.value(key).text());
        let mut kubelet_flags = Vec::new();
        if let Some(path) = settings.kubelet_file() {
            let [file, drop_ins] = given.map(|path| Some(path_of_process(record.pid, &path?)));
            let file = read_agent_kubelet_config(&Sources { file, drop_ins });
            kubelet_flags = file.map_err(|reason| anyhow!("--kubelet-config {path}: {reason}"))?.arguments;
        }

        // A record includes what its start took from the one before.
        let stored = Stored { last_start: None, ..Stored::read(data_dir) };
        Ok(Self::resolve(record, &kubelet_flags, &stored))
    }
}

/// Resolves a path in the working directory of the process that was given it.
pub(super) fn path_of_process(pid: u32, path: &str) -> PathBuf {
    Path::new(&format!("/proc/{pid}/cwd")).join(path)
}
