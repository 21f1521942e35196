//! Errors of the pod network.

use std::path::PathBuf;

/// Why the pod network, or a pod's part of it, could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An operation on the host's network failed.
    #[error("{}", .0.chain())]
    Host(coracle_host_net::Error),
    /// The node has no range to take an address from yet.
    #[error("no pod CIDR has been assigned to this node")]
    NoPodCidr,
    /// A pod CIDR is malformed or unusable.
    #[error("invalid pod CIDR {cidr:?}: {reason}")]
    InvalidPodCidr {
        /// The value as it was given.
        cidr: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The node got another pod CIDR while pods have addresses from the current one.
    #[error("the pod CIDR cannot change from {old} to {new} while {pods} pods use it")]
    PodCidrInUse {
        /// The current pod CIDR.
        old: String,
        /// The requested one.
        new: String,
        /// How many pods use the current one.
        pods: usize,
    },
    /// A network of the cluster overlaps one that the host already routes.
    #[error(
        "the {what} {cidr} cannot be used: {conflict} is routed to {device} on this host: {}",
        conflict_remedy(what, device)
    )]
    CidrInUse {
        /// Which network, in words that match its flag.
        what: &'static str,
        /// The cluster's network.
        cidr: ipnet::IpNet,
        /// The destination of the existing route.
        conflict: ipnet::IpNet,
        /// The link of the existing route.
        device: String,
    },
    /// Every address of this pod CIDR is allocated.
    #[error("no address is left in pod CIDR {0}")]
    Exhausted(ipnet::IpNet),
    /// A pod has more host ports than can be mapped.
    #[error("host port {host_port}/{protocol} of pod {pod}: only {max} ports of one sandbox are mapped")]
    TooManyHostPorts {
        /// The pod that asks for them.
        pod: String,
        /// A port beyond the limit.
        host_port: u16,
        /// The protocol of that port.
        protocol: &'static str,
        /// The limit.
        max: usize,
    },
    /// A pod's bandwidth annotation is malformed or out of range.
    #[error("annotation {key}: {value:?} is not a rate from 1k to 1P bits per second, such as 10M")]
    InvalidBandwidth {
        /// The annotation's key.
        key: &'static str,
        /// The annotation's value.
        value: String,
    },
    /// The network between nodes could not be set up.
    #[error("{0}")]
    Overlay(String),
    /// A CNI plugin failed, or its configuration is unusable.
    #[error("{0}")]
    Cni(String),
    /// The file that records changes to the host, for undoing them, could not be written.
    #[error("write the network journal {}: {cause}", path.display())]
    Journal {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        cause: std::io::Error,
    },
}

impl From<coracle_host_net::Error> for Error {
    fn from(error: coracle_host_net::Error) -> Error {
        Error::Host(error)
    }
}

impl From<Error> for coracle_cri::Error {
    fn from(error: Error) -> coracle_cri::Error {
        let text = error.to_string();
        match error {
            Error::NoPodCidr => coracle_cri::Error::Unavailable(text),
            Error::InvalidPodCidr { .. } | Error::TooManyHostPorts { .. } | Error::InvalidBandwidth { .. } => {
                coracle_cri::Error::InvalidArgument(text)
            }
            Error::PodCidrInUse { .. } | Error::CidrInUse { .. } => coracle_cri::Error::FailedPrecondition(text),
            Error::Exhausted(_) => coracle_cri::Error::ResourceExhausted(text),
            Error::Host(_) | Error::Overlay(_) | Error::Cni(_) | Error::Journal { .. } => {
                coracle_cri::Error::Internal(text)
            }
        }
    }
}

/// Returns how to remove a link, if its name is one that common CNI plugins use.
#[must_use]
pub fn leftover_remedy(device: &str) -> Option<String> {
    const LINKS: [&str; 7] = ["cni0", "flannel.1", "flannel0", "vxlan.calico", "weave", "cilium_host", "kube-bridge"];
    LINKS.contains(&device).then(|| format!("if a former cluster has left that link, run `ip link delete {device}`"))
}

fn conflict_remedy(what: &str, device: &str) -> String {
    let flag = what.to_lowercase().replace(' ', "-");
    match leftover_remedy(device) {
        Some(remedy) => format!("{remedy}; otherwise create the cluster with other networks"),
        None => format!(
            "choose another network with --{flag} for a new cluster; one that is stopped frees its networks with `coracle reset --keep-data --data-dir DIR`, and a named one with `coracle cluster stop NAME`"
        ),
    }
}
