//! The messages between commands and the keeper, which may be of an earlier release.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_host::process::Namespace;
use coracle_host::unix;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::{Deserialize, Serialize};

use crate::cgroup::Delegated;
use crate::{Forward, Lack};

/// The order of the descriptors of [`Response::Joined`].
pub(crate) const NAMESPACES: [Namespace; 4] =
    [Namespace::User, Namespace::Mount, Namespace::Cgroup, Namespace::Network];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Asks for the namespaces, which then last at least as long as the connection.
    Join { network: bool },
    /// Forwards a port for as long as the connection lasts.
    Hold(Forward),
    /// Replaces the forwards of `owner`, a path whose directory they do not outlast.
    Publish { owner: PathBuf, forwards: Vec<Forward> },
    /// Opens a TCP connection from the host's network.
    Connect { host: String, port: u16, limit: Duration },
    /// Opens a netlink socket that shows the host's network. A keeper before release 0.8.0 refuses it.
    Inspect,
    /// Ends the keeper, if nothing but this client is left.
    Leave,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Response {
    Joined {
        cgroup: Option<Delegated>,
        lacks: Vec<Lack>,
        /// Whether a process can enter the cgroup namespace later, through a mount. False before release 0.8.0.
        #[serde(default)]
        has_mounted_cgroups: bool,
    },
    /// For each forward, its address on the host or why it has none.
    Bound(Vec<Result<SocketAddr, String>>),
    /// The message carries the socket.
    Connected,
    Staying,
    Failed(String),
}

/// Opens a blocking connection.
pub(crate) fn connect(path: &Path) -> Result<OwnedFd> {
    let socket = unix::connect(path)?;
    rustix::io::ioctl_fionbio(&socket, false)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    Ok(socket)
}

pub(crate) fn call(socket: &OwnedFd, request: &Request) -> Result<(Response, Vec<OwnedFd>)> {
    unix::send(socket, &coracle_json::to_vec(request)?, &[])?;
    receive(socket)
}

pub(crate) fn receive(socket: &OwnedFd) -> Result<(Response, Vec<OwnedFd>)> {
    let message = unix::receive(socket)?.context("the keeper of the namespaces has ended")?;
    match coracle_json::from_slice(&message.bytes).context("read the response of the namespaces' keeper")? {
        Response::Failed(reason) => bail!(reason),
        response => Ok((response, message.descriptors)),
    }
}
