//! A process named `kubelet`, for installers such as Longhorn's that read `--root-dir` from the host's process list.
//!
//! It does nothing, starts with the first pod that can see it, and ends with its parent.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Mutex;

const FLAG: &str = "--stands-for-coracle";

/// Starts the process when it is needed.
#[derive(Debug)]
pub struct StandIn {
    root_dir: PathBuf,
    child: Mutex<Option<Child>>,
}

impl StandIn {
    /// `root_dir` is where drivers find the kubelet's root. This binary must call [`Self::main`].
    #[must_use]
    pub fn new(root_dir: PathBuf) -> Self {
        Self { root_dir, child: Mutex::default() }
    }

    /// Runs the process, if these are its arguments.
    #[must_use]
    pub fn main(arguments: &[String]) -> Option<ExitCode> {
        arguments.get(1).filter(|flag| *flag == FLAG)?;
        coracle_host::process::set_name("kubelet");
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        Some(ExitCode::SUCCESS)
    }

    pub(crate) fn ensure_running(&self) {
        let mut child = coracle_tasks::locked(&self.child);
        if child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None))) {
            return;
        }

        let mut command = Command::new("/proc/self/exe");
        command.arg0("kubelet").args([FLAG, &format!("--root-dir={}", self.root_dir.display())]);
        match command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
            Ok(started) => *child = Some(started),
            Err(error) => coracle_tasks::warn_limited!(%error, "failed to start the process named kubelet"),
        }
    }
}
