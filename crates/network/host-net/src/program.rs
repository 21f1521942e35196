//! Runs the command-line tools of firewalls and of other things that have no netlink interface.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;

use crate::error::Context;
use crate::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Searched after `PATH`, which often lacks them.
const SYSTEM_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

/// Returns the path of an installed program.
pub(crate) fn find(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).filter(|dir| dir.is_absolute()).chain(SYSTEM_DIRS.map(PathBuf::from));
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| Error::Invalid(format!("{name} is not installed")))
}

/// Like [`find`], but ignores `PATH`, so that all processes of the host get the same result.
pub(crate) fn find_in_system(name: &str) -> Option<PathBuf> {
    SYSTEM_DIRS.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.is_file())
}

/// Runs a program. A non-zero exit status is an error that quotes the last line of its output.
pub(crate) async fn run(program: &Path, arguments: &[&str]) -> Result<Output> {
    run_with_input(program, arguments, "", TIMEOUT).await
}

/// Like [`run`], with text on the program's standard input.
pub(crate) async fn run_with_input(program: &Path, arguments: &[&str], input: &str, limit: Duration) -> Result<Output> {
    let what = || format!("{} {}", program.display(), arguments.join(" "));
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).env("LC_ALL", "C").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context(what)?;
    let stdin = child.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // A program that stops reading reports the reason in its exit status.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };
    let output = tokio::time::timeout(limit, async { tokio::join!(write, child.wait_with_output()).1 }).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into())).context(what)?;
    if output.status.success() {
        return Ok(output);
    }
    let text = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    // iptables ends its errors with a pointer to `--help`.
    let reason = text
        .trim()
        .lines()
        .rfind(|line| !line.starts_with("Try `"))
        .map_or_else(|| output.status.to_string(), str::to_owned);
    Err(Error::Exit { message: format!("{}: {reason}", what()), code: output.status.code() })
}
