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
mod groups;
mod priorities;
mod proxy;
mod register;
mod remote;
mod services;
mod swagger;

pub(crate) use groups::{Group, Source, groups};
pub(crate) use proxy::{forward, proxy, set_user};
pub(crate) use register::{built_in_services, register_built_in};
pub(crate) use remote::Documents as RemoteDocuments;
pub(crate) use services::{ApiService, Services};
pub(crate) use swagger::merge as merge_swagger;

use std::sync::Arc;

use coracle_api_meta::UserInfo;
use coracle_store::Store;
use coracle_tasks::Task;

use crate::derived::Derived;
use crate::server::Server;

pub(crate) const GROUP: &str = "apiregistration.k8s.io";
pub(crate) const API_SERVICES: &str = "apiregistration.k8s.io/apiservices";

/// Returns the identity for the server's own requests to aggregated servers.
fn aggregator_user() -> UserInfo {
    let groups = vec!["system:masters".to_owned()];
    UserInfo { username: "system:kube-aggregator".to_owned(), groups, ..UserInfo::default() }
}

/// Cached APIServices and the documents of their servers.
pub(crate) struct Aggregation {
    services: Derived<Services>,
    pub(crate) remote: RemoteDocuments,
}

impl Aggregation {
    pub(crate) fn new() -> Self {
        Self { services: Derived::new(&[API_SERVICES], Services::read), remote: RemoteDocuments::default() }
    }

    pub(crate) fn services(&self, store: &dyn Store) -> Arc<Services> {
        self.services.get(store)
    }

    /// Returns the aggregated APIService that serves `path`, if any.
    pub(crate) fn route(&self, store: &dyn Store, path: &str) -> Option<Arc<ApiService>> {
        let services = self.services(store);
        if services.is_all_local() {
            return None;
        }
        let document = path.strip_prefix("/openapi/v3");
        let mut parts = document.unwrap_or(path).split('/').skip(1);
        let (group, version) = match parts.next()? {
            "apis" => (parts.next()?, parts.next()?),
            "api" => ("", parts.next()?),
            _ => return None,
        };
        // Any user may read OpenAPI documents, so a suffix such as `/../..` could reach protected paths.
        if document.is_some() && parts.next().is_some() {
            return None;
        }
        services.remote(group, version)
    }
}

/// Starts the registration and availability controllers, which run until the server stops.
pub(crate) fn start(server: &Arc<Server>) {
    Task::finite("APIService registration", register::run(Arc::downgrade(server), server.stopping().clone())).spawn();
    Task::finite("APIService availability", availability::run(Arc::downgrade(server), server.stopping().clone()))
        .spawn();
}
