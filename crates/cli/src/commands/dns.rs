//! The `--resolv-conf` flag.

use std::path::{Path, PathBuf};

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
