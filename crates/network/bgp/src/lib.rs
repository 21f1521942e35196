//! A BGP-4 speaker for IPv4 and IPv6 unicast, as a state machine without IO.
//!
//! The caller owns the sockets and the clock. It reports what happened to a [`Speaker`], then calls [`Speaker::poll`]
//! and executes the returned [`Action`]s; it also polls about once a second, for the timers.
//!
//! Supported are internal and external sessions (RFC 4271), route reflection (RFC 4456), graceful restart (RFC 4724),
//! multiprotocol extensions (RFC 4760) and four-octet AS numbers (RFC 6793), which peers must have. Communities and MED
//! are neither evaluated nor passed on.
//!
//! This crate knows nothing of Kubernetes or of the kernel's routing table.

mod config;
mod message;
mod peer;
mod rib;
mod session;
mod speaker;
mod update;

pub use config::{Config, PeerConfig};
pub use speaker::{Action, ConnectionId, PeerStatus, Speaker};
