//! Connects the API server's `metrics.k8s.io` API to the metrics component.

use std::sync::Arc;

use async_trait::async_trait;
use coracle_api_meta::{Status, Value};
use coracle_apiserver::ResourceMetrics;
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
}

#[async_trait]
impl ResourceMetrics for LocalMetrics {
    async fn list(&self, plural: &str, namespace: &str) -> Result<Vec<Value>, Status> {
        let Some(metrics) = self.0.get() else {
            return Err(Status::failure(503, "ServiceUnavailable", "metrics are not collected yet"));
        };
        metrics.list(plural, namespace).await.map_err(|error| match error {
            Error::Api(status) => *status,
            other => Status::internal(other.to_string()),
        })
    }
}
