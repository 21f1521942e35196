//! The proxy's own endpoints: `/healthz`, `/livez`, `/proxyMode` and `/metrics`.
//! Source: `pkg/proxy/healthcheck/proxy_health.go`, `cmd/kube-proxy/app/server.go`.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::Change;
use coracle_json::{Value, json};
use coracle_monitor::metrics::{encode_global, encode_slis};
use coracle_monitor::text::Text;
use coracle_monitor::{Response, serve};
use coracle_tasks::Task;
use jiff::Timestamp;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;

/// The proxy is unhealthy once syncs have failed or hung for this long. Source: twice `--iptables-sync-period`.
const FAILING_MAX: Duration = Duration::from_secs(60);

/// Retry interval for an address that is in use. Source: `pkg/proxy/healthcheck/proxy_health.go`.
const BIND_INTERVAL: Duration = Duration::from_secs(5);

/// Shared by the sync loop and the HTTP handlers.
#[derive(Clone, Default)]
pub(crate) struct Status(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    mode: crate::Mode,
    updated: Option<Timestamp>,
    /// When the first sync after the last successful one began.
    failing_since: Option<std::time::Instant>,
    /// A node that is being removed takes no new connections.
    draining: bool,
    metrics: Metrics,
}

impl Status {
    pub(crate) fn new(mode: crate::Mode) -> Self {
        Self(Arc::new(Mutex::new(State { mode, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A sync that never ends counts as a failure.
    pub(crate) fn sync_begins(&self, now: std::time::Instant) {
        self.state().failing_since.get_or_insert(now);
    }

    /// Records a finished sync.
    pub(crate) fn synced(&self, succeeded: bool, elapsed: Duration) {
        let now = Timestamp::now();
        let mut state = self.state();
        state.metrics.synced(succeeded, elapsed, now);
        if succeeded {
            state.updated = Some(now);
            state.failing_since = None;
        } else {
            state.failing_since.get_or_insert_with(std::time::Instant::now);
        }
    }

    pub(crate) fn services_changed(&self, count: usize) {
        self.state().metrics.services_changed(count);
    }

    pub(crate) fn slices_changed(&self, changes: &[Change<EndpointSlice>]) {
        let metrics = &mut self.state().metrics;
        changes.iter().for_each(|change| metrics.slice_changed(change.old.as_deref(), change.new.as_deref()));
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.state().draining = draining;
    }

    fn health(&self, with_node: bool) -> Response {
        let now = Timestamp::now();
        let state = self.state();
        let is_failing = state.failing_since.is_some_and(|since| since.elapsed() >= FAILING_MAX);
        let rules = !is_failing && state.updated.is_some() && coracle_tasks::stuck_loops().is_none();
        let healthy = rules && !(with_node && state.draining);
        let updated = state.updated.filter(|_| !healthy).unwrap_or(now);
        let family = json!({"lastUpdated": state.updated.unwrap_or(Timestamp::UNIX_EPOCH), "healthy": rules});
        let mut body = json!({"lastUpdated": updated, "currentTime": now});
        if with_node {
            body["nodeEligible"] = Value::Bool(!state.draining);
        }
        body["healthy"] = Value::Bool(rules);
        body["status"] = json!({"IPv4": family});
        Response::json(if healthy { 200 } else { 503 }, &body.to_string())
    }

    fn metrics(&self) -> String {
        let mut out = Text::default();
        self.state().metrics.render(&mut out);
        coracle_client::metrics::render_requests_of(&mut out, "kube-proxy");
        out.finish() + &encode_global()
    }

    fn healthz(&self, path: &str) -> Response {
        match path {
            "/healthz" => self.health(true),
            "/livez" => self.health(false),
            _ => Response::not_found(),
        }
    }

    fn debug(&self, path: &str) -> Response {
        match path {
            "/healthz" => Response::liveness("ok"),
            "/proxyMode" => Response::text(self.state().mode.name()),
            "/metrics" => Response::text(&self.metrics()),
            "/metrics/slis" => Response::text(&encode_slis("rules", self.health(false).status() == 200)),
            _ => Response::not_found(),
        }
    }
}

/// Serves both addresses until `stop`. An address that another cluster on this host uses is served once it is free.
pub(crate) fn start(status: &Status, config: &crate::Config, stop: &CancellationToken) {
    let own = status.clone();
    listen(config.healthz, config.has_ipv6(), stop, move |path| own.healthz(path));
    let own = status.clone();
    listen(config.metrics, config.has_ipv6(), stop, move |path| own.debug(path));
}

fn listen(
    address: Option<SocketAddr>,
    has_ipv6: bool,
    stop: &CancellationToken,
    handler: impl Fn(&str) -> Response + Send + Sync + 'static,
) {
    let Some(address) = address else { return };
    Task::until("proxy health server", stop, async move { serve(bind(address, has_ipv6).await, handler).await })
        .spawn();
}

async fn bind(address: SocketAddr, has_ipv6: bool) -> TcpListener {
    let mut logged = false;
    loop {
        match crate::listen::bind(address, has_ipv6).await {
            Ok(listener) => return listener,
            Err(error) if !logged => {
                let remedy = "choose another address with --healthz-bind-address or --metrics-bind-address";
                tracing::warn!("the service proxy cannot listen on {address} and keeps trying: {error}; {remedy}");
                logged = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(BIND_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn healthy_after_a_sync_until_the_node_drains() {
        let status = Status::default();
        assert_eq!(status.healthz("/healthz").status, 503, "unhealthy before the first sync");
        status.synced(true, Duration::from_millis(5));
        let response = status.healthz("/healthz");
        assert!(response.status == 200 && response.body.contains("\"nodeEligible\":true"), "{}", response.body);
        status.synced(false, Duration::from_millis(5));
        assert_eq!(status.healthz("/healthz").status, 200, "one failure is not unhealthy");
        status.set_draining(true);
        assert!(status.healthz("/healthz").status == 503 && status.healthz("/livez").status == 200);
        assert_eq!(status.debug("/proxyMode").body, "nftables");
        let metrics = status.debug("/metrics").body;
        assert!(metrics.contains("kubeproxy_sync_proxy_rules_nftables_sync_failures_total 1"), "{metrics}");
        assert_eq!(status.debug("/nope").status, 404);
    }

    #[test]
    fn a_sync_that_hangs_is_unhealthy_until_it_ends() {
        let status = Status::default();
        status.synced(true, Duration::ZERO);
        status.sync_begins(std::time::Instant::now().checked_sub(FAILING_MAX).expect("an earlier time"));
        assert_eq!(status.healthz("/livez").status(), 503);

        status.synced(true, FAILING_MAX);
        assert_eq!(status.healthz("/livez").status(), 200);
    }
}
