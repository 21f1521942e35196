//! Relays published IPv6 ports to a container's IPv4 address.
//!
//! Rules cannot translate between the families, nor forward what is sent to `::1`. That traffic arrives at the sockets which
//! reserve the ports, as it does at Docker's `docker-proxy`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use coracle_tasks::{Task, spawn_request_thread};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, oneshot};

use crate::{PortBinding, Protocol};

/// Of one container, for TCP and for UDP. Further connections wait, and further clients' datagrams are dropped.
const CLIENTS_MAX: usize = 4096;
/// How long a UDP client is remembered without a reply. Source: Docker's `UDPConnTrackTimeout`.
const UDP_IDLE_TIME: Duration = Duration::from_secs(90);
const DATAGRAM_BYTES_MAX: usize = 65_535;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Relays until it is dropped.
pub(super) struct Relay(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

impl Relay {
    /// Serves the non-blocking sockets of these ports on one thread.
    pub fn start(ports: &[(&PortBinding, &OwnedFd)], container: IpAddr) -> io::Result<Self> {
        if ports.is_empty() {
            return Ok(Self(None));
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let sockets = ports.iter().map(|(port, socket)| Ok((**port, socket.try_clone()?)));
        let sockets = sockets.collect::<io::Result<Vec<_>>>()?;
        let (stop, stopped) = oneshot::channel::<()>();
        let serve = async move {
            let [tcp, udp] = [CLIENTS_MAX; 2].map(|count| Arc::new(Semaphore::new(count)));
            for (port, socket) in sockets {
                let target = SocketAddr::new(container, port.container_port);
                match port.protocol {
                    Protocol::Tcp => Task::request("relay", serve_tcp(socket, target, tcp.clone())).spawn(),
                    Protocol::Udp => Task::request("relay", serve_udp(socket, target, udp.clone())).spawn(),
                };
            }
            stopped.await.ok();
        };
        Ok(Self(Some((stop, spawn_request_thread("relay", move || runtime.block_on(serve))?))))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The next run binds the same ports.
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            thread.join().ok();
        }
    }
}

async fn serve_tcp(socket: OwnedFd, target: SocketAddr, clients: Arc<Semaphore>) -> io::Result<()> {
    let listener = TcpListener::from_std(socket.into())?;
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let permit = clients.clone().acquire_owned().await;
        let copy = async move {
            let _permit = permit;
            let mut server = TcpStream::connect(target).await?;
            rustix::net::sockopt::set_socket_keepalive(&client, true)?;
            client.set_nodelay(true).and_then(|()| server.set_nodelay(true))?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        };
        Task::request("relay", copy).spawn();
    }
}

async fn serve_udp(socket: OwnedFd, target: SocketAddr, clients: Arc<Semaphore>) -> io::Result<()> {
    let socket = Arc::new(UdpSocket::from_std(socket.into())?);
    let mut flows = BTreeMap::<SocketAddr, Weak<UdpSocket>>::new();
    loop {
        let (datagram, client) = receive(&socket).await?;
        let flow = if let Some(flow) = flows.get(&client).and_then(Weak::upgrade) {
            flow
        } else {
            let Ok(permit) = clients.clone().try_acquire_owned() else { continue };
            let Ok(flow) = connect(target).await.map(Arc::new) else { continue };
            flows.retain(|_, flow| flow.strong_count() > 0);
            flows.insert(client, Arc::downgrade(&flow));

            let replies = send_replies(flow.clone(), socket.clone(), client);
            let serve = async move {
                replies.await;
                drop(permit);
            };
            Task::request("relay", serve).spawn();
            flow
        };
        // A datagram may be lost on any path.
        flow.send(&datagram).await.ok();
    }
}

async fn connect(target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

async fn send_replies(flow: Arc<UdpSocket>, socket: Arc<UdpSocket>, client: SocketAddr) {
    while let Ok(Ok((reply, _))) = tokio::time::timeout(UDP_IDLE_TIME, receive(&flow)).await {
        socket.send_to(&reply, client).await.ok();
    }
}

/// Holds no buffer while it waits.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    loop {
        socket.readable().await?;
        let mut datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        match socket.try_recv_buf_from(&mut datagram) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return Ok((datagram, received?.1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn each_udp_client_gets_its_own_replies() -> io::Result<()> {
        let [server, public, first, second] =
            [0; 4].map(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).expect("a socket"));
        let address = public.local_addr()?;
        public.set_nonblocking(true)?;
        let port = PortBinding::new(server.local_addr()?.port(), Protocol::Udp, None);
        let _relay = Relay::start(&[(&port, &public.into())], address.ip())?;

        for (client, text) in [(&first, b"a"), (&second, b"b"), (&first, b"c")] {
            let mut buffer = [0];
            client.send_to(text, address)?;
            let (_, flow) = server.recv_from(&mut buffer)?;
            server.send_to(&buffer, flow)?;
            assert_eq!(client.recv_from(&mut buffer)?.1, address);
            assert_eq!(&buffer, text);
        }
        Ok(())
    }
}
