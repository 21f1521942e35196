//! The name under which pods reach the machine that they run on.

use std::net::IpAddr;
use std::path::PathBuf;

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};

const LABELS: [&str; 3] = ["host", "coracle", "internal"];

/// The address of `host.coracle.internal`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostAddress {
    /// One that never changes.
    Fixed(IpAddr),
    /// The content of a file on a tmpfs, which is read for each query.
    File(PathBuf),
}

impl HostAddress {
    pub(crate) fn get(&self) -> Option<IpAddr> {
        match self {
            Self::Fixed(address) => Some(*address),
            Self::File(path) => std::fs::read_to_string(path).ok()?.parse().ok(),
        }
    }
}

pub(crate) fn is_its_name(name: &Name) -> bool {
    name.iter().count() == LABELS.len()
        && name.iter().zip(LABELS).all(|(label, own)| label.eq_ignore_ascii_case(own.as_bytes()))
}
