//! Netlink requests, all over one kind of [`Socket`].
//!
//! `netlink_bindings`, which is generated from the kernel's specifications, encodes and decodes the messages. [`wire`]
//! serves where those are missing (IPVS, some kinds of link) or have wrong numbers and byte orders (nftables).

mod exprs;
pub(crate) mod nftables;
pub(crate) mod route;
mod socket;
pub(crate) mod wire;
pub(crate) mod wireguard;

pub(crate) use exprs::Exprs;
pub(crate) use nftables::Nftables;
pub(crate) use route::Route;
pub use socket::Failure;
pub(crate) use socket::{Connection, Message, Result, Socket, existed, flags, messages};
