//! Connects to a host by its name, through the proxy of `HTTPS_PROXY` unless `NO_PROXY` exempts it.

use std::io;

use async_trait::async_trait;
use coracle_client::{ByteStream, Dial};
use coracle_http_client::{Client, Proxies, TlsOptions};

/// The default has no proxy.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostDialer(pub Proxies);

#[async_trait]
impl Dial for HostDialer {
    async fn dial(&self, host: &str, port: u16) -> io::Result<Box<dyn ByteStream>> {
        let client = Client::new(TlsOptions::default(), self.0.clone()).with_proxy_on_host_network();
        Ok(Box::new(client.dial_https(host, port).await.map_err(io::Error::other)?))
    }
}
