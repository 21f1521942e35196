//! Compares what the host and a test pod reach of the host's own network: its gateway and its name servers.
//!
//! These are the only other machines that every host knows. Each gets an ICMP echo request, and a TCP connection to port 53.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use coracle_host::netns;
use coracle_host_net::{HostNet as _, Kernel};
use coracle_instance::nodes::DNS_PORT;
use coracle_problems::{Code, Problem};
use futures::future::join_all;
use ipnet::IpNet;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

const TARGETS_MAX: usize = 4;
/// Short, because a gateway that responds to nothing makes each reader wait this long.
const HOST_TIME_MAX: Duration = Duration::from_millis(500);
/// Long enough for two repeated packets.
const POD_TIME_MAX: Duration = Duration::from_secs(4);
const ECHO_INTERVAL: Duration = Duration::from_secs(1);
/// Type, code, checksum, identifier and sequence number. Source: RFC 792.
const ECHO_V4: [u8; 8] = [8, 0, 0xeb, 0xf4, 0x0c, 0x0a, 0, 1];
/// The kernel computes this checksum. Source: RFC 4443.
const ECHO_V6: [u8; 8] = [128, 0, 0, 0, 0x0c, 0x0a, 0, 1];

/// What came back from a machine, the weakest evidence first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    None,
    /// The machine's own refusal looks like that of a firewall on the way.
    Refusal,
    Response,
}

/// Returns a warning if the host reaches one of these machines, and the pod reaches none.
pub(super) async fn problem(pod: &Path, is_ipv6: bool) -> Option<Problem> {
    let targets = targets(is_ipv6).await?;
    let of_host = join_all(targets.iter().map(|target| contact(None, *target, HOST_TIME_MAX))).await;
    let best = of_host.iter().copied().max().filter(|best| *best > Reply::None)?;

    let reached = targets.iter().zip(of_host).filter(|(_, reply)| *reply == best);
    let reached = Vec::from_iter(reached.map(|(target, _)| *target));
    let of_pod = join_all(reached.iter().map(|target| contact(Some(pod), *target, POD_TIME_MAX))).await;
    if of_pod.iter().any(|reply| *reply >= best) {
        return None;
    }

    let listed = Vec::from_iter(reached.iter().map(ToString::to_string)).join(" or ");
    let cause = format!("a new pod cannot reach the host's gateway or name server at {listed}, although the node can");
    let remedy = "check the host's firewall for rules on forwarded traffic, and that pods are masqueraded";
    Some(Code::PodTrafficFailing.because(cause).about("outside").with_remedy(remedy).warning_unless(false))
}

async fn targets(is_ipv6: bool) -> Option<Vec<IpAddr>> {
    let host = Kernel::new().ok()?.snapshot().await.ok()?;
    let gateways = host.routes.iter().filter(|route| route.net.prefix_len() == 0).filter_map(|route| route.gateway);
    let own_addresses = host.addresses.iter().map(|address| IpNet::from(address.net.addr()));
    let own = Vec::from_iter(own_addresses.chain(host.own_ranges.iter().map(|(range, _)| *range)));

    let mut targets = Vec::new();
    for target in gateways.chain(host.name_servers.iter().copied()) {
        if target.is_ipv6() == is_ipv6 && is_other_machine(target, &own) && !targets.contains(&target) {
            targets.push(target);
        }
    }
    targets.truncate(TARGETS_MAX);
    Some(targets)
}

/// A link-local address is not routed, and clouds keep pods from theirs on purpose.
fn is_other_machine(address: IpAddr, own: &[IpNet]) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let is_local = address.is_loopback() || address.is_unspecified() || own.iter().any(|net| net.contains(&address));
    !is_link_local && !is_local
}

/// Sends from the namespace of `pod`, or else from the host.
async fn contact(pod: Option<&Path>, target: IpAddr, time_max: Duration) -> Reply {
    let open = || {
        let (family, protocol, tcp) = match target {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, TcpSocket::new_v4()),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, TcpSocket::new_v6()),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        (tcp, rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol)))
    };
    let sockets = match pod {
        Some(pod) => netns::run_in(pod, open).ok(),
        None => Some(open()),
    };
    let Some((Ok(tcp), icmp)) = sockets else { return Reply::None };

    let mut reply = Reply::None;
    let connect = async {
        let connected = tcp.connect(SocketAddr::new(target, DNS_PORT)).await;
        if connected.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            reply = Reply::Refusal;
        }
        connected
    };
    let responds = async {
        tokio::select! {
            Ok(_) = connect => true,
            Ok(()) = async { echo(icmp?, target).await } => true,
            else => false,
        }
    };
    if timeout(time_max, responds).await == Ok(true) { Reply::Response } else { reply }
}

/// Sends echo requests until one gets its reply.
async fn echo(raw: OwnedFd, target: IpAddr) -> io::Result<()> {
    let socket = UdpSocket::from_std(raw.into())?;
    socket.connect((target, 0)).await?;
    let request = if target.is_ipv6() { ECHO_V6 } else { ECHO_V4 };
    let reply_type = if target.is_ipv6() { 129 } else { 0 };

    let mut requests = tokio::time::interval(ECHO_INTERVAL);
    let mut packet = [0; 128];
    loop {
        let length = tokio::select! {
            _ = requests.tick() => socket.send(&request).await.map(|_| 0)?,
            length = socket.recv(&mut packet) => length?,
        };
        // With IPv4, the IP header comes first.
        let message = packet.get(..length).and_then(<[u8]>::last_chunk::<8>);
        if message.is_some_and(|message| message[0] == reply_type && message[4..] == request[4..]) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_routed_addresses_of_other_machines_are_contacted() {
        let own = ["192.0.2.10/32".parse().expect("a CIDR")];
        for address in ["192.0.2.1", "2001:db8::1", "192.0.2.10", "127.0.0.53", "169.254.1.1", "fe80::1", "0.0.0.0"] {
            let expected = ["192.0.2.1", "2001:db8::1"].contains(&address);
            assert_eq!(is_other_machine(address.parse().expect("an address"), &own), expected, "{address}");
        }
    }
}
