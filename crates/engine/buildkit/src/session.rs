//! The connections on which builds call their clients.

use std::collections::BTreeMap;
use std::io::{self, Write};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use coracle_grpc::{Code, Connection, Message, Status};
use coracle_image::{Credentials, Reference};
use coracle_tasks::Task;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::ARRIVAL_TIME_MAX;
use crate::build::Build;
use crate::filesync::{self, CHUNK_BYTES, CONTEXT_BYTES_MAX, Peer, Selection};
use crate::messages::session::{Login, Packet};

/// In each direction of a call. It exceeds the files that are requested at once, so requesting never blocks.
const QUEUED_MESSAGES_MAX: usize = 2 * filesync::REQUESTS_MAX;

/// The open sessions, by ID. Clones share them.
#[derive(Clone, Default)]
pub struct Sessions(watch::Sender<BTreeMap<String, (Connection, String)>>);

/// Keeps a session open.
pub struct Registration {
    sessions: Sessions,
    id: String,
}

impl Sessions {
    /// Starts HTTP/2 as the client of `io`. Sessions with the same `shared_key` are expected to have similar files. Fails if
    /// the ID is in use.
    pub async fn open(
        &self,
        id: &str,
        shared_key: &str,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Registration> {
        let connection = Connection::handshake(io, http::Uri::from_static("http://localhost")).await?;
        let is_new = self.0.send_if_modified(|all| {
            !all.contains_key(id) && all.insert(id.to_owned(), (connection, shared_key.to_owned())).is_none()
        });
        ensure!(is_new, "session {id} already exists");
        Ok(Registration { sessions: self.clone(), id: id.to_owned() })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.sessions.0.send_modify(|all| drop(all.remove(&self.id)));
    }
}

/// A session as one build uses it. Calls block, and fail when the build is canceled.
pub(crate) struct Session<'a> {
    build: &'a Build,
    pub connection: Connection,
    pub shared_key: String,
}

impl<'a> Session<'a> {
    pub fn find(build: &'a Build, id: &str) -> Result<Self> {
        ensure!(!id.is_empty(), "the request names no session");
        let mut all = build.host.sessions.0.subscribe();
        let found = build.wait(async {
            let arrived = tokio::time::timeout(ARRIVAL_TIME_MAX, all.wait_for(|all| all.contains_key(id))).await;
            arrived.ok()?.ok()?.get(id).cloned()
        })?;

        let (connection, shared_key) = found.with_context(|| format!("no active session for {id}"))?;
        Ok(Self { build, connection, shared_key })
    }

    pub fn secret(&self, id: &str) -> Result<Option<Vec<u8>>> {
        self.look_up("/moby.buildkit.secrets.v1.Secrets/GetSecret", id, Code::NotFound)
    }

    pub fn has_ssh_agent(&self, id: &str) -> Result<bool> {
        Ok(self.look_up::<()>("/moby.sshforward.v1.SSH/CheckAgent", id, Code::Unknown)?.is_some())
    }

    pub fn credentials(&self, image: &str) -> Result<Option<Credentials>> {
        let registry = Reference::parse(image)?.registry;
        let host = if registry == "docker.io" { "registry-1.docker.io" } else { &registry };
        let login: Option<Login> = self.look_up("/moby.filesync.v1.Auth/Credentials", host, Code::NotFound)?;
        Ok(login.filter(|login| !login.secret.is_empty()).map(|Login { username, secret }| match username.as_str() {
            "" => Credentials { identity_token: secret, ..Credentials::default() },
            _ => Credentials::basic(&username, &secret),
        }))
    }

    /// Begins to read a directory of the client.
    pub fn read_dir(&self, selection: &Selection) -> Result<Call<'a, Packet>> {
        let connection = with_texts(self.connection.clone(), "dir-name", std::slice::from_ref(&selection.dir))?;
        let connection = with_texts(connection, "followpaths", &selection.paths)?;
        let connection = with_texts(connection, "exclude-patterns", &selection.excludes)?;
        Ok(Call::start(self.build, connection, "/moby.filesync.v1.FileSync/DiffCopy", QUEUED_MESSAGES_MAX))
    }

    /// Begins to write the output with this index: a file as `Bytes`, or a directory as `Packet`s.
    pub fn write_output<M: Message + Default + 'static>(&self, index: usize) -> Call<'a, M> {
        let connection = self.connection.clone().with_metadata("buildkit-attachable-exporter-id", index.into());
        // The client may request every file before the list has ended.
        Call::start(self.build, connection, "/moby.filesync.v1.FileSend/DiffCopy", filesync::ENTRIES_MAX)
    }

    pub fn pull_upload(&self, path: &str, file: &mut dyn Write) -> Result<()> {
        let connection = self.connection.clone().with_metadata("urlpath", path.try_into()?);
        let mut call = Call::<Bytes>::start(self.build, connection, "/moby.upload.v1.Upload/Pull", QUEUED_MESSAGES_MAX);
        let mut bytes = 0;
        while let Some(chunk) = call.read()? {
            bytes += chunk.len() as u64;
            ensure!(bytes <= CONTEXT_BYTES_MAX, "the context is larger than {CONTEXT_BYTES_MAX} bytes");
            file.write_all(&chunk).context("store the context")?;
        }
        Ok(())
    }

    /// Returns `None` if the client lacks the service, or responds with the code `missing`.
    fn look_up<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        key: &str,
        missing: Code,
    ) -> Result<Option<R>> {
        match self.build.wait(self.connection.unary(path, key.to_owned()))? {
            Ok(found) => Ok(Some(found)),
            // A status with a source is that of a broken connection.
            Err(status)
                if [missing, Code::Unimplemented].contains(&status.code())
                    && std::error::Error::source(&status).is_none() =>
            {
                Ok(None)
            }
            Err(status) => Err(failed(&status)),
        }
    }
}

/// A call that streams in both directions.
pub(crate) struct Call<'a, M> {
    build: &'a Build,
    outgoing: Option<mpsc::Sender<M>>,
    incoming: mpsc::Receiver<Result<Option<M>, Status>>,
    _reader: AbortOnDropHandle<()>,
}

impl<'a, M: Message + Default + 'static> Call<'a, M> {
    fn start(build: &'a Build, connection: Connection, path: &'static str, unread_max: usize) -> Self {
        let (outgoing, mut unsent) = mpsc::channel::<M>(QUEUED_MESSAGES_MAX);
        let (received, incoming) = mpsc::channel(unread_max);
        // In a task, because a client sends not even its headers until it has something to say.
        let reader = async move {
            let requests = Box::pin(futures::stream::poll_fn(move |ctx| unsent.poll_recv(ctx)));
            let forward = async {
                let mut responses = connection.streaming::<M, M>(path, requests).await?;
                while let Some(message) = responses.message().await? {
                    received.send(Ok(Some(message))).await.ok();
                }
                Ok::<_, Status>(None)
            };
            let end = forward.await;
            received.send(end).await.ok();
        };
        let reader = AbortOnDropHandle::new(Task::request("BuildKit session", reader).spawn_on(&build.runtime));
        Self { build, outgoing: Some(outgoing), incoming, _reader: reader }
    }

    /// Ends the requests, and returns the client's verdict.
    pub fn close(&mut self) -> Result<()> {
        self.outgoing = None;
        while self.read()?.is_some() {}
        Ok(())
    }

    fn read(&mut self) -> Result<Option<M>> {
        self.build.wait(self.incoming.recv())?.context("the transfer has ended")?.map_err(|status| failed(&status))
    }

    fn put(&mut self, message: M) -> Result<()> {
        let outgoing = self.outgoing.as_ref().context("the transfer has ended")?;
        if self.build.wait(outgoing.send(message))?.is_err() {
            return self.close().and(Err(anyhow!("the client has ended the transfer early")));
        }
        Ok(())
    }
}

impl Peer for Call<'_, Packet> {
    fn send(&mut self, packet: Packet) -> Result<()> {
        self.put(packet)
    }

    fn receive(&mut self) -> Result<Packet> {
        let packet = self.read()?.context("the client has ended the transfer early")?;
        ensure!(packet.kind != filesync::ERROR, "the client failed: {}", String::from_utf8_lossy(&packet.data));
        Ok(packet)
    }

    fn finish(&mut self) -> Result<()> {
        self.put(Packet { kind: filesync::FINISH, ..Packet::default() })?;
        self.close()
    }
}

impl Write for Call<'_, Bytes> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.put(Bytes::copy_from_slice(chunk)).map(|()| chunk.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Adds metadata, which can only be ASCII. Source: `encodeOpts` of BuildKit's `session/filesync`.
fn with_texts(mut connection: Connection, name: &str, texts: &[String]) -> Result<Connection> {
    let is_plain = texts.iter().flat_map(|text| text.bytes()).all(|byte| (b' '..=b'~').contains(&byte));
    if !is_plain {
        connection = connection.with_more_metadata(format!("{name}-encoded").try_into()?, 1_u16.into());
    }
    for text in texts {
        let value: String =
            if is_plain { text.clone() } else { form_urlencoded::byte_serialize(text.as_bytes()).collect() };
        connection = connection.with_more_metadata(name.try_into()?, value.try_into()?);
    }
    Ok(connection)
}

fn failed(status: &Status) -> anyhow::Error {
    anyhow!("the client failed: {}", coracle_grpc::describe(status))
}
