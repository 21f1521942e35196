//! `nfs` volumes, mounted by the kernel's client without `mount.nfs`. Source: `pkg/volume/nfs`, nfs(5).

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{NFSVolumeSource, Pod};
use rustix::io::Errno;

use super::mount_options::MountOptions;
use super::{blocking, is_mounted, volume_dir};
use crate::context::Context;
use crate::error::IoContext;
use crate::{Error, Result};

pub(super) const PLUGIN: &str = "kubernetes.io/nfs";
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~nfs";
const PORT: u16 = 2049;
/// The kernel would try an absent server for minutes, and cannot be interrupted.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(10);
/// Tried in this order unless the options name a version.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];
/// The errors after which the next version is tried. Version 4 hides exports outside of its root.
const OTHER_VERSION: [Errno; 4] = [Errno::PROTONOSUPPORT, Errno::NOENT, Errno::PERM, Errno::INVAL];

/// Mounts the export for the pod's volume `name`, and returns where.
pub(super) async fn set_up(
    ctx: &Context,
    pod: &Pod,
    name: &str,
    source: &NFSVolumeSource,
    options: MountOptions,
) -> Result<PathBuf> {
    let target = volume_dir(ctx, pod, PLUGIN_DIR, name);
    let path = target.clone();
    if blocking(move || is_mounted(&path)).await? {
        return Ok(target);
    }
    let server = source.server.trim_start_matches('[').trim_end_matches(']');
    let export =
        if server.contains(':') { format!("[{server}]:{}", source.path) } else { format!("{server}:{}", source.path) };
    let failed = |reason: String| Error::message(format!("mount of NFS export {export} failed: {reason}"));
    let address = find_server(server, &options.data).await.map_err(failed)?;
    // Created before the slow step: if the pod is deleted meanwhile, the mount fails instead of leaking.
    std::fs::create_dir_all(&target).context(|| format!("create {}", target.display()))?;
    let path = target.clone();
    let from = export.clone();
    blocking(move || mount(&from, &path, address, &options)).await.map_err(|error| failed(error.to_string()))?;
    Ok(target)
}

/// Returns the first address of the server that accepts connections.
async fn find_server(server: &str, data: &str) -> std::result::Result<IpAddr, String> {
    let port = option(data, &["port"]).and_then(|port| port.parse().ok()).unwrap_or(PORT);
    let is_tcp =
        option(data, &["udp", "rdma"]).is_none() && option(data, &["proto"]).is_none_or(|name| name.starts_with("tcp"));
    let mut reason = format!("{server} has no address");
    for address in coracle_resolve::lookup(server).await.map_err(|error| error.to_string())? {
        if !is_tcp || port == 0 {
            return Ok(address);
        }
        reason = match tokio::time::timeout(CONNECT_WAIT_MAX, tokio::net::TcpStream::connect((address, port))).await {
            Ok(Ok(_)) => return Ok(address),
            Ok(Err(error)) => format!("connect to {address} port {port}: {error}"),
            Err(_) => format!("connect to {address} port {port}: timed out"),
        };
    }
    Err(reason)
}

fn mount(export: &str, target: &Path, address: IpAddr, options: &MountOptions) -> Result<()> {
    let mut reasons: Vec<String> = Vec::new();
    for data in attempts(&options.data, address) {
        let Err(error) = coracle_host::mount::mount(export, target, "nfs", options.flags, &data) else { return Ok(()) };
        let errno = Errno::from_raw_os_error(error.errno());
        if errno == Errno::NODEV {
            return Err(Error::message("the node's kernel has not loaded an NFS client (module nfs)"));
        }
        let version = option(&data, &["vers", "nfsvers"]).unwrap_or_default();
        reasons.push(format!("version {version}: {}", coracle_host::describe(error.errno())));
        if !OTHER_VERSION.contains(&errno) {
            break;
        }
    }
    Err(Error::message(reasons.join("; ")))
}

/// Returns the options for each attempt to mount.
fn attempts(data: &str, address: IpAddr) -> Vec<String> {
    let is_for_helper =
        |part: &&str| ["", "bg", "fg", "vers=4", "nfsvers=4"].contains(part) || part.starts_with("retry=");
    let kept: String = data.split(',').filter(|part| !is_for_helper(part)).map(|part| format!("{part},")).collect();
    let versions = match option(data, &["vers", "nfsvers"]) {
        None => &VERSIONS[..],
        Some("4") if option(data, &["minorversion"]).is_some() => return vec![format!("vers=4,{kept}addr={address}")],
        Some("4") => &VERSIONS[..3],
        Some(_) => return vec![format!("{kept}addr={address}")],
    };
    versions.iter().map(|version| format!("vers={version},{kept}addr={address}")).collect()
}

/// Returns the value of the last option that has one of the names.
fn option<'a>(data: &'a str, names: &[&str]) -> Option<&'a str> {
    let mut options = data.rsplit(',').map(|option| option.split_once('=').unwrap_or((option, "")));
    options.find(|(name, _)| names.contains(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_only_what_the_options_leave_open() {
        let attempts =
            |data: &str| attempts(data, IpAddr::from([192, 0, 2, 1])).join(" ").replace("addr=192.0.2.1", "A");
        assert_eq!(attempts(""), "vers=4.2,A vers=4.1,A vers=4.0,A vers=3,A");
        assert_eq!(attempts("hard,nfsvers=4,bg"), "vers=4.2,hard,A vers=4.1,hard,A vers=4.0,hard,A");
        assert_eq!(attempts("nfsvers=3,nolock,retry=1"), "nfsvers=3,nolock,A");
        assert_eq!(attempts("vers=4,minorversion=1"), "vers=4,minorversion=1,A");
    }
}
