//! Converts the configuration of a sandbox.

use coracle_cri::{
    DnsConfig, Error, LinuxPodSandboxConfig, PodSandboxConfig, PodSandboxMetadata, PortMapping, Protocol, Result,
};

use super::{container, narrow, number_of, required, security, value_of};
use crate::messages as m;

const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];

pub fn encode_metadata(metadata: &PodSandboxMetadata) -> m::PodSandboxMetadata {
    let PodSandboxMetadata { name, uid, namespace, attempt } = metadata.clone();
    m::PodSandboxMetadata { name, uid, namespace, attempt }
}

pub fn decode_metadata(metadata: Option<m::PodSandboxMetadata>) -> PodSandboxMetadata {
    let m::PodSandboxMetadata { name, uid, namespace, attempt } = metadata.unwrap_or_default();
    PodSandboxMetadata { name, uid, namespace, attempt }
}

pub fn encode_config(config: &PodSandboxConfig) -> m::PodSandboxConfig {
    let ports = config.port_mappings.iter().map(|port| m::PortMapping {
        protocol: number_of(&PROTOCOLS, &port.protocol),
        container_port: port.container_port.into(),
        host_port: port.host_port.into(),
        host_ip: port.host_ip.clone(),
    });
    let dns = config.dns_config.clone();
    m::PodSandboxConfig {
        metadata: Some(encode_metadata(&config.metadata)),
        hostname: config.hostname.clone(),
        log_directory: config.log_directory.clone(),
        dns_config: dns.map(|DnsConfig { servers, searches, options }| m::DnsConfig { servers, searches, options }),
        port_mappings: ports.collect(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        linux: Some(m::LinuxPodSandboxConfig {
            cgroup_parent: config.linux.cgroup_parent.clone(),
            security_context: Some(security::encode_sandbox(&config.linux.security_context)),
            sysctls: config.linux.sysctls.clone(),
            resources: config.linux.resources.as_ref().map(container::encode_resources),
        }),
    }
}

pub fn decode_config(config: m::PodSandboxConfig) -> Result<PodSandboxConfig> {
    let metadata = decode_metadata(Some(required(config.metadata, "config.metadata")?));
    if [&metadata.name, &metadata.namespace, &metadata.uid].iter().any(|field| field.is_empty()) {
        return Err(Error::InvalidArgument("config.metadata needs a name, a namespace and a UID".to_owned()));
    }
    let linux = config.linux.unwrap_or_default();
    if linux.cgroup_parent.ends_with(".slice") {
        let parent = linux.cgroup_parent;
        let message = format!("cgroup_parent {parent:?} is a systemd slice, but this runtime uses the cgroupfs driver");
        return Err(Error::InvalidArgument(message));
    }
    // The kubelet lists every port of the pod.
    let published = config.port_mappings.into_iter().filter(|port| port.host_port != 0);
    let dns = config.dns_config.filter(|dns| *dns != m::DnsConfig::default());
    Ok(PodSandboxConfig {
        metadata,
        hostname: config.hostname,
        log_directory: config.log_directory,
        dns_config: dns.map(|m::DnsConfig { servers, searches, options }| DnsConfig { servers, searches, options }),
        port_mappings: published.map(decode_port).collect::<Result<_>>()?,
        labels: config.labels,
        annotations: config.annotations,
        linux: LinuxPodSandboxConfig {
            cgroup_parent: linux.cgroup_parent,
            security_context: security::decode_sandbox(linux.security_context.unwrap_or_default())?,
            sysctls: linux.sysctls,
            resources: linux.resources.map(container::decode_resources),
            external_cgroup: true,
        },
    })
}

fn decode_port(port: m::PortMapping) -> Result<PortMapping> {
    Ok(PortMapping {
        protocol: value_of(&PROTOCOLS, port.protocol, "protocol")?,
        container_port: narrow(port.container_port, "container_port")?,
        host_port: narrow(port.host_port, "host_port")?,
        host_ip: port.host_ip,
    })
}
