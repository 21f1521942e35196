//! Opens TCP connections.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{Error, Result, Stage};

/// How long an address is tried before the next one is tried beside it. Source: RFC 8305 section 5.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first address of `host` that accepts. The lookup may take `limit`, and connecting as much again.
#[coracle_tasks::boxed]
pub async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream> {
    let addresses = match timeout(limit, coracle_resolve::lookup(host)).await {
        Ok(result) => result.map_err(|error| Error::new(Stage::Dial, format!("dial tcp: {error}")))?,
        Err(_) => {
            return Err(Error::new(Stage::Dial, format!("dial tcp: lookup {host}: i/o timeout")));
        }
    };
    connect_to_any(addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect(), limit).await
}

/// If all addresses fail, the error is that of the first.
async fn connect_to_any(addresses: Vec<SocketAddr>, limit: Duration) -> Result<TcpStream> {
    let deadline = sleep(limit).deadline();
    let mut waiting = addresses.iter().copied();
    let mut attempts = FuturesUnordered::new();
    let mut message = "dial tcp: no address".to_owned();
    loop {
        if let Some(address) = waiting.next() {
            attempts.push(async move { (address, connect(address, deadline).await) });
        }

        let patience = if waiting.len() == 0 { Duration::MAX } else { ATTEMPT_DELAY };
        match timeout(patience, attempts.next()).await {
            Ok(Some((_, Ok(stream)))) => return Ok(stream),
            Ok(Some((address, Err(reason)))) if addresses.first() == Some(&address) => {
                message = format!("dial tcp {address}: {reason}");
            }
            Ok(None) => return Err(Error::new(Stage::Dial, message)),
            _ => {}
        }
    }
}

async fn connect(address: SocketAddr, deadline: Instant) -> std::result::Result<TcpStream, String> {
    let connected = timeout_at(deadline, TcpStream::connect(address)).await.map_err(|_| "i/o timeout")?;
    let stream = connected.map_err(|error| {
        format!("connect: {}", error.raw_os_error().map_or_else(|| error.to_string(), coracle_host::describe))
    })?;
    stream.set_nodelay(true).ok();
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_hold_up_the_next() {
        let sockets = [(); 3].map(|()| TcpSocket::new_v4().unwrap());
        sockets.iter().for_each(|socket| socket.bind(([127, 0, 0, 1], 0).into()).unwrap());
        let addresses = sockets.each_ref().map(|socket| socket.local_addr().unwrap());
        let [silent, _refusing, live] = sockets;
        let _listeners = [silent.listen(0).unwrap(), live.listen(1).unwrap()];
        // A listener whose queue is full drops further SYNs.
        let _queued = TcpStream::connect(addresses[0]).await.unwrap();

        let stream = timeout(Duration::from_secs(60), connect_to_any(addresses.into(), Duration::MAX)).await;
        assert_eq!(stream.unwrap().unwrap().peer_addr().unwrap(), addresses[2]);

        let error = connect_to_any(addresses[..2].into(), 2 * ATTEMPT_DELAY).await.unwrap_err();
        assert_eq!(error.to_string(), format!("dial tcp {}: i/o timeout", addresses[0]));
    }
}
