//! The idle process by which programs on the node find a pod, even while none of its containers runs.
//!
//! Istio's node agent reads the pod's UID from a process's cgroup, and opens that process's network namespace. The shim
//! cannot be in the pod's cgroup, where it could be killed for lack of memory and lose logs and exit codes. Nothing
//! depends on this process, so the pod outlives it.

use std::path::PathBuf;

use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, Result};

use super::events::Shim;

impl Shim {
    /// Starts the process, unless it runs or the sandbox has no cgroup.
    pub(super) fn ensure_sandbox_process(&mut self) -> Result<()> {
        if self.sandbox_pid.is_some() || self.spec.sandbox_procs.is_empty() {
            return Ok(());
        }

        // It keeps the shim's capabilities, because they are what forbids a `hostPID` container to trace it.
        let Cloned::Parent(pid) = process::clone_process(&[])? else {
            process::set_name("pause");
            process::pause_and_reap()
        };
        self.sandbox_pid = Some(pid);

        let join =
            |file: &PathBuf| std::fs::write(file, pid.to_string()).context(|| format!("join {}", file.display()));
        self.spec.sandbox_procs.iter().try_for_each(join).inspect_err(|_| drop(process::kill(pid, libc::SIGKILL)))
    }
}
