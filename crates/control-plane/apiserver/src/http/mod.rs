//! The HTTP layer: the handler chain and its stages.
//!
//! [`pipeline`] runs every request through, in order:
//!
//! 1. authenticate: [`crate::authn`], [`impersonate`]
//! 2. flow control: [`flow`], [`in_flight`]
//! 3. authorize: [`crate::authz`]
//! 4. handle: [`crate::aggregation`], [`crate::registry`] or [`discovery`]
//! 5. audit: [`audit`], [`request_metrics`]

mod audit;
mod client_cas;
mod connection;
mod context;
mod cors;
mod debug;
mod discovery;
pub(crate) mod driver;
mod flow;
pub(crate) mod freshness;
mod health;
mod impersonate;
mod in_flight;
mod metrics_page;
mod peer_proxy;
pub(crate) mod pipeline;
mod problems;
mod reconfigure;
mod request_metrics;
pub(crate) mod server;
mod sweep;
mod tls;
mod traces;
mod websocket;
mod workers;

pub(crate) use context::Ctx;
