//! The stream of cluster state from the informers to a [`Server`], which may run in another process.
//!
//! Each line is one message in JSON. The stream starts with the whole state, so a new server needs nothing from the one
//! that it replaces. Both ends are the same binary: the format is not stable.

use std::io;

use coracle_api_types::k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_client::{Api, Change, Client, Informer, ListParams};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio_util::sync::CancellationToken;

use crate::Server;
use crate::index::Update;

#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Update(Update),
    /// The initial state is complete.
    Synced,
}

/// Watches the objects that have DNS names.
pub struct Feed {
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    namespaces: Informer<Namespace>,
    /// The pods of this node, for their search paths.
    pods: Informer<Pod>,
}

impl Feed {
    /// Starts informers that run until `stop`.
    pub fn start(client: &Client, node_name: &str, stop: &CancellationToken) -> Feed {
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node_name}"));
        Feed {
            services: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
            slices: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
            namespaces: Informer::start(Api::all(client), ListParams::default(), stop.clone()),
            pods: Informer::start(Api::all(client), on_node, stop.clone()),
        }
    }

    /// Writes the whole state and then every change. Returns only when writing fails.
    pub async fn write_to(&self, writer: impl AsyncWrite + Unpin) -> io::Result<std::convert::Infallible> {
        self.services.wait_synced().await;
        self.slices.wait_synced().await;
        self.namespaces.wait_synced().await;
        let (mut services, mut slices) = (self.services.subscribe(), self.slices.subscribe());
        let (mut namespaces, mut pods) = (self.namespaces.subscribe(), self.pods.subscribe());
        let mut writer = BufWriter::new(writer);
        let mut initial = messages(&namespaces.take(), namespace);
        initial.extend(messages(&services.take(), service));
        initial.extend(messages(&slices.take(), slice));
        initial.push(Message::Synced);
        write(&mut writer, initial).await?;
        loop {
            let next = tokio::select! {
                changes = namespaces.next() => messages(&changes, namespace),
                changes = services.next() => messages(&changes, service),
                changes = slices.next() => messages(&changes, slice),
                changes = pods.next() => messages(&changes, pod),
            };
            write(&mut writer, next).await?;
        }
    }
}

fn messages<K>(changes: &[Change<K>], convert: fn(&Change<K>) -> Option<Update>) -> Vec<Message> {
    changes.iter().filter_map(convert).map(Message::Update).collect()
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

fn pod(change: &Change<Pod>) -> Option<Update> {
    Update::pod(change.old.as_deref(), change.new.as_deref())
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), messages: Vec<Message>) -> io::Result<()> {
    for message in messages {
        let mut line = coracle_json::to_vec(&message).map_err(io::Error::other)?;
        line.push(b'\n');
        writer.write_all(&line).await?;
    }
    writer.flush().await
}

/// The receiving end of a [`Feed`].
pub struct FeedReader<R>(BufReader<R>);

impl<R: AsyncRead + Unpin> FeedReader<R> {
    pub fn new(reader: R) -> FeedReader<R> {
        FeedReader(BufReader::new(reader))
    }

    /// Loads the initial state into the server. Fails when the stream ends before that is complete.
    pub async fn load(&mut self, server: &Server) -> io::Result<()> {
        while let Message::Update(update) = self.next().await?.ok_or(io::ErrorKind::UnexpectedEof)? {
            server.update(|index| index.apply(update));
        }
        server.set_complete();
        Ok(())
    }

    /// Applies changes until the stream ends. The server keeps the last state.
    pub async fn follow(&mut self, server: &Server) -> io::Result<()> {
        while let Some(message) = self.next().await? {
            if let Message::Update(update) = message {
                server.update(|index| index.apply(update));
            }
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
