//! Relays a remote command between a v5 WebSocket client and a v4 SPDY server.

use std::collections::BTreeMap;

use coracle_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};

use super::{BoxWrite, Protocol, RemoteOptions, RemoteStreams, Version, failure, size_text, spdy_side, websocket_side};
use crate::spdy::{Headers, Role, Session, Stream};
use crate::{Error, Io, Result};

const PROTOCOL: Protocol = Protocol { version: Version::V5, base64: false };
const STATUS_BYTES_MAX: u64 = 1 << 20;

/// Runs until the command exits or either side disconnects.
pub(crate) async fn relay(client: impl Io, server: impl Io, options: RemoteOptions) {
    let mut client = websocket_side::serve(client, PROTOCOL, options);
    let gone = client.gone.clone();
    let Some(status) = gone.run_until_cancelled(relay_streams(&mut client, server, options)).await else { return };
    drop((client.stdin, client.stdout, client.stderr));
    client.outcome.send(&status.unwrap_or_else(|error| failure(&error.to_string()))).await;
}

/// Returns the command's Status, after all its output.
async fn relay_streams(client: &mut RemoteStreams, server: impl Io, options: RemoteOptions) -> Result<Value> {
    let session = Session::start(server, Role::Client)?;
    let mut streams = BTreeMap::new();
    for name in spdy_side::expected_streams(options, PROTOCOL) {
        streams.insert(name, session.open(Headers::of(&[("streamtype", name)])).await?);
    }
    let [error, stdin, stdout, stderr, resize] =
        ["error", "stdin", "stdout", "stderr", "resize"].map(|name| streams.remove(name));
    let forward_stdin = async {
        if let (Some(mut from), Some(mut to)) = (client.stdin.take(), stdin) {
            // A command need not read its input.
            let _ = copy(&mut from, &mut to.writer).await;
        }
    };
    let sizes = async {
        let Some(mut to) = resize else { return };
        while let Some(size) = client.resize.recv().await {
            let _ = to.writer.write_all(size_text(size).as_bytes()).await;
        }
    };
    let input = async {
        tokio::join!(forward_stdin, sizes);
        std::future::pending().await
    };
    let output = async {
        tokio::try_join!(
            status(error),
            copy_output(stdout, &mut client.stdout),
            copy_output(stderr, &mut client.stderr)
        )
    };
    tokio::select! {
        result = output => result.map(|(status, (), ())| status),
        never = input => never,
    }
}

async fn copy_output(from: Option<Stream>, to: &mut Option<BoxWrite>) -> Result<()> {
    if let (Some(mut from), Some(to)) = (from, to) {
        copy(&mut from.reader, to).await?;
    }
    Ok(())
}

async fn status(from: Option<Stream>) -> Result<Value> {
    let mut text = Vec::new();
    if let Some(from) = from {
        from.reader.take(STATUS_BYTES_MAX).read_to_end(&mut text).await?;
    }
    coracle_json::from_slice(&text).map_err(|_| Error::protocol("the connection to the kubelet ended without a status"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RemoteClient, RemoteClientOptions};

    async fn connected_pair(tty: bool) -> (RemoteClient, RemoteStreams) {
        let options = RemoteOptions { stdin: true, stdout: true, stderr: true, tty };
        let (client, front) = tokio::io::duplex(1024);
        let (back, server) = tokio::io::duplex(1024);
        tokio::spawn(relay(front, back, options));
        let server = spdy_side::serve(server, Protocol::of("v4.channel.k8s.io"), options).await.expect("streams");
        (RemoteClient::start(client, RemoteClientOptions { stdin: true }), server)
    }

    #[tokio::test]
    async fn relays_stdin_eof_and_all_output() {
        let (client, server) = connected_pair(false).await;
        let RemoteClient { stdin, mut stdout, mut stderr, status, resize: _held } = client;
        tokio::spawn(async move { stdin.expect("input").write_all(&vec![7; 1 << 20]).await });
        tokio::spawn(async move {
            copy(&mut server.stdin.expect("input"), &mut server.stdout.expect("output")).await.expect("echoed");
            server.stderr.expect("errors").write_all(b"done").await.expect("written");
            server.outcome.exited(3).await;
        });
        let mut output = Vec::new();
        let mut errors = String::new();
        tokio::try_join!(stdout.read_to_end(&mut output), stderr.read_to_string(&mut errors)).expect("read");
        assert_eq!((output.len(), &*errors), (1 << 20, "done"));
        assert_eq!(status.await.expect("a status"), super::super::exit_status(3));
    }

    #[tokio::test]
    async fn relays_resizes_and_fails_when_the_kubelet_disconnects() {
        let (client, mut server) = connected_pair(true).await;
        client.resize.send((97, 41)).await.expect("sent");
        assert_eq!(server.resize.recv().await, Some((97, 41)));
        drop(server);
        assert_eq!(client.status.await.expect("a status")["reason"], "InternalError");
    }
}
