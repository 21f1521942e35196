//! Prepares a cluster's data directory before its components start.
//!
//! A cluster lives in one directory ([`DataDir`]) that holds its settings, keys, certificates and data. Each
//! preparation step is idempotent and writes by atomic rename, so an interrupted start can be rerun. This crate starts
//! no component.

mod addon;
mod certificate_key;
mod context;
pub mod control;
mod credentials;
mod data_dir;
mod error;
mod etcd;
mod files;
mod flags;
mod kubeconfig;
mod layout;
pub mod named;
mod ownership;
mod privacy;
mod renewal;
mod reset_guard;
mod rotation;
mod settings;
mod snapshot;
mod stacked;
mod start_error;
mod user;
mod validity;

pub use addon::Addon;
pub use certificate_key::{CertificateKey, InvalidCertificateKey};
pub use context::{add_context, context_name, lost_contexts, restore_context};
pub use credentials::{
    Credentials, check_keys, fingerprint, is_renewal_due, issue_unprivileged, issue_user, prepare, prepare_admin,
    prepare_encryption_key, prepare_etcd,
};
pub use data_dir::{DataDir, DataDirLock};
pub use error::{Error, Result};
pub use etcd::{EtcdLocation, delete_retired_store, retire_embedded_store};
pub use files::write_private;
pub use flags::{RunningFlags, Setting, Source};
pub use kubeconfig::{
    KubeconfigContext, KubeconfigRecord, KubeconfigTarget, check_kubeconfig, data_dir_of, data_dirs, merge_kubeconfig,
    merge_kubeconfig_into, record_kubeconfig, recorded_kubeconfigs, remove_from_kubeconfig,
};
pub use layout::Contents;
pub use ownership::Ownership;
pub use renewal::{expiration_times, renew_admin, renew_leaves, update_kubeconfigs};
pub use rotation::{CROSS_FILE, Phase, RETIRED_FILE, Rotation, record_retired, retired_cas};
pub use settings::{
    ClusterSettings, FORMAT_VERSION, InitSettings, NetworkSettings, SecondaryFamily, check_not_lost, is_copy,
    load_or_create_settings, load_settings, mark_has_data, plan_settings, save_settings,
};
pub use stacked::StackedMember;
pub use user::{Owner, User};
