//! The per-request context.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use coracle_api_access::Selectors;
use coracle_api_meta::{Status, UserInfo, go_quote};
use http::{HeaderMap, Method, Uri};

use super::attributes;
use super::audit::AuditContext;
use super::negotiate::Accept;
use super::pools::Connection;
use super::query::Query;
use super::request_info::RequestInfo;

/// Limit on the warnings in one response.
const WARNINGS_MAX: usize = 50;

/// Everything that handlers know about a request except its body.
pub(crate) struct RequestCtx {
    pub user: Arc<UserInfo>,
    pub info: RequestInfo,
    pub method: Method,
    pub query: Query,
    /// The original URI, for auditing and proxying.
    pub uri: Uri,
    pub headers: HeaderMap,
    pub audit_id: String,
    pub received: jiff::Timestamp,
    /// `received` on the monotonic clock.
    pub started: Instant,
    /// The client's address. `None` for in-process requests.
    pub peer_address: Option<std::net::IpAddr>,
    /// The client's connection. `None` for in-process requests.
    pub connection: Option<Arc<Connection>>,
    /// The server itself acts. No request can claim that, whatever its user is called.
    pub is_internal: bool,
    /// The request is `GET OBJECT?history=true`, which is authorized as the subresource `history`. [`Self::info`] has no
    /// subresource, so that an audit policy which keeps the bodies of Secrets out of the log covers their history too.
    pub reads_history: bool,
    /// The selectors of a list, watch or deletecollection, for authorizers.
    pub selectors: Option<Selectors>,
    /// The authenticated user, if `user` is impersonated.
    pub impersonator: Option<Arc<UserInfo>>,
    /// The verb that allowed a constrained impersonation.
    pub constraint: Option<String>,
    /// Data collected for the request's audit events.
    pub audit: AuditContext,
    /// The `DeleteOptions` that the client sent.
    pub delete_options: OnceLock<coracle_api_meta::Value>,
    /// Whether the request was authorized.
    pub is_allowed: AtomicBool,
    /// Whether the request has attempted a commit, successfully or not.
    pub has_written: AtomicBool,
    warnings: Mutex<Vec<String>>,
    waited_micros: AtomicU64,
}

impl RequestCtx {
    pub(crate) fn new(
        user: Arc<UserInfo>,
        info: RequestInfo,
        method: Method,
        (query, uri): (Query, Uri),
        headers: HeaderMap,
        audit_id: String,
    ) -> Self {
        Self {
            selectors: attributes::selectors(&info, &query),
            audit: AuditContext::default(),
            received: crate::time::now(),
            started: Instant::now(),
            peer_address: None,
            connection: None,
            is_internal: false,
            reads_history: false,
            impersonator: None,
            constraint: None,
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

    /// Returns a context for an operation of the server itself.
    pub(crate) fn internal() -> Self {
        let user = UserInfo::authenticated("system:apiserver", &["system:masters"]);
        let ctx = Self::new(
            user.into(),
            RequestInfo::default(),
            Method::GET,
            Default::default(),
            HeaderMap::new(),
            String::new(),
        );
        Self { is_internal: true, ..ctx }
    }

    /// Adds an annotation to the request's audit events.
    pub(crate) fn annotate(&self, key: &str, value: &str) {
        self.audit.annotate(key, value);
    }

    /// Adds a `Warning` header to the response.
    pub(crate) fn warn(&self, text: impl Into<String>) {
        let text = text.into();
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Records time spent waiting for webhooks or in a flow control queue.
    pub(crate) fn record_wait(&self, time: Duration) {
        self.waited_micros.fetch_add(u64::try_from(time.as_micros()).unwrap_or_default(), Ordering::Relaxed);
    }

    /// Returns the total recorded wait time. Source: `LatencyTrackers`.
    pub(crate) fn wait_time(&self) -> Duration {
        Duration::from_micros(self.waited_micros.load(Ordering::Relaxed))
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn accept(&self) -> Result<Accept, Status> {
        Accept::read(&self.headers, self.is_pretty(), true)
    }

    /// Like [`RequestCtx::accept`], for responses that cannot be shown as a table.
    pub(crate) fn accept_without_table(&self) -> Result<Accept, Status> {
        Accept::read_without_table(&self.headers, self.is_pretty())
    }

    /// Returns whether to pretty-print the response. Source: `isPrettyPrint`.
    pub(crate) fn is_pretty(&self) -> bool {
        match self.query.get("pretty") {
            "" => ["curl", "Wget", "Mozilla/5.0"].iter().any(|agent| self.user_agent().starts_with(agent)),
            value => matches!(value, "1" | "t" | "T" | "true" | "TRUE" | "True"),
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
