//! Converts resource usage.

use coracle_cri::{
    ContainerStats, ContainerStatus, FsUsage, InterfaceStats, PodSandboxStats, PodSandboxStatus, TrafficStats,
};

use super::{container, sandbox};
use crate::messages as m;

const DEFAULT_INTERFACE: &str = "eth0";

fn wrap(value: u64) -> Option<m::UInt64Value> {
    Some(m::UInt64Value { value })
}

fn unwrap(value: Option<m::UInt64Value>) -> u64 {
    value.map_or(0, |value| value.value)
}

pub fn encode_filesystem(usage: FsUsage, timestamp: i64) -> m::FilesystemUsage {
    let fs_id = Some(m::FilesystemIdentifier { mountpoint: usage.mountpoint });
    m::FilesystemUsage { timestamp, fs_id, used_bytes: wrap(usage.used_bytes), inodes_used: wrap(usage.inodes_used) }
}

pub fn decode_filesystem(usage: m::FilesystemUsage) -> FsUsage {
    let mountpoint = usage.fs_id.unwrap_or_default().mountpoint;
    FsUsage { mountpoint, used_bytes: unwrap(usage.used_bytes), inodes_used: unwrap(usage.inodes_used) }
}

pub fn encode_container(stats: ContainerStats, status: &ContainerStatus) -> m::ContainerStats {
    let timestamp = stats.timestamp;
    m::ContainerStats {
        attributes: Some(m::ContainerAttributes {
            id: stats.id,
            metadata: Some(container::encode_metadata(&status.metadata)),
            labels: status.labels.clone(),
            annotations: status.annotations.clone(),
        }),
        cpu: Some(m::CpuUsage { timestamp, usage_core_nano_seconds: wrap(stats.cpu_usage_core_nanos) }),
        memory: Some(m::MemoryUsage {
            timestamp,
            working_set_bytes: wrap(stats.memory_working_set),
            usage_bytes: wrap(stats.memory_usage),
            rss_bytes: wrap(stats.memory_rss),
        }),
        writable_layer: Some(encode_filesystem(stats.writable_layer, timestamp)),
    }
}

/// The message has neither the sandbox nor the cgroup.
pub fn decode_container(stats: m::ContainerStats) -> ContainerStats {
    let attributes = stats.attributes.unwrap_or_default();
    let cpu = stats.cpu.unwrap_or_default();
    let memory = stats.memory.unwrap_or_default();
    ContainerStats {
        id: attributes.id,
        name: attributes.metadata.unwrap_or_default().name,
        timestamp: cpu.timestamp,
        cpu_usage_core_nanos: unwrap(cpu.usage_core_nano_seconds),
        memory_working_set: unwrap(memory.working_set_bytes),
        memory_usage: unwrap(memory.usage_bytes),
        memory_rss: unwrap(memory.rss_bytes),
        writable_layer: decode_filesystem(stats.writable_layer.unwrap_or_default()),
        ..ContainerStats::default()
    }
}

pub fn encode_sandbox(
    stats: PodSandboxStats,
    status: &PodSandboxStatus,
    containers: Vec<m::ContainerStats>,
) -> m::PodSandboxStats {
    let timestamp = stats.timestamp;
    let interfaces =
        stats.interfaces.into_iter().map(|InterfaceStats { name, receive, transmit }| m::NetworkInterfaceUsage {
            name,
            rx_bytes: wrap(receive.bytes),
            rx_errors: wrap(receive.errors),
            tx_bytes: wrap(transmit.bytes),
            tx_errors: wrap(transmit.errors),
        });
    let (mut default, interfaces): (Vec<_>, Vec<_>) =
        interfaces.partition(|interface| interface.name == DEFAULT_INTERFACE);
    let working_set_bytes = wrap(stats.memory_working_set);
    m::PodSandboxStats {
        attributes: Some(m::PodSandboxAttributes {
            id: stats.id,
            metadata: Some(sandbox::encode_metadata(&stats.metadata)),
            labels: status.labels.clone(),
            annotations: status.annotations.clone(),
        }),
        linux: Some(m::LinuxPodSandboxStats {
            cpu: Some(m::CpuUsage { timestamp, usage_core_nano_seconds: wrap(stats.cpu_usage_core_nanos) }),
            memory: Some(m::MemoryUsage { timestamp, working_set_bytes, ..Default::default() }),
            network: Some(m::NetworkUsage { timestamp, default_interface: default.pop(), interfaces }),
            process: Some(m::ProcessUsage { timestamp, process_count: wrap(stats.pids) }),
            containers,
        }),
    }
}

/// The message lacks the cgroup.
pub fn decode_sandbox(stats: m::PodSandboxStats) -> PodSandboxStats {
    let attributes = stats.attributes.unwrap_or_default();
    let linux = stats.linux.unwrap_or_default();
    let cpu = linux.cpu.unwrap_or_default();
    let network = linux.network.unwrap_or_default();
    let traffic =
        |bytes, errors| TrafficStats { bytes: unwrap(bytes), errors: unwrap(errors), ..TrafficStats::default() };
    let interfaces = network.default_interface.into_iter().chain(network.interfaces).map(|interface| InterfaceStats {
        name: interface.name,
        receive: traffic(interface.rx_bytes, interface.rx_errors),
        transmit: traffic(interface.tx_bytes, interface.tx_errors),
    });
    PodSandboxStats {
        id: attributes.id,
        metadata: sandbox::decode_metadata(attributes.metadata),
        timestamp: cpu.timestamp,
        cpu_usage_core_nanos: unwrap(cpu.usage_core_nano_seconds),
        memory_working_set: unwrap(linux.memory.unwrap_or_default().working_set_bytes),
        interfaces: interfaces.collect(),
        pids: unwrap(linux.process.unwrap_or_default().process_count),
        cgroup: String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eth0_is_the_default_interface_and_directions_are_kept() {
        let traffic = |bytes| TrafficStats { bytes, errors: bytes + 1, ..TrafficStats::default() };
        let interface = |name: &str, bytes| InterfaceStats {
            name: name.into(),
            receive: traffic(bytes),
            transmit: traffic(bytes * 2),
        };
        let status = crate::convert::state::decode_sandbox(m::PodSandboxStatus::default());
        let mut stats = decode_sandbox(m::PodSandboxStats::default());
        stats.interfaces = vec![interface("net1", 10), interface("eth0", 100)];
        let message = encode_sandbox(stats, &status, Vec::new());
        let default = message.linux.clone().and_then(|linux| linux.network?.default_interface).expect("an interface");
        assert_eq!((default.name.as_str(), unwrap(default.rx_bytes), unwrap(default.tx_bytes)), ("eth0", 100, 200));
        assert_eq!(decode_sandbox(message).interfaces, [interface("eth0", 100), interface("net1", 10)]);
    }
}
