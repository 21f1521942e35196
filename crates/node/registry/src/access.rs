//! Who may use the registry: programs of the cluster's owner and of root.

use std::fs::File;
use std::io::Seek as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use coracle_host::socket_table::user_of_connection;
use http::HeaderMap;
use http::header::{HOST, ORIGIN};

/// A table that changes while it is read may skip a line.
const READS_MAX: usize = 3;

/// The port of a registry.
#[derive(Debug)]
pub struct Listener {
    pub(crate) socket: TcpListener,
    /// Clients try `::1` first for `localhost`, so another program there would get their images.
    pub(crate) socket_v6: Option<TcpListener>,
    address: SocketAddr,
    /// An open table keeps showing the sockets and users of the namespaces that it was opened in.
    tables: Vec<File>,
    users: Vec<u32>,
}

impl Listener {
    /// Listens on 127.0.0.1 and ::1 for root, this process's user and `owner`. An ordinary user's process must call it before it
    /// enters its namespaces.
    pub fn bind(port: u16, owner: Option<u32>) -> std::io::Result<Self> {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        socket.set_nonblocking(true)?;
        let socket_v6 = match TcpListener::bind((Ipv6Addr::LOCALHOST, socket.local_addr()?.port())) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                return Err(std::io::Error::new(
                    error.kind(),
                    "another program has the port on ::1, which is localhost too",
                ));
            }
            bound => bound.ok(),
        };
        socket_v6.iter().try_for_each(|socket| socket.set_nonblocking(true))?;

        let mut tables = vec![File::open("/proc/net/tcp")?];
        // The host may have no IPv6.
        tables.extend(File::open("/proc/net/tcp6").ok());
        let users = [0, rustix::process::geteuid().as_raw()].into_iter().chain(owner).collect();
        Ok(Self { address: socket.local_addr()?, socket, socket_v6, tables, users })
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Blocks.
    pub(crate) fn admits(&self, client: SocketAddr) -> bool {
        let server = if client.is_ipv6() { (Ipv6Addr::LOCALHOST, self.port()).into() } else { self.address };
        let user_in = |mut table: &File| {
            table.rewind().ok()?;
            user_of_connection(&std::io::read_to_string(table).ok()?, client, server)
        };
        (0..READS_MAX).flat_map(|_| &self.tables).find_map(user_in).is_some_and(|user| self.users.contains(&user))
    }
}

/// A web page in the owner's browser sends an `Origin`, or after DNS rebinding its own `Host`.
pub(crate) fn is_from_a_program(headers: &HeaderMap) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()?.split(':').next());
    matches!(host, Some("localhost" | "127.0.0.1")) && !headers.contains_key(ORIGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_its_port_on_both_addresses_of_localhost() -> std::io::Result<()> {
        let Ok(other) = TcpListener::bind("[::1]:0") else { return Ok(()) };
        assert!(Listener::bind(other.local_addr()?.port(), None).is_err());

        let listener = Listener::bind(0, None)?;
        let connection = std::net::TcpStream::connect((Ipv6Addr::LOCALHOST, listener.port()))?;
        assert!(listener.admits(connection.local_addr()?));
        Ok(())
    }

    #[test]
    fn admits_only_open_connections_of_its_users() -> std::io::Result<()> {
        let mut listener = Listener::bind(0, None)?;
        let connection = std::net::TcpStream::connect(listener.address)?;
        let client = connection.local_addr()?;
        assert!(listener.admits(client));

        let users = std::mem::replace(&mut listener.users, vec![u32::MAX]);
        assert!(!listener.admits(client));

        listener.users = users;
        drop(connection);
        assert!(!listener.admits(client));
        Ok(())
    }
}
