//! The protocol's messages, with the fields that Coracle uses. Decoding skips the rest.

pub(crate) mod control;
pub(crate) mod gateway;
pub(crate) mod session;

/// The options of a frontend or an exporter.
pub(crate) type Attributes = std::collections::BTreeMap<String, String>;
