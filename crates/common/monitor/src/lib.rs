//! Health and metrics endpoints of components.
//!
//! A component keeps its numbers in its own state, or in [`metrics::Counters`] and [`metrics::Histograms`], and writes them to
//! a [`text::Text`] at each scrape. It passes [`Endpoints::respond`] to [`serve`].
//!
//! There is no registry, and so no client library: most series, such as the kubelet's, are computed only when they are scraped.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod endpoints;
pub mod metrics;
pub mod process;
mod server;
pub mod text;

pub use endpoints::Endpoints;
pub use server::{Response, serve};
