//! Connections through the `proxy-url` of a kubeconfig's cluster.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_http_client::url;

use super::invalid;
use crate::{ByteStream, Dial, Result};

const PROXY_TIME_MAX: Duration = Duration::from_secs(30);

pub(super) fn dialer(proxy_url: &str) -> Result<Arc<dyn Dial>> {
    let rest = proxy_url.strip_prefix("http://").ok_or_else(|| invalid("proxy-url must begin with http://"))?;
    let (credentials, address) = url::split_userinfo(rest);
    let uri = url::parse(&format!("http://{address}")).map_err(|error| invalid(format!("proxy-url: {error}")))?;
    Ok(Arc::new(Proxy {
        origin: url::Origin::of(&uri),
        authorization: credentials.as_ref().map(url::basic_authorization),
    }))
}

struct Proxy {
    origin: url::Origin,
    authorization: Option<String>,
}

#[async_trait]
impl Dial for Proxy {
    async fn dial(&self, host: &str, port: u16) -> std::io::Result<Box<dyn ByteStream>> {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let opening = async {
            let mut stream = coracle_http_client::dial(&self.origin.host, self.origin.port, PROXY_TIME_MAX).await?;
            coracle_http_client::open_tunnel(&mut stream, self.authorization.as_deref(), &target).await.map(|()| stream)
        };
        Ok(Box::new(tokio::time::timeout(PROXY_TIME_MAX, opening).await?.map_err(std::io::Error::other)?))
    }
}
