//! One request on its way.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use coracle_api_access::Selectors;
use coracle_api_meta::{Status, UserInfo, go_quote};
use http::{HeaderMap, Method, Uri};

use super::audit::Trail;
use super::authz;
use super::negotiate::Accept;
use super::query::Query;
use super::request_info::RequestInfo;
use crate::registry::resources::Resource;
use crate::server::Server;

/// Warnings of one answer.
const WARNINGS_MAX: usize = 50;

/// What handlers know about a request besides its body.
pub(crate) struct Ctx {
    pub server: Arc<Server>,
    pub user: Arc<UserInfo>,
    pub info: RequestInfo,
    pub method: Method,
    pub query: Query,
    /// As it came, for the audit log and what is passed on.
    pub uri: Uri,
    pub headers: HeaderMap,
    pub audit_id: String,
    pub received: jiff::Timestamp,
    /// The same moment, for what takes time from then on.
    pub begun: Instant,
    /// Who is connected.
    pub peer_address: Option<std::net::IpAddr>,
    /// What a list, watch or deletion of a collection is limited to, for authorizers.
    pub selectors: Option<Selectors>,
    /// Who acts as the user.
    pub impersonator: Option<Arc<UserInfo>>,
    /// The verb of the constrained impersonation.
    pub constraint: Option<String>,
    /// What the audit log wants to know.
    pub trail: Trail,
    /// Of a deletion, as the client sent them.
    pub delete_options: OnceLock<coracle_api_meta::Value>,
    /// Whether authorization let it pass.
    pub is_allowed: AtomicBool,
    /// Whether it went to the store with a write, whatever became of that.
    pub has_written: AtomicBool,
    warnings: Mutex<Vec<String>>,
    waited_micros: AtomicU64,
}

impl Ctx {
    pub(crate) fn new(
        server: Arc<Server>,
        user: Arc<UserInfo>,
        info: RequestInfo,
        method: Method,
        (query, uri): (Query, Uri),
        headers: HeaderMap,
        audit_id: String,
    ) -> Self {
        Self {
            selectors: authz::selectors(&info, &query),
            trail: Trail::default(),
            received: crate::time::now(),
            begun: Instant::now(),
            peer_address: None,
            impersonator: None,
            constraint: None,
            server,
            user,
            info,
            method,
            query,
            uri,
            headers,
            audit_id,
            delete_options: OnceLock::new(),
            is_allowed: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            warnings: Mutex::default(),
            waited_micros: AtomicU64::new(0),
        }
    }

    /// A request of the server itself, which is no client's.
    pub(crate) fn internal(server: Arc<Server>) -> Self {
        let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
        Self::new(
            server,
            user.into(),
            RequestInfo::default(),
            Method::GET,
            Default::default(),
            HeaderMap::new(),
            String::new(),
        )
    }

    /// Adds an annotation to the request's audit events.
    pub(crate) fn annotate(&self, key: &str, value: &str) {
        self.trail.annotate(key, value);
    }

    /// Adds a `Warning` header to the answer.
    pub(crate) fn warn(&self, text: impl Into<String>) {
        let text = text.into();
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Notes time that was spent on others: on webhooks, or on requests that had their turn before.
    pub(crate) fn waited(&self, time: Duration) {
        self.waited_micros.fetch_add(u64::try_from(time.as_micros()).unwrap_or_default(), Ordering::Relaxed);
    }

    /// All of that time. Source: `LatencyTrackers`.
    pub(crate) fn waits(&self) -> Duration {
        Duration::from_micros(self.waited_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn accept(&self) -> Result<Accept, Status> {
        Accept::read(&self.headers, self.is_pretty(), true)
    }

    /// As [`Ctx::accept`], for answers that hold objects of `resource`: custom ones have no protobuf.
    pub(crate) fn accept_of(&self, resource: &Resource) -> Result<Accept, Status> {
        Accept::read(&self.headers, self.is_pretty(), resource.custom.is_none())
    }

    /// As [`Ctx::accept`], for answers that have no rows to show: tables are not offered.
    pub(crate) fn accept_without_table(&self) -> Result<Accept, Status> {
        Accept::read_without_table(&self.headers, self.is_pretty())
    }

    /// Whether the server itself has the resource, and the subresource, that the path names.
    pub(crate) fn is_known(&self) -> bool {
        let info = &self.info;
        if !info.is_resource {
            return false;
        }
        let found = self.server.resources().find(&info.group, &info.version, &info.resource);
        found.is_some_and(|row| info.subresource.is_empty() || row.subresource(&info.subresource).is_some())
    }

    /// Whether a person reads the answer. Source: `isPrettyPrint`.
    pub(crate) fn is_pretty(&self) -> bool {
        match self.query.get("pretty") {
            "" => ["curl", "Wget", "Mozilla/5.0"].iter().any(|agent| self.user_agent().starts_with(agent)),
            said => matches!(said, "1" | "t" | "T" | "true" | "TRUE" | "True"),
        }
    }

    pub(crate) fn user_agent(&self) -> &str {
        self.headers.get(http::header::USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    pub(crate) fn dry_run(&self) -> Result<bool, Status> {
        let mut dry = false;
        for value in self.query.all("dryRun") {
            if value != "All" {
                let value = go_quote(value);
                return Err(Status::bad_request(format!("invalid dryRun value {value}: supported values: \"All\"")));
            }
            dry = true;
        }
        Ok(dry)
    }
}
