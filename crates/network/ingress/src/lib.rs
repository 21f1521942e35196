//! The built-in controller of Ingresses and Gateways.
//!
//! [`agent::run`] keeps the routing model of a node in sync with the API, for the node's proxy. [`control_plane`] writes
//! statuses. `coracle-plan-routes` makes the decisions.
//!
//! The control plane runs the same compiler for statuses and Events, and records the holder of each host name in a
//! ConfigMap, because an object's age does not tell when it got its host. That ConfigMap also tells nodes which CRDs
//! are installed, and when to ask again for a Secret that they were refused.

pub mod acme;
mod addresses;
pub mod agent;
mod contents;
pub mod control_plane;
mod events;
mod kept;
mod translations;
mod tree;
mod watched;
