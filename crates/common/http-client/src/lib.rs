//! Outgoing HTTP/1.1 to servers outside the cluster's API: registries, object stores, probes and URLs that users name.
//!
//! A [`Client`] resolves names without libc, goes through the [`Proxies`], speaks TLS, and gives each step a deadline. It
//! opens one connection for each request, unless it has a pool.
//! [`Client::get`] and [`fetch`] also follow redirects.
//!
//! Errors use the wording of Go's HTTP client, which users know from upstream, and never hold a URL's password or query.

mod client;
mod dial;
mod error;
mod get;
mod host_network;
mod pool;
mod proxy;
mod tls;
pub mod url;

pub use client::Client;
pub use coracle_http::Stream;
pub use dial::dial;
pub use error::{Error, Result, Stage, TlsFault};
pub use get::{REDIRECTS_MAX, STALL_TIMEOUT, fetch, next_chunk, redirect_target};
pub use host_network::{HostDial, set_host_dialer};
pub use proxy::{Proxies, open_tunnel};
pub use tls::TlsOptions;
