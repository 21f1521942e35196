//! Finds out whether the service already runs as a restart would make it run.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use coracle_bootstrap::{DataDir, RunningFlags};

use super::UNIT;
use super::systemd::systemctl;

const API_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether the service is active, with this binary, the present configuration and its kubeconfigs. What cannot be
/// read counts as changed.
pub(super) fn is_current(data_dir: &DataDir, binary: &Path) -> bool {
    let Some(running) = RunningFlags::load(data_dir) else { return false };
    // Each start writes the record before it reads the other files.
    let Some(started_at) = changed_at(&data_dir.root().join("flags.json")) else { return false };
    let is_older = |path: &Path| changed_at(path).is_none_or(|at| at < started_at);
    let is_unchanged = |path: &Path| {
        is_older(path) && path.read_dir().into_iter().flatten().flatten().all(|entry| is_older(&entry.path()))
    };

    let program = format!("/proc/{}/exe", running.pid);
    crate::config::has_same_file(&running)
        && running.inputs.values().chain(&running.withheld).all(|path| is_unchanged(path))
        && coracle_bootstrap::lost_contexts(data_dir).is_ok_and(|lost| lost.is_empty())
        && [Path::new(&program), binary].into_iter().all(is_this_binary)
        && systemctl(&["is-active", "--quiet", UNIT]).is_ok()
}

/// Returns whether the cluster has this machine's Node, which a kubelet registers only when it starts. Fails on a worker that
/// gets no response, because a restart would not bring the control plane back.
pub(super) async fn is_registered(data_dir: &DataDir) -> Result<bool> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let client = match settings.server {
        Some(_) => coracle_join::Membership::load(data_dir).and_then(|membership| membership.client()),
        None => crate::commands::token::admin_client(data_dir),
    };
    let Ok(client) = client else { return Ok(false) };

    let path = format!("/api/v1/nodes/{}", settings.node_name);
    let cause = match tokio::time::timeout(API_TIMEOUT, client.get(&path)).await {
        Ok(Ok(_)) => return Ok(true),
        Ok(Err(error)) if error.status().is_some() => return Ok(false),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    match settings.server {
        Some(server) => {
            bail!("{UNIT} already runs with these settings, but the API server {server} is unreachable: {cause}")
        }
        None => Ok(false),
    }
}

/// Unlike the time of modification, no copy or archive sets this time back.
fn changed_at(path: &Path) -> Option<(i64, i64)> {
    path.metadata().ok().map(|metadata| (metadata.ctime(), metadata.ctime_nsec()))
}

fn is_this_binary(path: &Path) -> bool {
    has_same_content(path, Path::new("/proc/self/exe")).unwrap_or(false)
}

fn has_same_content(one: &Path, other: &Path) -> std::io::Result<bool> {
    let mut one = BufReader::new(File::open(one)?);
    let mut other = BufReader::new(File::open(other)?);
    loop {
        let parts = [one.fill_buf()?, other.fill_buf()?];
        let length = parts[0].len().min(parts[1].len());
        if length == 0 || parts[0][..length] != parts[1][..length] {
            return Ok(parts.iter().all(|part| part.is_empty()));
        }
        one.consume(length);
        other.consume(length);
    }
}
