//! The options of the components, as the flags give them, and the configuration files that they name.

pub(crate) mod accounts;
pub(crate) mod admission;
pub(crate) mod agent;
pub(crate) mod api;
pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod outgoing;
pub(crate) mod tls;
