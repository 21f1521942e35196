//! Forwards a socket of a `RUN` to an SSH agent. The agent's own socket would admit only its owner.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use coracle_dockerfile::Permissions;
use coracle_host::Context as _;
use coracle_tasks::Task;
use futures::StreamExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::Result;

const CONNECTIONS_MAX: usize = 64;

/// Creates `socket`, and forwards its connections until the result is dropped.
pub(crate) fn forward(
    agent: PathBuf,
    socket: &Path,
    Permissions { uid, gid, mode }: Permissions,
    runtime: &Handle,
) -> Result<AbortOnDropHandle<()>> {
    let _entered = runtime.enter();
    let action = || format!("create {}", socket.display());
    // The address of a socket has room for only 107 bytes.
    let dir = coracle_host::fs::open_dir(socket.parent().unwrap_or(socket))?;
    let short = Path::new(&format!("/proc/self/fd/{}", dir.as_raw_fd())).join(socket.file_name().unwrap_or_default());
    let listener = UnixListener::bind(short).context(action)?;
    std::os::unix::fs::chown(socket, Some(uid), Some(gid)).context(action)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(mode)).context(action)?;
    let clients = futures::stream::unfold(listener, |listener| async move {
        let (client, _) = listener.accept().await.ok()?;
        Some((client, listener))
    });
    let serve = clients.for_each_concurrent(CONNECTIONS_MAX, move |mut client| {
        let agent = agent.clone();
        // The client reports a failure, which it sees as a closed connection.
        async move {
            if let Ok(mut agent) = UnixStream::connect(agent).await {
                tokio::io::copy_bidirectional(&mut client, &mut agent).await.ok();
            }
        }
    });
    Ok(AbortOnDropHandle::new(Task::request("SSH agent forwarding", serve).spawn()))
}
