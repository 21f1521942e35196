//! Chooses the servers that a container's queries are forwarded to, and the network from which each is asked.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use coracle_resolve::ResolvConf;
use coracle_well_known::ports;

/// The servers behind systemd-resolved's stub, which a container cannot reach.
pub(crate) const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// Stands for the Internet when a route is looked up. Nothing is sent to it. Source: RFC 5737.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// A network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Container,
    Host,
}

/// Returns the servers of `--dns`, or else the host's. The thread must be in the container's network namespace.
pub(super) fn find(own: &[IpAddr], open_addresses: &[IpAddr]) -> Vec<(SocketAddr, Side)> {
    if !own.is_empty() {
        return own.iter().map(|server| ((*server, ports::DNS).into(), Side::Container)).collect();
    }

    let is_direct = source_address().is_ok_and(|source| open_addresses.contains(&source));
    choose(&servers_in("/etc/resolv.conf"), is_direct, || servers_in(SYSTEMD_RESOLV_CONF))
}

/// A query may use the host's network only if the container's other traffic does too, which `is_direct` says.
fn choose(
    of_host: &[SocketAddr],
    is_direct: bool,
    behind_stub: impl FnOnce() -> Vec<SocketAddr>,
) -> Vec<(SocketAddr, Side)> {
    if is_direct {
        let side = |server: &SocketAddr| {
            if server.ip().is_loopback() || server.is_ipv6() { Side::Host } else { Side::Container }
        };
        return of_host.iter().map(|server| (*server, side(server))).collect();
    }

    let has_only_stubs = of_host.iter().all(|server| server.ip().is_loopback());
    let servers = if has_only_stubs { behind_stub() } else { of_host.to_vec() };
    servers.into_iter().filter(|server| !server.ip().is_loopback()).map(|server| (server, Side::Container)).collect()
}

/// Returns the address from which this thread would reach the Internet. With a VPN, that is the tunnel's.
fn source_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect((OUTSIDE, ports::DNS))?;
    Ok(socket.local_addr()?.ip())
}

/// As for the C library, a file that cannot be read is an empty one.
fn servers_in(path: &str) -> Vec<SocketAddr> {
    let conf = ResolvConf::read(Path::new(path)).unwrap_or_default();
    conf.effective_nameservers().iter().map(|server| server.address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_with_its_own_routes_never_asks_from_the_host() {
        let [stub, lan, ipv6] =
            ["127.0.0.53:53", "192.0.2.53:53", "[fd00::53]:53"].map(|text| text.parse::<SocketAddr>().expect(text));

        let direct = [(stub, Side::Host), (lan, Side::Container), (ipv6, Side::Host)];
        assert_eq!(choose(&[stub, lan, ipv6], true, Vec::new), direct);
        assert_eq!(choose(&[stub, ipv6], false, || vec![lan]), [(ipv6, Side::Container)]);
        assert_eq!(choose(&[stub], false, || vec![stub, lan]), [(lan, Side::Container)]);
    }
}
