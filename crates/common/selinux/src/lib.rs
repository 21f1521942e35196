//! SELinux for containers, with the policy of the host's distribution. Coracle has no policy of its own.
//!
//! [`setting::labels_for`] says whether a data directory confines its containers, and returns the policy's [`Labels`]. The
//! runtime or the engine picks a [`free_level`] for each pod or container, and applies the user's options. Processes of one
//! level cannot open the files of another, so the container's [`files`] get its label before its [`process`] does.
//!
//! Source: `github.com/opencontainers/selinux`, as containerd and Docker use it. All calls that touch the host block.

pub mod files;
mod labels;
mod level;
pub mod policy;
pub mod process;
pub mod setting;

use std::path::PathBuf;

pub use coracle_cri::SeLinuxOptions as Options;
pub use coracle_host::lsm::is_selinux_enabled as is_enabled;
pub use labels::{Labels, mount_option};
pub use level::{Pool, free_level};

/// Why a label cannot be chosen or applied.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The host cannot confine containers, although that was asked for.
    #[error("cannot confine containers with SELinux: {0}")]
    Unusable(#[from] policy::Unusable),
    /// A part of a label has characters that no policy uses.
    #[error("invalid SELinux {0} {1:?}")]
    InvalidOption(&'static str, String),
    /// The loaded policy rejects a label.
    #[error("the host's SELinux policy has no label {0:?}")]
    UnknownLabel(String),
    /// Relabelling the path would break the host. The message is Docker's.
    #[error("SELinux relabeling of {} is not allowed", .0.display())]
    SystemPath(PathBuf),
    /// The file of the setting has other content than `on` or `off`.
    #[error("{} must contain `on` or `off`", .0.display())]
    InvalidSetting(PathBuf),
    /// Each level is in use.
    #[error("no SELinux level is left: remove some containers")]
    NoLevel,
    /// A system call has failed.
    #[error(transparent)]
    Host(#[from] coracle_host::Error),
}

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;
