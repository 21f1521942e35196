//! TCP probes, which succeed if a connection can be opened.

use std::time::Duration;

use tokio::net::TcpStream;

/// Error messages match those of Go's dialer.
pub(super) async fn probe(host: &str, port: u16, limit: Duration) -> Result<(), String> {
    dial(host, port, limit).await.map(drop)
}

/// Opens a connection. Host names are resolved by the node's resolver, not the pod's.
pub(crate) async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream, String> {
    coracle_http_client::dial(host, port, limit).await.map_err(|error| error.to_string())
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
