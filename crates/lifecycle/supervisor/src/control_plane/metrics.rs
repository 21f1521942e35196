//! Connects the API server's `metrics.k8s.io` API to the metrics component.

use std::sync::Arc;

use async_trait::async_trait;
use coracle_api_meta::{Status, Value};
use coracle_apiserver::{ResourceMetrics, Selects};
use coracle_client::Error;
use coracle_metrics::Metrics;
use tokio::sync::OnceCell;

/// Set after the API server has started, because the metrics component needs a client.
#[derive(Default)]
pub(crate) struct LocalMetrics(OnceCell<Arc<Metrics>>);

impl LocalMetrics {
    pub fn set(&self, metrics: Arc<Metrics>) {
        // Set once, when the control plane starts.
        let _ = self.0.set(metrics);
    }

    fn started(&self) -> Result<&Metrics, Status> {
        let metrics = self.0.get().map(Arc::as_ref);
        metrics.ok_or_else(|| Status::failure(503, "ServiceUnavailable", "metrics are not collected yet"))
    }
}

#[async_trait]
impl ResourceMetrics for LocalMetrics {
    async fn list(&self, plural: &str, namespace: &str) -> Result<Vec<Value>, Status> {
        self.started()?.list(plural, namespace).await.map_err(to_status)
    }

    async fn history(&self, plural: &str, namespace: &str, selects: &Selects<'_>) -> Result<Vec<Value>, Status> {
        self.started()?.history(plural, namespace, selects).await.map_err(to_status)
    }
}

fn to_status(error: Error) -> Status {
    match error {
        Error::Api(status) => *status,
        other => Status::internal(other.to_string()),
    }
}
