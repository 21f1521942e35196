//! The DNS process.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_dns::{FeedReader, Server, Sockets};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::Setup;

/// How often the upstream servers are looked at while some fail.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Coracle may have exited before it could stop the previous process.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(1);
const PREDECESSOR_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs the DNS process until SIGTERM. Standard input is a socket that carries the setup, the feed and the sockets. No
/// thread may have been started and no file opened before.
pub fn dns_server_main() -> Result<()> {
    let crate::Entered { setup, feed, probe, sockets } = crate::enter("coracle-dns")?;
    let setup: Setup = coracle_json::from_slice(&setup)?;
    let sockets = Sockets::from_fds(sockets).context("no sockets")?;
    let serving = crate::probe::respond_during(probe, async || {}, serve(setup, feed, sockets));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serving)
}

async fn serve(setup: Setup, feed: std::os::unix::net::UnixStream, sockets: Sockets) -> Result<()> {
    let server = Server::new(&setup.config)?;
    let (reader, mut writer) = UnixStream::from_std(feed)?.into_split();
    let mut feed = FeedReader::new(reader);
    feed.load(&server).await.context("load the cluster state")?;
    let mut terminate = signal(SignalKind::terminate())?;
    // Coracle may have exited meanwhile. Pods then depend on this process all the more.
    let _ = writer.write_u8(1).await;
    wait_for_predecessor(&setup.handover_socket).await;
    let listener = crate::listen(&setup.handover_socket)?;
    crate::release_memory();
    let duplicates = || sockets.as_fds().iter().map(BorrowedFd::try_clone_to_owned).collect();
    let stop = CancellationToken::new();
    let control = async {
        let result = tokio::select! {
            _ = terminate.recv() => Ok(()),
            result = follow(feed, &server) => result,
            result = report_upstreams(writer, &server) => result,
            result = crate::hand_over(listener, &duplicates) => result,
        };
        stop.cancel();
        result
    };
    tokio::try_join!(control, async { Ok(sockets.serve(&server, &stop).await?) })?;
    Ok(())
}

/// Waits until the previous process has stopped reading queries, which is when it closes its handover socket. Two processes
/// may answer differently, and glibc fails a lookup if it gets NXDOMAIN for A and an alias without an address for AAAA.
async fn wait_for_predecessor(handover_socket: &Path) {
    let stopped = async {
        while !crate::inherit_sockets(handover_socket).await.is_empty() {
            tokio::time::sleep(PREDECESSOR_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(PREDECESSOR_TIMEOUT, stopped).await;
}

/// Applies the feed. Returns only when it is unreadable, so that a running Coracle replaces this process.
async fn follow(mut feed: FeedReader<tokio::net::unix::OwnedReadHalf>, server: &Arc<Server>) -> Result<()> {
    match feed.follow(server).await {
        Err(error) if error.kind() != std::io::ErrorKind::ConnectionReset => Err(error).context("read the feed"),
        _ => std::future::pending().await,
    }
}

/// Sends a line with the reasons why forwarded queries fail, whenever these change. It never returns.
async fn report_upstreams(mut writer: tokio::net::unix::OwnedWriteHalf, server: &Server) -> Result<()> {
    let mut reported = String::new();
    loop {
        if reported.is_empty() {
            server.next_upstream_failure().await;
        }
        tokio::time::sleep(REPORT_INTERVAL).await;

        let failing = server.upstream_failures().join("; ");
        if failing != reported {
            // Coracle may have stopped.
            let _ = writer.write_all(format!("{failing}\n").as_bytes()).await;
            reported = failing;
        }
    }
}
