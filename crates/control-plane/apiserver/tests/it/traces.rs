//! The export of spans.

use std::sync::{Arc, Mutex};

use coracle_api_meta::UserInfo;
use coracle_apiserver::Tracing;
use coracle_grpc::Message as _;
use coracle_grpc::otlp::{ExportRequest, KeyValue};
use coracle_json::json;

use crate::common::{Cluster, found, grpc};

#[tokio::test]
async fn a_request_is_sampled_by_the_rate_or_by_a_privileged_client() {
    for (rate, code, has_parent) in [(0, 404, true), (1_000_000, 403, false)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("listen");
        let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "TracingConfiguration",
            "endpoint": listener.local_addr().expect("address").to_string(), "samplingRatePerMillion": rate});
        let tracing = Tracing::parse(&file.to_string()).expect("valid");
        let cluster = Cluster::start_with("127.0.0.1:0", |config| config.options.tracing = Some(tracing)).await;

        let batches = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&batches);
        let collector: grpc::Handler = Arc::new(move |_, message| {
            received.lock().expect("lock").push(ExportRequest::decode(message).expect("spans"));
            Vec::new()
        });
        tokio::spawn(async move { grpc::serve(listener.accept().await.expect("the server").0, collector) });

        for client in [cluster.client(UserInfo::authenticated("tenant", &[])), cluster.admin()] {
            let parent = format!("00-{}-{}-01", "0a".repeat(16), "0b".repeat(8));
            let request = http::Request::get("/api/v1/namespaces/a/pods/b").header("traceparent", parent);
            drop(client.send(request.body(bytes::Bytes::new()).expect("request")).await);
        }

        let batch = found("a batch", async || batches.lock().expect("lock").first().cloned()).await;
        let span = &batch.resource_spans[0].scope_spans[0].spans[0];
        assert_eq!(span.name, "GET /api/v1/namespaces/{:namespace}/pods/{:name}");
        assert!(span.attributes.contains(&KeyValue::number("http.response.status_code", code)), "{span:?}");
        assert_eq!([span.trace_id == [10; 16], span.parent_span_id == [11; 8]], [has_parent; 2]);
    }
}
