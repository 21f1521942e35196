//! Several control planes: stacked etcd, joining and leaving, the virtual IP, and the status of it all.

pub(crate) mod api_servers;
pub(crate) mod etcd;
mod membership;
mod shared_keys;
pub mod status;
pub(crate) mod virtual_ip;

pub use coracle_bootstrap::CertificateKey;
pub use etcd::find_binary as find_etcd;
pub use membership::{Joining, enroll, is_joining};
pub(crate) use membership::{finish_start, leave};
pub use shared_keys::upload_certificates;
pub use virtual_ip::{check as check_virtual_ip, check_unused as check_virtual_ip_is_unused};
