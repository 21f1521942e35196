//! Tests of an API server that runs in this process.

#![allow(clippy::disallowed_methods)]

mod abac;
mod admission;
mod aggregation;
mod all_endpoints;
mod api;
mod audit;
mod authentication;
mod authorization;
#[path = "../common/mod.rs"]
mod common;
mod custom_resources;
mod egress;
mod frames;
mod metrics;
mod policies;
mod proxy;
mod responses;
mod serving;
mod token_signer;
mod traces;
mod transport;
mod trust;
mod versions;
mod webhooks;
