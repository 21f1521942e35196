//! Connections from the host's network, for a process that runs in an ordinary user's network namespace.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::net::TcpStream;

use crate::Result;

/// How long the likelier network is tried alone.
const HEAD_START: Duration = Duration::from_secs(2);

static DIALER: OnceLock<fn(&str, u16, Duration) -> Option<HostDial>> = OnceLock::new();

/// A connection that is being opened.
pub type HostDial = Pin<Box<dyn Future<Output = Result<TcpStream>> + Send>>;

/// Sets what stands for [`crate::dial`] in the host's network. It returns `None` while this process is there itself.
pub fn set_host_dialer(dialer: fn(&str, u16, Duration) -> Option<HostDial>) {
    DIALER.get_or_init(|| dialer);
}

/// Connects from either network, because a server may also be in the cluster. The error is that of the host's.
pub(crate) async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream> {
    let from_here = crate::dial(host, port, limit);
    let Some(from_host) = DIALER.get().and_then(|dialer| dialer(host, port, limit)) else { return from_here.await };

    // Nodes do not use cluster DNS, so a server in the cluster is usually named by its address.
    if host.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback()) {
        first_success(from_here, from_host).await.map_err(|[_, of_host]| of_host)
    } else {
        first_success(from_host, from_here).await.map_err(|[of_host, _]| of_host)
    }
}

async fn first_success<T, E>(
    first: impl Future<Output = std::result::Result<T, E>>,
    second: impl Future<Output = std::result::Result<T, E>>,
) -> std::result::Result<T, [E; 2]> {
    tokio::pin!(first, second);
    let delayed = async {
        tokio::time::sleep(HEAD_START).await;
        second.as_mut().await
    };
    tokio::select! {
        result = &mut first => match result {
            Ok(value) => Ok(value),
            Err(error) => second.await.map_err(|other| [error, other]),
        },
        result = delayed => match result {
            Ok(value) => Ok(value),
            Err(error) => first.await.map_err(|other| [other, error]),
        },
    }
}
