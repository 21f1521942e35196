//! Opens the ports on which load balancers check this node.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

/// Source: `mio::net::TcpListener::bind`.
const BACKLOG: i32 = 1024;

/// Listens on `address`. In a cluster that `has_ipv6`, an unspecified address stands for all of both families, as it does
/// for kube-proxy.
pub(crate) async fn bind(address: SocketAddr, has_ipv6: bool) -> io::Result<TcpListener> {
    if !has_ipv6 || !address.ip().is_unspecified() {
        return TcpListener::bind(address).await;
    }

    let socket = Socket::new(Domain::IPV6, Type::STREAM.nonblocking(), None)?;
    socket.set_only_v6(false)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port())).into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
