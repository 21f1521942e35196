//! The proxy's own endpoints: `/healthz`, `/livez`, `/proxyMode` and `/metrics`.
//! Source: `pkg/proxy/healthcheck/proxy_health.go`, `cmd/kube-proxy/app/server.go`.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coracle_json::{Value, json};
use coracle_monitor::{Response, serve};
use jiff::Timestamp;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The proxy is unhealthy once syncs have failed for this long. Source: twice `--iptables-sync-period`.
const FAILING_MAX: Duration = Duration::from_secs(60);

/// Retry interval for an address that is in use. Source: `pkg/proxy/healthcheck/proxy_health.go`.
const BIND_INTERVAL: Duration = Duration::from_secs(5);

/// Shared by the sync loop and the HTTP handlers.
#[derive(Clone, Default)]
pub(crate) struct Status(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    updated: Option<Timestamp>,
    /// The time of the first failure since the last successful sync.
    failing_since: Option<Timestamp>,
    /// A node that is being removed takes no new connections.
    draining: bool,
    syncs: u64,
    failures: u64,
    sync_seconds: f64,
    services: usize,
    endpoints: usize,
}

impl Status {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a finished sync.
    pub(crate) fn synced(&self, succeeded: bool, elapsed: Duration) {
        let now = Timestamp::now();
        let mut state = self.state();
        state.syncs += 1;
        state.sync_seconds += elapsed.as_secs_f64();
        if succeeded {
            state.updated = Some(now);
            state.failing_since = None;
        } else {
            state.failures += 1;
            state.failing_since.get_or_insert(now);
        }
    }

    pub(crate) fn changed(&self, services: usize, slices: usize) {
        let mut state = self.state();
        state.services += services;
        state.endpoints += slices;
    }

    pub(crate) fn set_draining(&self, draining: bool) {
        self.state().draining = draining;
    }

    fn health(&self, with_node: bool) -> Response {
        let now = Timestamp::now();
        let state = self.state();
        let failing_for =
            state.failing_since.map(|since| Duration::try_from(now.duration_since(since)).unwrap_or_default());
        let rules = failing_for.is_none_or(|failing_for| failing_for < FAILING_MAX) && state.updated.is_some();
        let healthy = rules && !(with_node && state.draining);
        let updated = state.updated.filter(|_| !healthy).unwrap_or(now);
        let family = json!({"lastUpdated": state.updated.unwrap_or(Timestamp::UNIX_EPOCH), "healthy": rules});
        let mut body = json!({"lastUpdated": updated, "currentTime": now});
        if with_node {
            body["nodeEligible"] = Value::Bool(!state.draining);
        }
        body["healthy"] = Value::Bool(rules);
        body["status"] = json!({"IPv4": family});
        Response::json(if healthy { "200 OK" } else { "503 Service Unavailable" }, &body.to_string())
    }

    #[allow(clippy::cast_precision_loss)]
    fn metrics(&self) -> String {
        let state = self.state();
        let mut out = String::new();
        let mut put = |name: &str, kind: &str, value: f64| {
            let _ = writeln!(out, "# TYPE kubeproxy_{name} {kind}\nkubeproxy_{name} {value}");
        };
        let last = state.updated.map_or(0.0, |time| time.as_millisecond() as f64 / 1000.0);
        put("sync_proxy_rules_last_timestamp_seconds", "gauge", last);
        put("sync_proxy_rules_service_changes_total", "counter", state.services as f64);
        put("sync_proxy_rules_endpoint_changes_total", "counter", state.endpoints as f64);
        put("sync_proxy_rules_nftables_sync_failures_total", "counter", state.failures as f64);
        let name = "kubeproxy_sync_proxy_rules_duration_seconds";
        let (count, sum) = (state.syncs, state.sync_seconds);
        let _ = writeln!(out, "# TYPE {name} summary\n{name}_sum {sum}\n{name}_count {count}");
        out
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
            "/healthz" => Response::text("ok"),
            "/proxyMode" => Response::text("nftables"),
            "/metrics" => Response::text(&self.metrics()),
            _ => Response::not_found(),
        }
    }
}

/// Serves both addresses until `stop`. An address that another cluster on this host uses is served once it is free.
pub(crate) fn start(
    status: &Status,
    healthz: Option<SocketAddr>,
    metrics: Option<SocketAddr>,
    stop: &CancellationToken,
) {
    let own = status.clone();
    listen(healthz, stop, move |path| own.healthz(path));
    let own = status.clone();
    listen(metrics, stop, move |path| own.debug(path));
}

fn listen(
    address: Option<SocketAddr>,
    stop: &CancellationToken,
    handler: impl Fn(&str) -> Response + Send + Sync + 'static,
) {
    let Some(address) = address else { return };
    tokio::spawn(stop.clone().run_until_cancelled_owned(async move { serve(bind(address).await, handler).await }));
}

async fn bind(address: SocketAddr) -> TcpListener {
    let mut logged = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !logged => {
                tracing::info!(%error, %address, "failed to listen for health checks or metrics; retrying");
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
        assert!(status.healthz("/healthz").head.contains("503"), "unhealthy before the first sync");
        status.synced(true, Duration::from_millis(5));
        let response = status.healthz("/healthz");
        assert!(
            response.head.contains("200 OK") && response.body.contains("\"nodeEligible\":true"),
            "{}",
            response.body
        );
        status.synced(false, Duration::from_millis(5));
        assert!(status.healthz("/healthz").head.contains("200 OK"), "one failure is not unhealthy");
        status.set_draining(true);
        assert!(status.healthz("/healthz").head.contains("503") && status.healthz("/livez").head.contains("200 OK"));
        assert_eq!(status.debug("/proxyMode").body, "nftables");
        let metrics = status.debug("/metrics").body;
        assert!(metrics.contains("kubeproxy_sync_proxy_rules_nftables_sync_failures_total 1"), "{metrics}");
        assert!(status.debug("/nope").head.contains("404"));
    }
}
