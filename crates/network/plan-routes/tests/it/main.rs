//! Compiles objects, and sends requests through the resulting table.

mod access;
mod acme;
mod annotations;
mod closing;
mod compared;
mod fixture;
mod gateway;
mod incremental;
mod ingress;
mod nginx;
mod ownership;
