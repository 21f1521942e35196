//! Tests of the DNS server on loopback addresses.

mod answers;
mod follow;
