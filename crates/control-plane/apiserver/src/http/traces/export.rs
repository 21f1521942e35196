//! Sends batches of spans over OTLP. A batch that fails is dropped.

use std::sync::Arc;
use std::time::Duration;

use coracle_client::{BoxError, ByteStream};
use coracle_grpc::Connection;
use coracle_grpc::otlp::{self, ExportRequest, KeyValue, Resource, ResourceSpans, ScopeSpans, Span};
use coracle_tasks::warn_limited;
use http::Uri;
use http::uri::Authority;
use tokio::sync::mpsc;

use crate::config::egress::Proxy;

const BATCH_SPANS_MAX: usize = 512;
/// The pause after a batch that was not full.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
const EXPORT_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn run(collector: Authority, proxy: Option<Arc<Proxy>>, mut queued: mpsc::Receiver<Span>) {
    let instance = KeyValue::text("service.instance.id", crate::identity::server_id());
    let resource = Resource { attributes: vec![KeyValue::text("service.name", "apiserver"), instance] };
    let mut connection = None;
    let mut spans = Vec::new();
    while let count @ 1.. = queued.recv_many(&mut spans, BATCH_SPANS_MAX).await {
        let scope_spans = vec![ScopeSpans { spans: std::mem::take(&mut spans) }];
        let request =
            ExportRequest { resource_spans: vec![ResourceSpans { resource: Some(resource.clone()), scope_spans }] };

        let sending = send(connection.take(), &collector, proxy.as_deref(), request);
        match tokio::time::timeout(EXPORT_TIME_MAX, sending).await {
            Ok(Ok(open)) => connection = Some(open),
            Ok(Err(error)) => {
                warn_limited!(%collector, %error, "failed to export spans");
            }
            Err(_) => {
                warn_limited!(%collector, "timed out exporting spans");
            }
        }
        if count < BATCH_SPANS_MAX {
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
}

/// Returns the connection for the next batch.
async fn send(
    open: Option<Connection>,
    collector: &Authority,
    proxy: Option<&Proxy>,
    request: ExportRequest,
) -> Result<Connection, BoxError> {
    let connection = match open.filter(|connection| !connection.is_closed()) {
        Some(connection) => connection,
        None => {
            let origin: Uri = format!("http://{collector}").parse()?;
            let host = collector.host().trim_matches(['[', ']']);
            let port = collector.port_u16().unwrap_or(crate::config::tracing::COLLECTOR_PORT);
            let stream: Box<dyn ByteStream> = match proxy {
                Some(proxy) => proxy.connect(host, port).await?,
                None => Box::new(coracle_http_client::dial(host, port, EXPORT_TIME_MAX).await?),
            };
            Connection::handshake(stream, origin).await?
        }
    };
    connection.unary::<_, ()>(otlp::EXPORT, request).await?;
    Ok(connection)
}
