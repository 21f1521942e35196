//! How flags choose the cluster's Kubernetes version.

use coracle_api_meta::KubeVersion;

/// How a server's flags choose the Kubernetes version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VersionChoice {
    /// A cluster keeps its version, and a new one has the default.
    #[default]
    Keep,
    /// A cluster keeps its version, and a new one has this.
    ForNewCluster(KubeVersion),
    /// The cluster is raised to this version. The server does not start if it has a higher one.
    Exactly(KubeVersion),
}

impl VersionChoice {
    pub(crate) fn initial(self) -> KubeVersion {
        match self {
            Self::Keep => KubeVersion::DEFAULT,
            Self::ForNewCluster(version) | Self::Exactly(version) => version,
        }
    }
}
