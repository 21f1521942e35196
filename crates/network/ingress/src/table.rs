//! The routing table: hosts and paths to endpoints, and server names to certificates.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustls::sign::CertifiedKey;

/// The keys of both maps are host names, wildcards such as `*.example.com`, and the empty string for any host.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub hosts: HashMap<String, Host>,
    pub certificates: HashMap<String, Arc<CertifiedKey>>,
    pub default_backend: Option<Arc<Backend>>,
}

#[derive(Debug, Default)]
pub(crate) struct Host {
    /// Longest first, and exact before prefix.
    pub routes: Vec<Route>,
    pub default_backend: Option<Arc<Backend>>,
}

#[derive(Debug)]
pub(crate) struct Route {
    /// A prefix has no trailing slash.
    pub path: String,
    pub exact: bool,
    pub backend: Arc<Backend>,
}

#[derive(Debug)]
pub(crate) struct Backend {
    /// Namespace and name of the Ingress.
    pub ingress: String,
    pub endpoints: Vec<SocketAddr>,
    /// Whether the endpoints speak HTTP/2 without TLS.
    pub http2: bool,
    pub limits: Limits,
    pub next: AtomicUsize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// How long a request may make no progress in either direction.
    pub timeout: Duration,
    pub body_bytes_max: u64,
}

impl Table {
    /// `host` is in lower case and has no port.
    pub fn route(&self, host: &str, path: &str) -> Option<&Arc<Backend>> {
        let found = matching(&self.hosts, host).find_map(|host| {
            let route = host.routes.iter().find(|route| route.matches(path));
            route.map(|route| &route.backend).or(host.default_backend.as_ref())
        });
        found.or(self.default_backend.as_ref())
    }

    pub fn certificate(&self, server_name: &str) -> Option<Arc<CertifiedKey>> {
        matching(&self.certificates, server_name).next().cloned()
    }
}

/// Returns the entries that cover `host`, most specific first. A wildcard covers one label.
fn matching<'a, T>(map: &'a HashMap<String, T>, host: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
    let wildcard = host.find('.').and_then(|dot| map.get(&["*", &host[dot..]].concat()));
    [map.get(host), wildcard, map.get("")].into_iter().flatten()
}

impl Route {
    fn matches(&self, path: &str) -> bool {
        path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || (!self.exact && rest.starts_with('/')))
    }
}

impl Backend {
    /// Returns the next endpoint in round-robin order that is not in `failed`.
    pub fn pick(&self, failed: &[SocketAddr]) -> Option<SocketAddr> {
        let start = self.next.fetch_add(1, Ordering::Relaxed).checked_rem(self.endpoints.len())?;
        let (before, after) = self.endpoints.split_at(start);
        after.iter().chain(before).find(|endpoint| !failed.contains(endpoint)).copied()
    }
}
