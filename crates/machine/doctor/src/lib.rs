//! Preflight checks: can this host run a cluster?
//!
//! [`examine`] returns one [`Finding`] for each result. Every module has a `probe` function that reads the host into a plain
//! value, and a pure `check` function that judges that value.
//!
//! The checks change nothing on the host. The pod network sets the sysctls that it needs, and the kernel loads modules on
//! first use, so both count as available.

mod cgroups;
mod clock;
mod data_dir;
mod features;
mod finding;
mod gpus;
mod kernel;
#[cfg(test)]
mod outages;
mod pages;
mod ports;
mod selinux;
mod sysctls;

use std::path::Path;

pub use finding::{Check, Finding, Ignored, Severity, UnknownCheck};
pub use ports::{Neighbor, Port, PortUse, Protocol};

/// The cluster that the host should be able to run.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// Need not exist yet.
    pub data_dir: &'a Path,
    /// Whether the host runs pods. A control plane alone needs little.
    pub node: bool,
    /// Ports to check.
    pub ports: &'a [Port],
    /// Process ID of the cluster if it is running; its ports are no conflict.
    pub running_pid: Option<u32>,
    /// The user's other clusters.
    pub neighbors: &'a [Neighbor],
    /// Tries an overlay mount even on a file system that is known to support it, which takes some milliseconds.
    pub thorough: bool,
}

/// Runs all checks that apply to `request`. Blocks.
#[must_use]
pub fn examine(request: &Request<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if request.node {
        findings.extend(kernel::check(&kernel::probe()));
        findings.extend(selinux::check(&selinux::probe(request.data_dir)));
        findings.extend(pages::check(pages::probe()));
        findings.extend(features::check(&features::probe()));
        findings.extend(cgroups::check(&cgroups::probe()));
        findings.extend(sysctls::check(&sysctls::probe()));
        findings.extend(gpus::check(&gpus::probe()));
    }
    findings.extend(data_dir::check(&data_dir::probe(request), request.node));
    if !request.ports.is_empty() {
        findings.extend(ports::check(
            request.ports,
            &ports::probe(request.ports),
            request.running_pid,
            request.neighbors,
        ));
    }
    findings.push(clock::check(&clock::probe(request.data_dir)));
    findings
}

/// Reads a file of `/proc` or `/sys`; a missing one is empty.
fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn read_number(path: &str) -> Option<u64> {
    read(path).trim().parse().ok()
}

/// Returns whether `path` is on a read-only mount.
fn is_read_only(path: impl AsRef<Path>) -> bool {
    rustix::fs::statvfs(path.as_ref()).is_ok_and(|stat| stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
fn lines(findings: impl IntoIterator<Item = Finding>) -> String {
    findings.into_iter().map(|finding| format!("{finding}\n")).collect()
}
