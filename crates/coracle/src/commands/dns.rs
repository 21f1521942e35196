//! The entry point of the DNS process, and the `--resolv-conf` flag.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};

pub const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";

/// Validates `--resolv-conf`. Only the host's own file may be missing.
pub fn resolv_conf(flag: &str) -> Result<PathBuf> {
    if flag.is_empty() {
        return Ok(PathBuf::from("/dev/null"));
    }
    if flag != HOST_RESOLV_CONF {
        std::fs::read(flag).with_context(|| format!("--resolv-conf {flag}"))?;
    }
    std::path::absolute(Path::new(flag)).with_context(|| format!("--resolv-conf {flag}"))
}

/// Runs the DNS process. Its standard error is a pipe to `coracle up`, which may have exited.
pub fn server_main(log_level: Option<&String>) -> ExitCode {
    let level = log_level.and_then(|level| level.parse().ok()).unwrap_or(tracing::Level::WARN);
    let log = tracing_subscriber::fmt().with_max_level(level).with_writer(std::io::stderr).log_internal_errors(false);
    log.with_ansi(false).with_target(false).without_time().init();
    match coracle_supervisor::dns_server_main() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::warn!("the DNS server failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}
