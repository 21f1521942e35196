//! Decides where requests go.
//!
//! A [`Compiler`] turns Ingresses and the Gateway API's routes into one [`Model`], which crosses to the proxy's process
//! whole or as a [`Change`]. There a [`Table`] finds the [`Route`] of a [`Request`].
//!
//! `ingress` and `gateway` turn each object into sites: its rules for one host name. `ownership` decides which sites are
//! admitted, and `hosts` merges those. [`access`] and [`diagnose()`] answer the API server's questions.

pub mod access;
pub mod acme;
mod aliases;
mod backends;
pub mod class;
mod closing;
mod compile;
mod compiler;
mod diagnose;
mod gateway;
mod guards;
mod header;
mod hosts;
mod ingress;
mod local_auth;
mod model;
mod objects;
mod ownership;
mod path;
mod pattern;
mod precedence;
mod refusals;
mod request;
mod route;
mod shared_map;
mod snippet;
mod table;
mod text;
mod translation;
mod usage;

pub use backends::{ServicePort, endpoints};
pub use compile::{Plan, Report};
pub use compiler::{Compiler, Input};
pub use diagnose::{Diagnosis, diagnose, warnings};
pub use gateway::address::{PROXY_NAME_LABEL, ServiceAction, ServiceWrite};
pub use gateway::status::Status;
pub use ingress::honored::HONORED_ANNOTATIONS;
pub use model::*;
pub use objects::{Cluster, Content, GATEWAY_GROUP, Item, Kind, Known, Reference};
pub use ownership::Ledger;
pub use path::{BadPath, normalize};
pub use refusals::{closing_problems, newly_refused};
pub use request::Request;
pub use route::*;
pub use shared_map::SharedMap;
pub use snippet::{Effect, HeaderRule, Outcome, Snippet};
pub use table::{Found, Table};
pub use translation::Translation;
