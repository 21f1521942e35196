//! A socket on this machine that leads to an SSH agent of the client.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;

use anyhow::Result;
use bytes::Bytes;
use coracle_grpc::Connection;
use coracle_image::Temporary;
use coracle_tasks::Task;
use futures::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::io::ReaderStream;
use tokio_util::task::AbortOnDropHandle;

use crate::build::Build;

const CONNECTIONS_MAX: usize = 64;

/// Forwards connections until it is dropped.
pub(crate) struct Agent {
    pub socket: PathBuf,
    _task: AbortOnDropHandle<()>,
    _dir: (OwnedFd, Temporary),
}

impl Agent {
    /// Returns `None` if the client has no such agent.
    pub fn start(build: &Build, id: &str) -> Result<Option<Self>> {
        let session = build.session()?;
        if !session.has_ssh_agent(id)? {
            return Ok(None);
        }
        let connection = session.connection.with_metadata("buildkit.ssh.id", id.try_into()?);

        let temporary = build.host.images.store.temporary("ssh");
        temporary.create_dir()?;
        let dir = coracle_host::fs::open_dir(temporary.path())?;
        // The address of a socket has room for only 107 bytes, and Git needs it in another process.
        let socket = std::fs::canonicalize("/proc/self")?.join(format!("fd/{}/agent", dir.as_raw_fd()));

        let _entered = build.runtime.enter();
        let listener = UnixListener::bind(&socket)?;
        let clients = futures::stream::poll_fn(move |ctx| listener.poll_accept(ctx).map(Result::ok));
        let serve = clients.for_each_concurrent(CONNECTIONS_MAX, move |(client, _)| {
            let forwarded = forward(connection.clone(), client);
            // The command reports a failure, which it sees as a closed connection.
            async move { drop(forwarded.await) }
        });
        let task = AbortOnDropHandle::new(Task::request("SSH agent of a session", serve).spawn());
        Ok(Some(Self { socket, _task: task, _dir: (dir, temporary) }))
    }
}

async fn forward(connection: Connection, client: UnixStream) -> Result<()> {
    let (reader, mut writer) = client.into_split();
    let requests = ReaderStream::new(reader).filter_map(|chunk| std::future::ready(chunk.ok())).boxed();
    let mut responses = connection.streaming::<Bytes, Bytes>("/moby.sshforward.v1.SSH/ForwardAgent", requests).await?;
    while let Some(chunk) = responses.message().await? {
        writer.write_all(&chunk).await?;
    }
    Ok(())
}
