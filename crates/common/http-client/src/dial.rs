//! Opens TCP connections.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{Error, Result, Stage};

/// The least time that one of several addresses gets. Source: Go `net.partialDeadline`.
const ADDRESS_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Connects to the first address of `host` that accepts. The lookup may take `limit`, and the addresses share as much again.
#[coracle_tasks::boxed]
pub async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream> {
    let addresses = match timeout(limit, coracle_resolve::lookup(host)).await {
        Ok(result) => result.map_err(|error| Error::new(Stage::Dial, format!("dial tcp: {error}")))?,
        Err(_) => {
            return Err(Error::new(Stage::Dial, format!("dial tcp: lookup {host}: i/o timeout")));
        }
    };
    let share = limit / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let address_timeout = share.max(ADDRESS_TIMEOUT_MIN.min(limit));
    let mut first_error = None;
    for address in addresses.into_iter().map(|address| SocketAddr::new(address, port)) {
        let reason = match timeout(address_timeout, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => {
                stream.set_nodelay(true).ok();
                return Ok(stream);
            }
            Ok(Err(error)) => {
                format!("connect: {}", error.raw_os_error().map_or_else(|| error.to_string(), coracle_host::describe))
            }
            Err(_) => "i/o timeout".to_owned(),
        };
        first_error.get_or_insert(format!("dial tcp {address}: {reason}"));
    }
    Err(Error::new(Stage::Dial, first_error.unwrap_or_else(|| "dial tcp: no address".to_owned())))
}
