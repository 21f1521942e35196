//! The idle process by which programs on the node find a pod, even while none of its containers runs.
//!
//! Istio's node agent reads the pod's UID from a process's cgroup, and opens that process's network namespace. The shim
//! cannot be in the pod's cgroup, where it could be killed for lack of memory and lose logs and exit codes. Nothing
//! depends on this process, so the pod outlives it.

use std::io::{self, PipeReader, Write as _};
use std::path::PathBuf;

use coracle_host::process::{self, Cloned};
use coracle_host::{Context as _, Result};

use super::events::Shim;

impl Shim {
    /// Starts the process, unless it runs or the sandbox has no cgroup. Returns a pipe that ends once the process is in
    /// that cgroup, and otherwise has the reason.
    pub(super) fn ensure_sandbox_process(&mut self) -> Result<PipeReader> {
        let (failure, mut report) = io::pipe().context(|| "create a pipe".to_owned())?;
        if self.sandbox_pid.is_some() || self.spec.sandbox_procs.is_empty() {
            return Ok(failure);
        }

        // It keeps the shim's capabilities, because they are what forbids a `hostPID` container to trace it.
        let Cloned::Parent(pid) = process::clone_process(&[])? else {
            process::set_name("pause");
            // To move another process, the kernel would wait for an RCU grace period, which delays the pod's start.
            let join = |file: &PathBuf| std::fs::write(file, "0").context(|| format!("join {}", file.display()));
            if let Err(error) = self.spec.sandbox_procs.iter().try_for_each(join) {
                write!(report, "{error}").ok();
                process::exit_now(1);
            }
            drop(report);
            process::pause_and_reap()
        };
        self.sandbox_pid = Some(pid);
        Ok(failure)
    }
}
