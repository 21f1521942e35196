//! Compiles objects, and sends requests through the resulting table.

mod access;
mod annotations;
mod fixture;
mod gateway;
mod incremental;
mod ingress;
mod nginx;
mod ownership;
