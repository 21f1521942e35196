//! The DNS process.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use coracle_dns::{FeedReader, Server, Sockets};
use coracle_host::{process, unix};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::{Setup, network_namespace};

const ACCEPT_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// Runs the DNS process until SIGTERM. Standard input is a socket that carries the setup, the feed and the sockets. No
/// thread may have been started and no file opened before.
pub fn dns_server_main() -> Result<()> {
    process::new_session()?;
    process::close_inherited()?;
    process::set_name("coracle-dns");
    let message = unix::receive(std::io::stdin())?.context("no setup on standard input")?;
    let setup: Setup = coracle_json::from_slice(&message.bytes)?;
    let mut fds = message.descriptors.into_iter();
    let feed = fds.next().context("no feed")?;
    let sockets = Sockets::from_fds(fds).context("no sockets")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve(setup, feed, sockets))
}

async fn serve(setup: Setup, feed: OwnedFd, sockets: Sockets) -> Result<()> {
    let server = Server::new(&setup.config)?;
    let feed = std::os::unix::net::UnixStream::from(feed);
    feed.set_nonblocking(true)?;
    let (reader, mut writer) = UnixStream::from_std(feed)?.into_split();
    let mut feed = FeedReader::new(reader);
    feed.load(&server).await.context("load the cluster state")?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = UnixListener::from_std(unix::listen(&setup.handover_socket)?.into())?;
    // Coracle may have exited meanwhile. Pods then depend on this process all the more.
    let _ = writer.write_u8(1).await;
    coracle_host::memory::release_free_pages();
    if let Err(error) = coracle_host::memory::drop_executable_pages() {
        tracing::debug!(%error, "failed to release startup memory");
    }
    let stop = CancellationToken::new();
    let control = async {
        let result = tokio::select! {
            _ = terminate.recv() => Ok(()),
            result = follow(feed, &server) => result,
            result = hand_over(listener, &sockets) => result,
        };
        stop.cancel();
        result
    };
    tokio::try_join!(control, async { Ok(sockets.serve(&server, &stop).await?) })?;
    Ok(())
}

/// Applies the feed. Returns only when it is unreadable, so that a running Coracle replaces this process.
async fn follow(mut feed: FeedReader<tokio::net::unix::OwnedReadHalf>, server: &Arc<Server>) -> Result<()> {
    match feed.follow(server).await {
        Err(error) if error.kind() != std::io::ErrorKind::ConnectionReset => Err(error).context("read the feed"),
        _ => std::future::pending().await,
    }
}

/// Sends the sockets to every client that is root.
async fn hand_over(listener: UnixListener, sockets: &Sockets) -> Result<()> {
    let namespace = network_namespace()?;
    loop {
        let Ok((connection, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if connection.peer_cred().is_ok_and(|peer| peer.uid() == 0)
            && let Err(error) = unix::send(&connection, &namespace, &sockets.as_fds())
        {
            tracing::warn!(%error, "failed to hand over the DNS sockets");
        }
    }
}
