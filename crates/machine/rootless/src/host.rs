//! The host, as seen from the user's network namespace: its address, its routes, and connections from its network.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_host::unix;
use coracle_http_client::{Error, HostDial, Stage};
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;

use crate::protocol::{self, Request};
use crate::state::{STATE_LINK, StateDir};

const ADDRESS_FILE: &str = "/run/coracle-rootless/host-address";
/// An address for documentation, which the default route leads to. Nothing is sent there.
const ANYWHERE: (Ipv4Addr, u16) = (Ipv4Addr::new(203, 0, 113, 1), 9);

/// In a user's namespaces, returns the file in which the keeper maintains [`host_address`].
#[must_use]
pub fn host_address_file() -> Option<&'static Path> {
    crate::is_inside().then(|| Path::new(ADDRESS_FILE))
}

/// In a user's namespaces, returns the address at which pods and containers reach the host through pasta.
#[must_use]
pub fn host_address() -> Option<Ipv4Addr> {
    crate::read(host_address_file()?).parse().ok()
}

/// Has the keeper resolve a name and connect to it. Returns `None` for a process in the host's network.
#[must_use]
pub fn dial_from_host(host: &str, port: u16, limit: Duration) -> Option<HostDial> {
    if !crate::is_inside() || crate::enter::has_kept_host_network() {
        return None;
    }
    let request = Request::Connect { host: host.to_owned(), port, limit };
    Some(Box::pin(async move {
        let dial = async { anyhow::Ok(TcpStream::from_std(call(request).await?.into())?) };
        dial.await.map_err(|error| Error::new(Stage::Dial, format!("{error:#}")))
    }))
}

/// In a user's namespaces, returns a snapshot of the real host's network. Returns `None` elsewhere, and if the keeper has
/// ended or is of an earlier release.
#[coracle_tasks::boxed]
pub async fn host_snapshot() -> Option<coracle_plan_host::Host> {
    if !crate::is_inside() {
        return None;
    }
    let snapshot = async { anyhow::Ok(coracle_host_net::snapshot::take_through(call(Request::Inspect).await?).await?) };
    snapshot.await.inspect_err(|error| tracing::warn!("failed to read the host's network: {error:#}")).ok()
}

/// Records the address of the default route, which changes when a laptop moves. Call it in the host's network.
pub(crate) fn record_address() -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let address = socket.connect(ANYWHERE).and_then(|()| socket.local_addr()).ok();
    let text = address.map(|address| address.ip().to_string()).unwrap_or_default();
    if crate::read(ADDRESS_FILE) != text {
        coracle_host::fs::replace(Path::new(ADDRESS_FILE), text.as_bytes(), false)?;
    }
    Ok(())
}

/// The keeper's half of [`dial_from_host`].
pub(crate) async fn connect(host: &str, port: u16, limit: Duration) -> Result<OwnedFd> {
    Ok(coracle_http_client::dial(host, port, limit).await?.into_std()?.into())
}

async fn call(request: Request) -> Result<OwnedFd> {
    let connection = protocol::connect(&StateDir(STATE_LINK.into()).socket())?;
    unix::send(&connection, &coracle_json::to_vec(&request)?, &[])?;

    // The descriptor is owned, so the unsafe `register` would guarantee nothing more.
    #[allow(deprecated)]
    let connection = AsyncFd::new(connection)?;
    connection.readable().await?.retain_ready();

    let (_, mut descriptors) = protocol::receive(connection.get_ref())?;
    descriptors.pop().context("the keeper has sent no socket")
}
