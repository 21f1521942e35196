//! Follows the logs of several containers in one response.
//!
//! Each line of the response is `[INDEX, TYPE, DATA]`. The type `begin` says that a log was opened, and that lines may
//! repeat from here on. `lines` has an array of `[TIME, TEXT]`, and `error` a message.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use coracle_api_meta::Gvr;
use coracle_client::{Body, Client, DynamicApi};
use coracle_json::{Value, json};
use http::Request;
use http_body_util::BodyExt as _;
use jiff::Timestamp;
use serde::Deserialize;

use crate::lines::Lines;

const SOURCES_MAX: usize = 30;
const TAIL_LINES: &str = "1000";
/// Longer lines are cut.
const LINE_BYTES_MAX: usize = 16 << 10;
const REOPEN_DELAY: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
pub(crate) struct Source {
    namespace: String,
    pod: String,
    container: String,
    previous: bool,
}

/// Returns a body that follows the logs, across restarts of the containers, until it is dropped.
pub(crate) fn start(client: &Client, sources: Vec<Source>) -> Result<Body> {
    ensure!(sources.len() <= SOURCES_MAX, "at most {SOURCES_MAX} logs can be followed at once");
    let (lines, body) = Lines::open();
    for (index, source) in sources.into_iter().enumerate() {
        let mut follower = Follower { index, source, client: client.clone(), lines: lines.clone(), since: None };
        lines.spawn("dashboard log", async move {
            loop {
                match follower.read().await {
                    Ok(()) if follower.source.previous => return,
                    Ok(()) => {}
                    Err(error) => follower.send("error", json!(format!("{error:#}"))).await,
                }
                tokio::time::sleep(REOPEN_DELAY).await;
            }
        });
    }
    Ok(body)
}

struct Follower {
    index: usize,
    source: Source,
    client: Client,
    lines: Lines,
    /// The time of the last line.
    since: Option<String>,
}

impl Follower {
    fn uri(&self) -> String {
        let Source { namespace, pod, container, previous } = &self.source;
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs([("container", container.as_str()), ("timestamps", "true"), ("tailLines", TAIL_LINES)]);
        query.append_pair(if *previous { "previous" } else { "follow" }, "true");
        query.extend_pairs(self.since.iter().map(|time| ("sinceTime", time)));
        let pods = DynamicApi::namespaced(&self.client, &Gvr::new("", "v1", "pods"), namespace);
        format!("{}?{}", pods.path(pod, "log"), query.finish())
    }

    async fn read(&mut self) -> Result<()> {
        let mut body = self.client.send(Request::get(self.uri()).body(Bytes::new())?).await?.into_body();
        self.send("begin", json!(null)).await;
        let mut splitter = Splitter::default();
        loop {
            let frame = body.frame().await.transpose().map_err(|error| anyhow!(error))?;
            let is_end = frame.is_none();
            let chunk = frame.map_or(Bytes::from_static(b"\n"), |frame| frame.into_data().unwrap_or_default());
            let lines = splitter.feed(&chunk);
            if let Some((time, _)) = lines.last() {
                self.since = Some(time.clone());
                self.send("lines", json!(lines)).await;
            }
            if is_end {
                return Ok(());
            }
        }
    }

    async fn send(&self, kind: &str, data: Value) {
        self.lines.send(Value::from(vec![json!(self.index), json!(kind), data])).await;
    }
}

/// Splits a log into the times and texts of its lines.
#[derive(Default)]
struct Splitter(Vec<u8>);

impl Splitter {
    fn feed(&mut self, chunk: &[u8]) -> Vec<(String, String)> {
        let mut lines = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.0.extend(part.iter().take(LINE_BYTES_MAX - self.0.len()));
            if part.ends_with(b"\n") {
                let line = String::from_utf8_lossy(&self.0);
                // A kubelet also writes its own errors into the response, without a time.
                let timed = line.split_once(' ').and_then(|(time, text)| Some((time.parse::<Timestamp>().ok()?, text)));
                // The page compares times as text, so they get one zone and one length.
                lines.extend(
                    timed.map(|(time, text)| (format!("{time:.9}"), text.trim_end_matches(['\r', '\n']).to_owned())),
                );
                self.0.clear();
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_chunks_and_cuts_long_lines() {
        const TIME: &str = "2026-01-01T00:00:00.000000001Z";
        let mut splitter = Splitter::default();
        assert!(splitter.feed(format!("{TIME} one").as_bytes()).is_empty());
        let lines = splitter.feed(format!(" two\r\nno time\n{TIME} {}\n{TIME} \n", "x".repeat(1 << 20)).as_bytes());
        let long = "x".repeat(LINE_BYTES_MAX - TIME.len() - 1);
        assert_eq!(splitter.feed(b"2026-01-01T01:00:00.5+01:00 x\n")[0].0, "2026-01-01T00:00:00.500000000Z");
        assert_eq!(lines, ["one two", &long, ""].map(|text| (TIME.to_owned(), text.to_owned())));
    }
}
