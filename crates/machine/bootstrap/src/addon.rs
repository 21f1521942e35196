//! The built-in parts that `--disable` turns off and that workers must know about.

/// A built-in part that another program can replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addon {
    /// The DNS server of each node, and the `kube-dns` Service.
    Dns,
    /// The `metrics.k8s.io` API.
    Metrics,
    /// The provisioning of volumes, and the `local-path` StorageClass.
    LocalPath,
    /// The rules for Services on each node.
    Proxy,
    /// The enforcement of NetworkPolicies on each node.
    NetworkPolicy,
    /// The exchange of layers between nodes that pull the same image.
    PeerPulls,
}

impl Addon {
    /// Every such part.
    pub const ALL: [Self; 6] =
        [Self::Dns, Self::Metrics, Self::LocalPath, Self::Proxy, Self::NetworkPolicy, Self::PeerPulls];

    /// Returns the name in `--disable` and in the stored settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Dns => "dns",
            Self::Metrics => "metrics",
            Self::LocalPath => "local-path",
            Self::Proxy => "proxy",
            Self::NetworkPolicy => "network-policy",
            Self::PeerPulls => "peer-pulls",
        }
    }
}
