//! Route distribution for the `bgp` and `ipip` backends. The protocol itself is in the `bgp` crate.

mod driver;
mod settings;
pub(crate) mod withdrawal;

pub(super) use driver::{Driver, Status};
pub(super) use settings::{CONFIG_MAP, CONFIG_MAP_NAMESPACE, Settings};
