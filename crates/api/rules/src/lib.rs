//! Per-kind behavior of the built-in API: defaulting, validation, update strategies, field selectors and table
//! printers.
//!
//! - [`strategy`] returns the [`Strategy`] of a kind. Kinds without their own, such as custom resources, get a generic
//!   one that handles only `metadata`, `status` and `generation`.
//! - [`table`] prints the rows of server-side tables (`kubectl get`).
//! - [`scale`] reads and writes the `autoscaling/v1` Scale subresource.
//! - [`qos`] and [`resources`] compute a pod's QoS class and total resources.
//! - [`convert`] converts kinds that are served in several versions.
//! - [`subresource`] validates bindings, token requests, access reviews and other kinds that are never stored.
//!
//! A registry uses a strategy as follows:
//! 1. Create: decode, [`Strategy::default`], set `name` (from `generateName`), `namespace`, `uid` and
//!    `creationTimestamp`, drop fields that clients may not set, [`Strategy::prepare_for_create`], run admission,
//!    default again if admission changed the object, [`Strategy::validate_create`].
//! 2. Update: decode, default, [`Strategy::prepare_for_update`] (which keeps the stored status), run admission,
//!    [`Strategy::update_generation`], [`Strategy::validate_update`]. Subresources use
//!    [`Strategy::prepare_for_subresource_update`] and [`Strategy::validate_subresource_update`].
//! 3. The registry itself checks the resource version, including its absence.
//!
//! Strategies work on JSON trees instead of typed structs, so that one write path serves every kind. In return they
//! cannot assume anything about an object's shape: [`cursor::Cursor`] treats a value of the wrong type as missing.
//! Schema decoding runs first and reports such values.
//!
//! This crate does no IO and uses no clock or random source.

pub mod convert;
pub mod cursor;
mod defaults;
mod diff;
mod edit;
mod equality;
mod errors;
mod fields;
pub mod formats;
mod gates;
mod image;
mod internal;
mod kinds;
mod meta;
mod prepare;
pub mod qos;
pub mod resources;
pub mod scale;
mod strategy;
pub mod subresource;
pub mod table;
mod validate;

pub use equality::{semantic_eq, semantic_eq_quantities};
pub use fields::supported_field;
pub use meta::{NameRule, validate_embedded, validate_object_meta, validate_object_meta_update};
pub use strategy::{Strategy, strategy, strategy_in};
pub use validate::pod::warnings::new_pod as warnings_of_new_pod;
pub use validate::service::validate_cluster_ips;
