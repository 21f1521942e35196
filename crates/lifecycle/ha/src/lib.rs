//! Several control planes: joining and leaving, and the virtual IP.

mod dead_members;
mod membership;
mod shared_keys;
pub mod virtual_ip;

pub use coracle_bootstrap::CertificateKey;
pub use coracle_storage::etcd::{find_binary as find_etcd, recover, rejoin};

pub use dead_members::remove_dead_members;
pub use membership::{Joining, ROLE_LABEL, enroll, finish_start, is_joining, leave, needs_role};
pub use shared_keys::upload_certificates;
pub use virtual_ip::{admin_config, check as check_virtual_ip, check_unused as check_virtual_ip_is_unused};
