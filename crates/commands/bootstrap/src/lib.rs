//! What a cluster needs before its first component starts, and what is left to undo after its last one stopped.
//!
//! A cluster lives in one folder ([`ClusterFolder`]): its settings, its keys and certificates, its data. Preparing it is
//! a list of idempotent steps, each written by rename, so that a start that was cut off is simply done again.
//! This crate starts nothing.

mod backup;
mod before;
pub mod control;
mod credentials;
mod error;
mod files;
mod folder;
mod kubeconfig;
mod renewal;
mod settings;
mod user;

pub use backup::copy_settings;
pub use credentials::{Credentials, is_renewal_due, prepare, prepare_admin};
pub use error::{Error, Result};
pub use folder::{ClusterFolder, FolderLock};
pub use kubeconfig::{
    Access, KubeconfigTarget, Remembered, check_kubeconfig, data_dir_of, merge_kubeconfig, merge_kubeconfig_into,
    remember_kubeconfig, remembered_kubeconfigs, remove_from_kubeconfig,
};
pub use renewal::renew_admin;
pub use settings::{
    Asked, ClusterSettings, FORMAT_VERSION, check_not_lost, is_copy, kept_settings, note_begun, settle,
};
pub use user::{Owner, User};
