//! Prepares a cluster's data directory before its components start.
//!
//! A cluster lives in one directory ([`DataDir`]) that holds its settings, keys, certificates and data. Each
//! preparation step is idempotent and writes by atomic rename, so an interrupted start can be rerun. This crate starts
//! no component.

mod backup;
pub mod control;
mod credentials;
mod data_dir;
mod error;
mod files;
mod kubeconfig;
mod renewal;
mod settings;
mod snapshot;
mod user;

pub use backup::copy_settings;
pub use credentials::{Credentials, is_renewal_due, prepare, prepare_admin};
pub use data_dir::{ClusterFolder, FolderLock};
pub use error::{Error, Result};
pub use kubeconfig::{
    Access, KubeconfigTarget, Remembered, check_kubeconfig, data_dir_of, merge_kubeconfig, merge_kubeconfig_into,
    remember_kubeconfig, remembered_kubeconfigs, remove_from_kubeconfig,
};
pub use renewal::renew_admin;
pub use settings::{
    Asked, ClusterSettings, FORMAT_VERSION, check_not_lost, is_copy, kept_settings, note_begun, settle,
};
pub use user::{Owner, User};
