//! Concurrent clients that record a [`History`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_api_meta::ObjectExt as _;
use coracle_client::Client;
use coracle_json::{Value, json};
use futures::future::join_all;
use http::{Method, Request};
use http_body_util::BodyExt as _;

use crate::ha::checker::{Action, History, Operation, Outcome, Version, WatchLog};
use crate::ha::servers::{Failure, call, until};

const KEYS: usize = 3;
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// Pause between a client's operations, which bounds the load.
const PAUSE: Duration = Duration::from_millis(25);
/// Watchers change to the other server this often.
const WATCH_TIME: Duration = Duration::from_millis(400);

pub struct Workload {
    namespace: String,
    pub history: Mutex<History>,
    /// Acknowledged writes per server.
    pub commits: [AtomicU64; 2],
    pub stop: AtomicBool,
    next_write: AtomicU64,
    /// The revision of the last write, once the writers have stopped.
    last_revision: AtomicU64,
}

impl Workload {
    pub fn new(namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            history: Mutex::default(),
            commits: Default::default(),
            stop: AtomicBool::new(false),
            next_write: AtomicU64::new(1),
            last_revision: AtomicU64::new(u64::MAX),
        }
    }

    /// Runs until [`Self::stop`] is set and the watchers have caught up.
    pub async fn run(&self, clients: &[Client; 2]) {
        self.set_up(&clients[0]).await;
        let requests = async {
            let writers = join_all((0..4).map(|writer| self.write(&clients[writer % 2], writer)));
            let readers = join_all(clients.iter().map(|client| self.read(client)));
            let allocators = join_all((0..4).map(|id| self.allocate(&clients[id % 2], id)));
            tokio::join!(writers, readers, allocators);
            for client in clients {
                until("the final list succeeds", async || {
                    let Some((_, versions)) = self.list(client).await else { return false };
                    self.last_revision
                        .store(versions.iter().map(|last| last.revision).max().unwrap_or(0), Ordering::SeqCst);
                    true
                })
                .await;
            }
        };
        tokio::join!(requests, self.watch(clients, 0), self.watch(clients, 1));
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("history")
    }

    fn record(&self, start: Instant, action: Action) {
        self.history().operations.push(Operation { start, end: Instant::now(), action });
    }

    async fn pause(&self) -> bool {
        tokio::time::sleep(PAUSE).await;
        !self.stop.load(Ordering::SeqCst)
    }

    fn path(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    async fn set_up(&self, client: &Client) {
        let namespace = ("/api/v1/namespaces".to_owned(), json!({"metadata": {"name": self.namespace}}));
        let counters =
            (0..KEYS).map(|key| (self.path("configmaps"), counter(Version { revision: 0, key, count: 0, write: 0 })));
        for (path, object) in [namespace].into_iter().chain(counters) {
            let exists = async || matches!(request(client, Method::POST, &path, &object).await, Ok(_) | Err((409, _)));
            until("the objects are created", exists).await;
        }
    }

    async fn write(&self, client: &Client, writer: usize) {
        let mut key = writer;
        while self.pause().await {
            key = (key + 1) % KEYS;
            let path = self.path(&format!("configmaps/{key}"));
            let start = Instant::now();
            let Ok(current) = request(client, Method::GET, &path, &Value::Null).await else { continue };
            let current = version(&current);
            self.record(start, Action::Get(current));
            let id = self.next_write.fetch_add(1, Ordering::SeqCst);
            let count = current.count + 1;
            let start = Instant::now();
            let outcome =
                match request(client, Method::PUT, &path, &counter(Version { count, write: id, ..current })).await {
                    Ok(written) => {
                        self.commits[writer % 2].fetch_add(1, Ordering::SeqCst);
                        Outcome::Committed(revision(&written))
                    }
                    Err((409, _)) => Outcome::Conflict,
                    Err((429 | 503, _)) => Outcome::Rejected,
                    Err(_) => Outcome::Unknown,
                };
            self.record(start, Action::Write { id, key, count, outcome });
        }
    }

    async fn read(&self, client: &Client) {
        while self.pause().await {
            self.list(client).await;
        }
    }

    async fn list(&self, client: &Client) -> Option<(u64, Vec<Version>)> {
        let start = Instant::now();
        let list = request(client, Method::GET, &self.path("configmaps"), &Value::Null).await.ok()?;
        let revision = revision(&list);
        let versions = list["items"].items().iter().map(version).collect::<Vec<_>>();
        self.record(start, Action::List { revision, versions: versions.clone() });
        Some((revision, versions))
    }

    /// Creates and deletes a NodePort Service, and records what is allocated in between.
    async fn allocate(&self, client: &Client, id: usize) {
        let service =
            json!({"metadata": {"name": format!("s{id}")}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
        while self.pause().await {
            let _ = request(client, Method::POST, &self.path("services"), &service).await;
            if let Ok(list) = request(client, Method::GET, "/api/v1/services", &Value::Null).await {
                let specs = list["items"].items().iter().map(|service| &service["spec"]);
                let values = specs.flat_map(|spec| [&spec["clusterIP"], &spec["ports"][0]["nodePort"]]);
                self.history()
                    .allocations
                    .push(values.filter(|value| !value.is_null()).map(Value::to_string).collect());
            }
            let _ = request(client, Method::DELETE, &self.path(&format!("services/s{id}")), &Value::Null).await;
        }
    }

    /// Lists and watches like an informer, changing servers with every request.
    async fn watch(&self, clients: &[Client; 2], first: usize) {
        let mut clients = clients.iter().cycle().skip(first);
        let mut next = move || clients.next().expect("endless");
        loop {
            tokio::time::sleep(PAUSE).await;
            let Some((after, _)) = self.list(next()).await else { continue };
            let mut log = WatchLog { after, events: Vec::new() };
            let mut is_expired = false;
            let mut stopped = None;
            while !is_expired {
                let position = log.events.iter().map(|event| event.revision).fold(after, u64::max);
                let last = self.last_revision.load(Ordering::SeqCst);
                if position >= last {
                    return self.history().watches.push(log);
                }
                let has_stalled = last != u64::MAX
                    && stopped.get_or_insert_with(Instant::now).elapsed() > crate::ha::servers::WAIT_MAX;
                assert!(!has_stalled, "a watch stays at revision {position}, before the last write at {last}");
                let path = self.path(&format!("configmaps?watch=true&resourceVersion={position}"));
                let received = tokio::time::timeout(WATCH_TIME, receive(next(), &path, &mut log.events)).await;
                is_expired = received == Ok(Some(410));
                tokio::time::sleep(PAUSE * 4).await;
            }
            self.history().watches.push(log);
        }
    }
}

async fn request(client: &Client, method: Method, path: &str, body: &Value) -> Result<Value, Failure> {
    let response = tokio::time::timeout(REQUEST_TIME_MAX, call(client, method, path, body)).await;
    response.unwrap_or_else(|_| Err((0, "timed out".to_owned())))
}

/// Appends a watch's events until it ends. Returns the code of an error event.
async fn receive(client: &Client, path: &str, events: &mut Vec<Version>) -> Option<u64> {
    let response = client.send(Request::get(path).body(Bytes::new()).expect("request")).await.ok()?;
    let mut body = response.into_body();
    let mut buffer = Vec::new();
    loop {
        buffer.extend_from_slice(&body.frame().await?.ok()?.into_data().ok()?);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let event: Value = coracle_json::from_slice(buffer.drain(..=end).as_slice()).expect("event");
            if event["type"] == "ERROR" {
                return event["object"]["code"].as_u64();
            }
            events.push(version(&event["object"]));
        }
    }
}

fn counter(version: Version) -> Value {
    json!({"metadata": {"name": version.key.to_string(), "resourceVersion": version.revision.to_string()},
        "data": {"count": version.count.to_string(), "write": version.write.to_string()}})
}

fn number(text: &Value) -> u64 {
    text.as_str().and_then(|text| text.parse().ok()).expect("a number")
}

fn revision(object: &Value) -> u64 {
    number(&object["metadata"]["resourceVersion"])
}

fn version(counter: &Value) -> Version {
    let key = number(&counter["metadata"]["name"]) as usize;
    let data = &counter["data"];
    Version { revision: revision(counter), key, count: number(&data["count"]), write: number(&data["write"]) }
}
