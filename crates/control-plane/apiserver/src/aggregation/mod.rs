//! The aggregation layer: API groups that are served by other API servers.
//!
//! APIService objects map a group version to its server. [`proxy`] forwards requests with request-header
//! authentication, [`availability`] probes the servers, and [`remote`] caches their discovery and OpenAPI documents for
//! merging. [`register`] creates the APIServices of built-in groups and CRDs.
//!
//! Source: `k8s.io/kube-aggregator`.
//!
//! Requests for aggregated APIs are authenticated, authorized and audited here, then forwarded with the user in headers
//! and the front proxy's client certificate. Their discovery and OpenAPI documents are fetched periodically and merged
//! with ours.

mod availability;
pub(crate) mod groups;
mod priorities;
pub(crate) mod proxy;
mod register;
mod remote;
mod swagger;

pub(crate) use groups::{Group, Source, groups};
pub(crate) use proxy::{forward, proxy, set_user};
pub(crate) use register::{built_in_services, register_built_in};
pub(crate) use remote::Documents as RemoteDocuments;
pub(crate) use swagger::merge as merge_swagger;

use std::sync::Arc;

use coracle_api_meta::UserInfo;
use coracle_tasks::Task;

use crate::registry::Registry;

pub(crate) const GROUP: &str = "apiregistration.k8s.io";

/// Returns the identity for the server's own requests to aggregated servers.
fn aggregator_user() -> UserInfo {
    let groups = vec!["system:masters".to_owned()];
    UserInfo { username: "system:kube-aggregator".to_owned(), groups, ..UserInfo::default() }
}

/// Starts the registration and availability controllers, which run until the server stops.
pub(crate) fn start(registry: &Arc<Registry>, documents: Arc<RemoteDocuments>) {
    Task::finite("APIService registration", register::run(Arc::downgrade(registry), registry.stopping.clone())).spawn();
    Task::finite(
        "APIService availability",
        availability::run(Arc::downgrade(registry), documents, registry.stopping.clone()),
    )
    .spawn();
}
