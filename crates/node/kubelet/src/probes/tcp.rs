//! TCP probes, which succeed if a connection can be opened.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

/// Error messages match those of Go's dialer.
pub(super) async fn probe(host: &str, port: u16, limit: Duration) -> Result<(), String> {
    dial(host, port, limit).await.map(drop)
}

/// Opens a connection. Host names are resolved by the node's resolver, not the pod's.
pub(crate) async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream, String> {
    let deadline = Instant::now() + limit;
    let found = timeout_at(deadline, coracle_resolve::lookup(host)).await;
    let found = found.map_err(|_| format!("dial tcp: lookup {host}: i/o timeout"))?;
    let found = found.map_err(|error| format!("dial tcp: {error}"))?;
    let addresses = found.into_iter().map(|address| SocketAddr::new(address, port)).collect::<Vec<_>>();
    let first_address = addresses.first().map(ToString::to_string).unwrap_or_default();
    let failed = |cause: String| format!("dial tcp {first_address}: {cause}");
    match timeout_at(deadline, TcpStream::connect(addresses.as_slice())).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(failed(format!("connect: {}", describe(&error)))),
        Err(_) => Err(failed("i/o timeout".to_owned())),
    }
}

fn describe(error: &std::io::Error) -> String {
    match error.raw_os_error() {
        Some(errno) => coracle_host::describe(errno),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn resolves_local_host_names() {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("listen");
        let port = listener.local_addr().expect("address").port();
        let limit = Duration::from_secs(10);
        for host in ["127.0.0.1", "localhost", "own.localhost"] {
            assert_eq!(probe(host, port, limit).await, Ok(()), "{host}");
        }
        drop(listener);
        let error = format!("dial tcp 127.0.0.1:{port}: connect: connection refused");
        assert_eq!(probe("own.localhost", port, limit).await, Err(error));
    }
}
