//! Sends a request to an endpoint of a backend, and tries others if that is safe.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_plan_routes::{Backend, Route};
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::request::Parts;
use http::{Response, StatusCode, Version};
use http_body::Body as _;

use crate::balance::{Balancer, Preference};
use crate::body::Body;
use crate::deadline::{self, Progress};
use crate::headers;
use crate::pool::{BoxError, Pool, Target};
use crate::state::Shared;

pub(crate) const ATTEMPTS_MAX: usize = 3;
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);
/// Time for new endpoints to arrive, once all known ones have failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A backend, and what it takes to reach it.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub shared: &'a Shared,
    pub pool: &'a Arc<Pool>,
    pub route: &'a Route,
    pub backend: &'a Backend,
}

impl Destination<'_> {
    /// Returns the endpoints that the backend has now.
    pub fn balancer(self) -> Option<Arc<Balancer>> {
        self.shared.state().endpoints.get(&self.backend.endpoints).cloned().filter(|_| self.backend.closed.is_none())
    }

    /// Sends a finished head, and waits for that of the response until `progress` expires.
    pub async fn send(
        self,
        balancer: Option<Arc<Balancer>>,
        preference: Preference,
        head: &Parts,
        body: Body,
        progress: &Arc<Progress>,
    ) -> Result<(Response<Body>, SocketAddr), StatusCode> {
        let (mut response, endpoint) = tokio::select! {
            biased;
            result = self.try_endpoints(balancer, preference, head, body, progress) => result?,
            () = progress.expired() => return Err(StatusCode::GATEWAY_TIMEOUT),
        };
        progress.record();
        if response.headers().contains_key(TRANSFER_ENCODING) {
            if headers::has_unknown_coding(response.headers()) {
                return Err(StatusCode::BAD_GATEWAY);
            }
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        Ok((response, endpoint))
    }

    /// Returns where to connect next, and whether the backend has a further endpoint that has not failed.
    pub async fn target(
        self,
        balancer: Option<&Arc<Balancer>>,
        preference: Preference,
        failed: &[SocketAddr],
        is_http2: bool,
    ) -> Result<(Target, bool), StatusCode> {
        let shared = self.shared;
        let mut balancer = balancer.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let (external_name, resolved);
        external_name = balancer.external_name.as_ref();
        if let Some(name) = external_name {
            let resolving =
                shared.names.resolve(name, balancer.service_name.as_deref(), self.route.namespace(), shared);
            resolved = Box::pin(resolving).await.ok_or(StatusCode::BAD_GATEWAY)?;
            balancer = &resolved;
        }
        let address = balancer.pick(preference, &shared.avoided, failed).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let has_further = balancer.addresses.iter().any(|other| *other != address && !failed.contains(other));
        let tls = self.backend.tls.as_ref().map(|tls| {
            let name = external_name.map(|(name, _)| name.as_str());
            shared.connectors.get(tls, name, is_http2, &shared.state()).ok_or(StatusCode::BAD_GATEWAY)
        });
        let timeout = deadline::duration(self.route.timeouts.connect_ms).unwrap_or(CONNECT_TIMEOUT_DEFAULT);
        let mark = shared.config.marks.map(|marks| if balancer.is_external { marks.external } else { marks.service });
        Ok((Target { address, mark, tls: tls.transpose()?, timeout }, has_further))
    }

    async fn try_endpoints(
        self,
        mut balancer: Option<Arc<Balancer>>,
        preference: Preference,
        head: &Parts,
        mut body: Body,
        progress: &Arc<Progress>,
    ) -> Result<(Response<Body>, SocketAddr), StatusCode> {
        let is_repeatable = head.method.is_safe() && body.is_end_stream();
        let mut failed = Vec::new();
        loop {
            let is_http2 = head.version == Version::HTTP_2;
            let (target, has_further) = self.target(balancer.as_ref(), preference, &failed, is_http2).await?;
            let endpoint = target.address;
            let failure = match self.pool.send(&target, head, body, progress).await {
                Ok(response) => return Ok((response, endpoint)),
                Err(failure) => *failure,
            };
            tracing::debug!(route = self.route.source, %endpoint, error = ?failure.error, "failed to forward a request");
            if failure.is_unreachable {
                self.shared.avoided.add(endpoint);
            }
            let is_timeout = failure.is_unreachable && is_timeout(&failure.error);
            body = match failure.unsent {
                Some(body) => body,
                None if is_repeatable => Body::empty(progress),
                None => return Err(progress.body_failure.get().copied().unwrap_or(StatusCode::BAD_GATEWAY)),
            };
            failed.push(endpoint);
            if failed.len() == ATTEMPTS_MAX {
                let is_late = is_timeout && self.route.is_nginx;
                return Err(if is_late { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY });
            }
            if !has_further {
                Box::pin(tokio::time::sleep(RETRY_DELAY)).await;
                balancer = self.balancer().or(balancer);
            }
        }
    }
}

fn is_timeout(error: &BoxError) -> bool {
    error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::TimedOut)
}
