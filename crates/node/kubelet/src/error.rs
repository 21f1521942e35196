//! The kubelet's error type.

/// The result of a kubelet operation.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the kubelet.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or socket operation failed.
    #[error("{context}")]
    Io {
        /// The operation that was attempted.
        context: String,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// A file operation or another system call failed.
    #[error("host: {0}")]
    Host(#[from] coracle_host::Error),
    /// A call to the container runtime failed.
    #[error("{0}")]
    Runtime(#[from] coracle_cri::Error),
    /// A call to the API server failed.
    #[error("{0}")]
    Client(#[from] coracle_client::Error),
    /// A volume is being set up in the background, which reports its own failures.
    #[error("the volume is not set up yet")]
    VolumePending,
    /// The sources of a volume that has files have not responded in time.
    #[error("the API server has not responded yet, so the volume keeps its files")]
    SlowRefresh,
    /// The node affinity of the PV with this name excludes the node.
    #[error("MountVolume.NodeAffinity check failed for volume {0:?} : no matching NodeSelectorTerms")]
    NodeAffinity(String),
    /// The named part of a pod would grow beyond its limit.
    #[error("{0} is too large: {1}")]
    TooLarge(&'static str, coracle_budget::Fault),
    /// The pods of the namespace have too much content in the node's memory.
    #[error(transparent)]
    NamespaceFull(#[from] coracle_plan_pods::content::NamespaceFull),
    /// A message that is shown to users verbatim.
    #[error("{0}")]
    Message(String),
}

impl Error {
    /// Creates an [`Error::Message`].
    pub fn message(text: impl Into<String>) -> Self {
        Self::Message(text.into())
    }
}

/// Adds a description of the operation to an IO error.
pub(crate) trait IoContext<T> {
    fn context(self, text: impl FnOnce() -> String) -> Result<T>;
}

impl<T> IoContext<T> for std::io::Result<T> {
    fn context(self, text: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|source| Error::Io { context: format!("{}: {source}", text()), source })
    }
}
