//! Connections that the caller of a transport opens, such as through a proxy.

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// Opens connections in place of TCP.
#[async_trait]
pub trait Dial: Send + Sync {
    /// Connects to a name or an IP address, within a time limit of its own.
    async fn dial(&self, host: &str, port: u16) -> std::io::Result<Box<dyn ByteStream>>;
}
