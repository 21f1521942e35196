//! Tests of the DNS server on loopback addresses.

#![allow(clippy::disallowed_methods)]

mod answers;
mod follow;
