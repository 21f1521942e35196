//! Tests the cleanup against a server that commits late.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use coracle_client::{Body, Transport, TransportError, full_body};
use coracle_tasks::Task;
use http::{Request, Response};
use tokio::time::sleep;

use super::*;

const NOT_FOUND: &str = r#"{"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}"#;

/// Commits each ConfigMap after `delay`, whether or not its client still waits.
struct SlowServer {
    delay: Duration,
    stored: Arc<AtomicUsize>,
}

#[async_trait::async_trait]
impl Transport for SlowServer {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        match (request.method().as_str(), request.uri().path().ends_with("/configmaps")) {
            ("POST", true) => {
                let delay = self.delay;
                let stored = self.stored.clone();
                let commit = async move {
                    sleep(delay).await;
                    stored.fetch_add(1, SeqCst);
                };
                Task::finite("commit", commit).spawn().await.expect("committed");
            }
            ("DELETE", true) => self.stored.store(0, SeqCst),
            ("GET", _) => return Ok(Response::builder().status(404).body(full_body(NOT_FOUND)).expect("response")),
            _ => {}
        }
        Ok(Response::new(full_body("{}")))
    }
}

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    bench: Bench,
}

/// Interrupts a run during its third create. Returns its error and the number of objects that it left.
async fn interrupt(delay: Duration) -> (String, usize) {
    let stored = Arc::new(AtomicUsize::new(0));
    let client = Client::new(Arc::new(SlowServer { delay, stored: stored.clone() }), USER_AGENT);
    let mut first = true;
    let interrupted = async || {
        sleep(if std::mem::take(&mut first) { delay * 5 / 2 } else { Duration::MAX }).await;
        "interrupted"
    };
    let result = run_until(Arguments::parse_from(["bench", "api"]).bench, &client, interrupted).await;
    sleep(delay).await;
    (result.expect_err("interrupted").to_string(), stored.load(SeqCst))
}

#[tokio::test(start_paused = true)]
async fn cleanup_deletes_the_object_of_an_abandoned_create() {
    assert_eq!(interrupt(Duration::from_secs(2)).await, ("interrupted".to_owned(), 0));
}

#[tokio::test(start_paused = true)]
async fn cleanup_reports_an_unanswered_write_and_deletes_the_rest() {
    let (error, left) = interrupt(Duration::from_secs(3600)).await;
    assert!(error.contains("its object may be left"), "{error}");
    assert_eq!(left, 1);
}
