//! The endpoints that every component has: `/healthz`, `/livez`, `/readyz` and `/metrics`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::{Response, metrics};

/// The state behind a component's endpoints. Clones share it.
#[derive(Clone)]
pub struct Endpoints {
    ready: Arc<AtomicBool>,
    metrics: Arc<dyn Fn() -> String + Send + Sync>,
}

impl Endpoints {
    /// `metrics` encodes the component's own metrics, to which those of the process are added.
    pub fn new(metrics: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { ready: Arc::default(), metrics: Arc::new(metrics) }
    }

    /// Sets the result of `/readyz`, which fails until then.
    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Relaxed);
    }

    /// Returns the response to a request for `path`.
    #[must_use]
    pub fn respond(&self, path: &str) -> Response {
        match path {
            "/readyz" if !self.ready.load(Ordering::Relaxed) => Response::unavailable("not ready"),
            "/readyz" => Response::text("ok"),
            "/healthz" | "/livez" => Response::liveness("ok"),
            "/metrics" => Response::text(&((self.metrics)() + &metrics::encode_global())),
            "/metrics/slis" => Response::text(&metrics::encode_slis("ping", self.respond("/healthz").status() == 200)),
            _ => Response::not_found(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn serves_health_and_metrics() {
        let endpoints = Endpoints::new(|| "requests_total 1\n".to_owned());
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let address = listener.local_addr().expect("address");
        let served = endpoints.clone();
        tokio::spawn(crate::serve(listener, move |path| served.respond(path)));
        let get = async |path: &str| {
            let mut stream = TcpStream::connect(address).await.expect("connect");
            stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).await.expect("write");
            let mut response = String::new();
            stream.read_to_string(&mut response).await.expect("read");
            response
        };
        assert!(get("/healthz?verbose").await.ends_with("\r\n\r\nok"));
        assert!(get("/readyz").await.starts_with("HTTP/1.1 503"));
        endpoints.set_ready(true);
        assert!(get("/readyz").await.starts_with("HTTP/1.1 200"));
        assert!(get("/other").await.starts_with("HTTP/1.1 404"));
        assert!(get("/metrics/slis").await.contains("kubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1\n"));
        let text = get("/metrics").await;
        for line in ["requests_total 1", "# TYPE process_cpu_seconds_total counter", "# TYPE go_goroutines gauge"] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }
}
