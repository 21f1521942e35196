//! Tests of the proxy on loopback.

#![allow(clippy::disallowed_methods)]

mod buffer;
mod cancellation;
mod fixture;
mod lifecycle;
mod messages;
mod shares;
mod steps;
mod tls;
