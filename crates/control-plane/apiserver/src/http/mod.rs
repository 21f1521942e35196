//! The HTTP layer: the handler chain and its stages.
//!
//! [`pipeline`] runs every request through, in order:
//!
//! 1. authenticate: [`authn`], [`impersonate`]
//! 2. flow control: [`flow`], [`limits`]
//! 3. authorize: [`authz`]
//! 4. handle: [`crate::aggregation`], [`crate::registry`] or [`crate::discovery`]
//! 5. audit: [`audit`], [`metrics`]

pub(crate) mod audit;
pub(crate) mod authn;
pub(crate) mod authz;
pub(crate) mod body;
pub(crate) mod context;
pub(crate) mod cors;
pub(crate) mod debug;
pub(crate) mod flow;
mod freshness;
pub(crate) mod gzip_stream;
pub(crate) mod health;
pub(crate) mod impersonate;
pub(crate) mod limits;
pub(crate) mod metrics;
pub(crate) mod negotiate;
pub(crate) mod pipeline;
pub(crate) mod reply;
mod websocket;
pub(crate) mod workers;

pub(crate) use coracle_api_access::{query, request_info};

pub(crate) use context::Ctx;
pub(crate) use reply::Reply;
