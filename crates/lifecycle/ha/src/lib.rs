//! Several control planes: joining and leaving, the virtual IP, and the status of it all.

mod dead_members;
mod membership;
mod shared_keys;
pub mod status;
pub mod virtual_ip;

pub use coracle_bootstrap::CertificateKey;
pub use coracle_storage::etcd::{find_binary as find_etcd, recover, rejoin};

pub use dead_members::remove_dead_members;
pub use membership::{Joining, enroll, finish_start, is_joining, leave, needs_role};
pub use shared_keys::upload_certificates;
pub use virtual_ip::{check as check_virtual_ip, check_unused as check_virtual_ip_is_unused};
