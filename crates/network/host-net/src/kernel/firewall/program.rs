//! Runs the command-line tools of firewalls that have no netlink interface.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use crate::error::Context;
use crate::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Searched after `PATH`, which often lacks them.
const SYSTEM_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

/// Returns the path of an installed program.
pub(super) fn find(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).filter(|dir| dir.is_absolute()).chain(SYSTEM_DIRS.map(PathBuf::from));
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| Error::Invalid(format!("{name} is not installed")))
}

/// Runs a program. A non-zero exit status is an error that quotes the last line of its output.
pub(super) async fn run(program: &Path, arguments: &[&str]) -> Result<Output> {
    let what = || format!("{} {}", program.display(), arguments.join(" "));
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into())).context(what)?;
    if output.status.success() {
        return Ok(output);
    }
    let text = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    let reason = text.trim().lines().next_back().map_or_else(|| output.status.to_string(), str::to_owned);
    Err(Error::Invalid(format!("{}: {reason}", what())))
}
