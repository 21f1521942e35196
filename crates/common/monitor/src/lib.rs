//! Health and metrics endpoints of components.
//!
//! A component registers its metrics in a [`metrics::Registry`], and passes [`Endpoints::respond`] to [`serve`].
//! The API server and the kubelet, which compute thousands of series at each scrape, write them through [`text`].

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod endpoints;
pub mod metrics;
pub mod process;
mod server;
pub mod text;

pub use endpoints::Endpoints;
pub use server::{Response, serve};
