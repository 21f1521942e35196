//! The stream of cluster state from the informers to a [`Server`], which may run in another process.
//!
//! Each line is one message in JSON. The stream starts with the whole state, so a new server needs nothing from the one
//! that it replaces. Both ends are the same binary: the format is not stable.

use std::io;
use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Namespace, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Change, Client, EventRecorder, Informer, ListParams, reference_to};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio_util::sync::CancellationToken;

use crate::Server;
use crate::index::Update;
use crate::overrides::Entries;

/// The name of the ConfigMap in `kube-system` that has stub domains, upstream servers and hosts entries.
pub const CONFIG_MAP: &str = "kube-dns";
/// How long the initial state waits for the ConfigMap, which the client may not be allowed to read.
const OPTIONAL_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// How many invalid entries an event names.
const ERRORS_NAMED_MAX: usize = 10;

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Update(Update),
    Overrides(Entries),
    /// The initial state is complete.
    Synced,
}

/// Watches the objects that have DNS names.
pub struct Feed {
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    namespaces: Informer<Namespace>,
    config_map: Informer<ConfigMap>,
    client: Client,
    node_name: String,
}

impl Feed {
    /// Starts informers that run until `stop`. `node_name` is the source of Events.
    pub fn start(client: &Client, node_name: &str, stop: &CancellationToken) -> Feed {
        let by_name = ListParams::default().fields(&format!("metadata.name={CONFIG_MAP}"));
        Feed {
            config_map: Informer::start(Api::namespaced(client, "kube-system"), by_name, stop.clone()),
            client: client.clone(),
            node_name: node_name.to_owned(),
            services: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
            slices: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
            namespaces: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
        }
    }

    /// Writes the whole state and then every change. Returns only when writing fails.
    pub async fn write_to(&self, writer: impl AsyncWrite + Unpin) -> io::Result<std::convert::Infallible> {
        self.services.wait_synced().await;
        self.slices.wait_synced().await;
        self.namespaces.wait_synced().await;
        let _ = tokio::time::timeout(OPTIONAL_SYNC_TIMEOUT, self.config_map.wait_synced()).await;

        let mut config_map = self.config_map.subscribe();
        let mut events = None;
        let mut services = self.services.subscribe();
        let mut slices = self.slices.subscribe();
        let mut namespaces = self.namespaces.subscribe();
        let mut writer = BufWriter::new(writer);
        let mut initial = messages(&namespaces.take(), namespace);
        initial.extend(messages(&services.take(), service));
        initial.extend(messages(&slices.take(), slice));
        initial.extend(self.overrides(&config_map.take(), &mut events));
        initial.push(Message::Synced);
        write(&mut writer, initial).await?;
        loop {
            let next = tokio::select! {
                changes = namespaces.next() => messages(&changes, namespace),
                changes = services.next() => messages(&changes, service),
                changes = slices.next() => messages(&changes, slice),
                changes = config_map.next() => self.overrides(&changes, &mut events).into_iter().collect(),
            };
            write(&mut writer, next).await?;
        }
    }

    /// Converts a change of the ConfigMap, and reports its invalid entries. `events` is created on first use.
    fn overrides(&self, changes: &[Change<ConfigMap>], events: &mut Option<EventRecorder>) -> Option<Message> {
        let Some(config_map) = &changes.last()?.new else { return Some(Message::Overrides(Entries::default())) };
        let (entries, mut errors) = config_map.data.as_ref().map(Entries::parse).unwrap_or_default();
        let spec = self.services.get("kube-system", "kube-dns").and_then(|service| service.spec.clone());
        let own = Vec::from_iter(spec.and_then(|spec| spec.cluster_ip?.parse().ok()));
        errors.extend(entries.loops(&own));
        if !errors.is_empty() {
            let count = errors.len();
            errors.truncate(ERRORS_NAMED_MAX);
            let message = format!("invalid entries are ignored ({count} in all): {}", errors.join("; "));
            tracing::warn!("ConfigMap kube-system/{CONFIG_MAP}: {message}");
            let events = events.get_or_insert_with(|| EventRecorder::new(&self.client, "coracle-dns", &self.node_name));
            events.warning(&reference_to(&**config_map), "InvalidConfiguration", &message);
        }
        Some(Message::Overrides(entries))
    }
}

fn messages<K>(changes: &[Change<K>], convert: fn(&Change<K>) -> Option<Update>) -> Vec<Message> {
    let contained = |change: &Change<K>| {
        coracle_budget::contain(|| convert(change)).unwrap_or_else(|fault| {
            tracing::error!(object = %change.key, %fault, "DNS sets an object aside");
            None
        })
    };
    changes.iter().filter_map(contained).map(Message::Update).collect()
}

fn namespace(change: &Change<Namespace>) -> Option<Update> {
    Some(Update::Namespace { name: change.key.name.to_string(), exists: change.new.is_some() })
}

fn service(change: &Change<Service>) -> Option<Update> {
    Some(Update::service(&change.key.namespace, &change.key.name, change.new.as_deref()))
}

fn slice(change: &Change<EndpointSlice>) -> Option<Update> {
    Some(Update::slice(change.old.as_deref(), change.new.as_deref()))
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), messages: Vec<Message>) -> io::Result<()> {
    for message in messages {
        let mut line = coracle_json::to_vec(&message).map_err(io::Error::other)?;
        line.push(b'\n');
        writer.write_all(&line).await?;
    }
    writer.flush().await
}

fn apply(server: &Server, message: Message) {
    match message {
        Message::Update(update) => server.update(|index| index.apply(update)),
        Message::Overrides(entries) => server.set_overrides(entries),
        Message::Synced => server.set_complete(),
    }
}

/// The receiving end of a [`Feed`].
pub struct FeedReader<R>(BufReader<R>);

impl<R: AsyncRead + Unpin> FeedReader<R> {
    /// Reads a feed from its start, with a buffer.
    pub fn new(reader: R) -> FeedReader<R> {
        FeedReader(BufReader::new(reader))
    }

    /// Loads the initial state into the server. Fails when the stream ends before that is complete.
    pub async fn load(&mut self, server: &Server) -> io::Result<()> {
        while !server.is_complete() {
            apply(server, self.next().await?.ok_or(io::ErrorKind::UnexpectedEof)?);
        }
        Ok(())
    }

    /// Applies changes until the stream ends. The server keeps the last state.
    pub async fn follow(&mut self, server: &Server) -> io::Result<()> {
        while let Some(message) = self.next().await? {
            apply(server, message);
        }
        Ok(())
    }

    async fn next(&mut self) -> io::Result<Option<Message>> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line).await?;
        // The writer may have been killed in the middle of a line.
        if line.pop() != Some(b'\n') {
            return Ok(None);
        }
        coracle_json::from_slice(&line).map(Some).map_err(io::Error::other)
    }
}
