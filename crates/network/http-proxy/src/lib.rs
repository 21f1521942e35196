//! The reverse proxy that serves Ingresses and Gateways. It executes a model of `coracle-plan-routes`, and knows nothing
//! of the API server.
//!
//! A [`Proxy`] runs in a process of its own, and gets the model over a [`feed`]. `ports` binds the listeners, `server`
//! accepts connections and gives each to a `worker`, `steps` decides about a request, and `forward` sends it to a backend
//! through the worker's `pool`. A request does no work for a feature that its route does not use.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod backend_stream;
mod backend_tls;
mod balance;
mod basic_auth;
mod body;
mod buffer;
mod client_stream;
mod cors;
mod deadline;
mod distinguished_name;
mod external_auth;
mod external_name;
pub mod feed;
mod forward;
mod handler;
mod head_filter;
mod headers;
mod limits;
mod metrics;
mod mirror;
mod nginx;
mod password;
mod peer;
mod pool;
mod ports;
mod proxy;
mod proxy_protocol;
mod redirect;
mod relay;
mod server;
mod shares;
mod state;
mod steps;
mod tls;
mod when_woken;
mod worker;

pub use coracle_plan_routes::Model;
pub use proxy::{Config, Marks, Proxy, PublishedListener};

/// The target of the access log, which has one event of the level `INFO` for each request.
pub const ACCESS_LOG: &str = "coracle_ingress::access";
