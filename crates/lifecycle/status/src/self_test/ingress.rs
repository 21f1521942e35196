//! Calls the node's Ingress proxy, and checks that the host's firewall lets other machines do so.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use coracle_host_net::{Kernel, PortAccess, PortFinding};
use coracle_problems::{Code, Problem};
use ipnet::IpNet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{CHECK_TIME_MAX, failure, is_stuck};

const PORTS_MAX: usize = 8;
const WEB_PORTS: [u16; 2] = [80, 443];
/// No request in any protocol, so the proxy rejects it by itself and no application sees it.
const NOT_A_REQUEST: &[u8] = b"\0coracle status\0\r\n\r\n";

/// The ports of the Ingress proxy, each with its address or the reason why it has none.
pub(super) type IngressPorts = BTreeMap<u16, Result<SocketAddr, String>>;

/// `address` is the node's, and `pod_cidrs` are those of all nodes.
pub(super) async fn problems(ports: &IngressPorts, address: IpAddr, pod_cidrs: &[IpNet]) -> Vec<Problem> {
    let call = async {
        ensure!(!is_stuck("Ingress proxy"), "its process hangs");
        call_ingress(ports).await?;
        connect_as_a_visitor(ports, address).await
    };
    let (silence, mut problems) =
        tokio::join!(failure("the Ingress proxy does not answer", call), blocked_ports(ports, address, pod_cidrs));

    problems.extend(unavailable_ports(ports));
    problems.extend(silence.map(|cause| Code::IngressFailing.because(cause)));
    problems
}

/// The node's own call comes from loopback, which firewalls accept.
async fn blocked_ports(ports: &IngressPorts, address: IpAddr, pod_cidrs: &[IpNet]) -> Vec<Problem> {
    let public = Vec::from_iter(ports.values().flatten().filter(|it| !it.ip().is_loopback()).take(PORTS_MAX));
    let Some(first) = public.first() else { return Vec::new() };
    let address = if first.ip().is_unspecified() { address } else { first.ip() };
    let numbers = Vec::from_iter(public.iter().map(|address| address.port()));

    let read = async { Kernel::new()?.port_findings(address, &numbers, pod_cidrs).await };
    let reason = match tokio::time::timeout(CHECK_TIME_MAX, read).await {
        Ok(Ok(findings)) => return findings.into_iter().map(firewall_problem).collect(),
        Ok(Err(error)) => error.chain(),
        Err(_) => format!("its rules were not listed within {CHECK_TIME_MAX:?}"),
    };
    let problem = Code::IngressPortBlocked.because(format!("the firewall was not checked: {reason}"));
    vec![problem.with_remedy("").undecided()]
}

/// A tenant's Gateway can ask for any port, so only those of HTTP and HTTPS count against the cluster.
fn unavailable_ports(ports: &IngressPorts) -> Vec<Problem> {
    let mut failures = Vec::from_iter(ports.iter().filter_map(|(port, it)| Some((port, it.as_ref().err()?))));
    failures.sort_by_key(|(port, _)| !WEB_PORTS.contains(port));

    let problem = |(port, reason): (&u16, &String)| {
        let cause = format!("the Ingress proxy does not serve port {port}: {reason}");
        Code::IngressPortUnavailable.because(cause).about(port).warning_unless(WEB_PORTS.contains(port))
    };
    failures.into_iter().take(PORTS_MAX).map(problem).collect()
}

fn firewall_problem(PortFinding { port, access, firewall }: PortFinding) -> Problem {
    if access == PortAccess::Redirected {
        let cause = format!("another program ({firewall}) redirects connections from other machines to port {port}");
        return Code::IngressPortBlocked.because(cause).about(port).with_remedy("remove that DNAT rule");
    }
    if access != PortAccess::Blocked {
        let cause = format!("port {port} was not checked: the firewall ({firewall}) has rules that may close it");
        let remedy = "connect to the port from another machine, or open it with a rule that comes first";
        return Code::IngressPortBlocked.because(cause).about(port).with_remedy(remedy).undecided();
    }

    let cause = format!("the firewall ({firewall}) drops connections from other machines to port {port}");
    Code::IngressPortBlocked.because(cause).about(port)
}

async fn call_ingress(ports: &IngressPorts) -> Result<()> {
    for address in ports.values().flatten().take(PORTS_MAX) {
        let ip = match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        let mut stream =
            TcpStream::connect((ip, address.port())).await.with_context(|| format!("port {}", address.port()))?;

        // The kernel accepts connections for a process that hangs too. Only the process responds or closes.
        let exchange = async {
            stream.write_all(NOT_A_REQUEST).await?;
            stream.read_u8().await
        };
        if let Err(error) = exchange.await {
            let is_closed =
                [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind());
            ensure!(is_closed, "port {}: {error}", address.port());
        }
    }
    Ok(())
}

/// Visitors use the node's address, which a firewall may treat otherwise than loopback. It sends nothing, because a
/// Service or a host port may have taken the port there.
async fn connect_as_a_visitor(ports: &IngressPorts, address: IpAddr) -> Result<()> {
    // The host may have got another address since the start.
    if std::net::UdpSocket::bind((address, 0)).is_err() {
        return Ok(());
    }

    let public = ports.values().flatten().filter(|it| it.ip().is_unspecified() && WEB_PORTS.contains(&it.port()));
    for target in public.map(|it| SocketAddr::new(address, it.port())) {
        TcpStream::connect(target).await.with_context(|| target.to_string())?;
    }
    Ok(())
}
