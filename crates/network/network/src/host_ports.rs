//! A pod's host ports, and the UDP flows that belong to them.

use std::net::IpAddr;

use coracle_cri::PodNetworkRequest;
use coracle_host_net::{Flow, Listener};
use coracle_nft::Proto;

use crate::Error;
use crate::rules::HostPort;

/// Maximum number of host ports of one sandbox.
const HOST_PORTS_PER_SANDBOX_MAX: usize = 4096;

pub(crate) fn host_ports(request: &PodNetworkRequest, ips: &[IpAddr]) -> Result<Vec<HostPort>, Error> {
    let mut ports = Vec::new();
    for mapping in &request.port_mappings {
        if mapping.host_port == 0 {
            continue;
        }
        let protocol = protocol(mapping.protocol);
        let host_ip: Option<IpAddr> = mapping.host_ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified());
        let host_port = mapping.host_port;
        let pod_port = mapping.container_port;
        if ports.len() >= HOST_PORTS_PER_SANDBOX_MAX {
            let pod = format!("{}/{}", request.pod_namespace, request.pod_name);
            let max = HOST_PORTS_PER_SANDBOX_MAX;
            return Err(Error::TooManyHostPorts { pod, host_port, protocol: protocol.name(), max });
        }
        let port = |pod_ip: &IpAddr| HostPort { host_ip, protocol, host_port, pod_ip: *pod_ip, pod_port };
        ports.extend(ips.iter().map(port));
    }
    Ok(ports)
}

pub(crate) fn protocol(protocol: coracle_cri::Protocol) -> Proto {
    match protocol {
        coracle_cri::Protocol::Tcp => Proto::Tcp,
        coracle_cri::Protocol::Udp => Proto::Udp,
        coracle_cri::Protocol::Sctp => Proto::Sctp,
    }
}

/// Whether the flow is addressed to the host port. `own` are the host's addresses.
pub(crate) fn is_addressed_to(port: &HostPort, flow: &Flow, own: &[IpAddr]) -> bool {
    let address = flow.destination.ip();
    let to_host = port.host_ip.map_or_else(|| own.contains(&address), |host_ip| host_ip == address);
    port.protocol == Proto::Udp && flow.destination.port() == port.host_port && to_host
}

/// Whether the flow is addressed to the socket of the host.
pub(crate) fn is_received_by((protocol, socket): &Listener, flow: &Flow, own: &[IpAddr]) -> bool {
    let address = flow.destination.ip();
    let to_socket = socket.ip() == address || (socket.ip().is_unspecified() && own.contains(&address));
    *protocol == Proto::Udp && flow.destination.port() == socket.port() && to_socket
}

pub(crate) fn is_translated_to(port: &HostPort, flow: &Flow) -> bool {
    flow.translated.ip() == port.pod_ip && flow.translated.port() == port.pod_port
}
