//! Typed views of the built-in kinds, and the catalogue of served resources.
//!
//! Objects are stored and served as JSON trees; the types here ([`k8s_openapi`], with one version feature) are for
//! validation, planners and the node. [`Object`] gives each kind codecs that are compiled once, in this crate, instead
//! of in every crate that uses them. This crate contains no behaviour.

pub mod catalogue;
pub mod node;
mod object;

pub use k8s_openapi;
pub use object::{AnyObject, EncodedList, Object, ObjectList, UndecodedItem};
