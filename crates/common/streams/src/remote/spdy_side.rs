//! Remote commands over SPDY: the client opens one stream for each channel.

use std::collections::BTreeMap;

use coracle_tasks::Task;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::{
    Finish, Outcome, Protocol, RESIZES_MAX, RemoteOptions, RemoteStreams, STREAMS_WAIT_MAX, Version, failure,
    parse_size,
};
use crate::spdy::{Role, Session, Stream, StreamReader, StreamWriter};
use crate::{Error, Io, Result};

/// Maximum size of a resize message.
const SIZE_BYTES_MAX: u64 = 1024;

pub(super) async fn serve(io: impl Io, protocol: Protocol, options: RemoteOptions) -> Result<RemoteStreams> {
    let mut session = Session::start(io, Role::Server)?;
    let expected = expected_streams(options, protocol);
    let mut streams = BTreeMap::new();
    let opened = tokio::time::timeout(STREAMS_WAIT_MAX, open(&mut session, &expected, &mut streams)).await;
    let Ok(opened) = opened else {
        let message = "timed out waiting for client to create streams";
        if let Some(error) = streams.get_mut("error") {
            error.writer.write_all(&Finish::new(protocol.version, &failure(message)).0).await?;
        }
        return Err(Error::protocol(message));
    };
    opened?;

    let mut take = |name: &str| streams.remove(name);
    let error = take("error").ok_or_else(|| Error::protocol("no error stream"))?;
    let stdin = take("stdin");
    let stdout = take("stdout");
    let stderr = take("stderr");
    let (resize_sender, resize) = mpsc::channel(RESIZES_MAX);
    if let Some(stream) = take("resize") {
        Task::request("stream", read_sizes(stream.reader, resize_sender)).spawn();
    }
    let gone = CancellationToken::new();
    let (sink, finish) = mpsc::channel(1);
    let (done_sender, done) = oneshot::channel();
    // Keep the write half open: clients treat its closing as the end of the command and stop sending.
    let (stdin, held) = match stdin {
        Some(stream) => (Some(Box::pin(stream.reader) as super::BoxRead), Some(stream.writer)),
        None => (None, None),
    };
    let control = ControlStreams { version: protocol.version, error, _stdin: held };
    Task::request("stream", watch(session, control, finish, done_sender, gone.clone())).spawn();
    Ok(RemoteStreams {
        stdin,
        stdout: stdout.map(|stream| Box::pin(stream.writer) as super::BoxWrite),
        stderr: stderr.map(|stream| Box::pin(stream.writer) as super::BoxWrite),
        resize,
        gone,
        outcome: Outcome { version: protocol.version, sink, done },
    })
}

pub(super) fn expected_streams(options: RemoteOptions, protocol: Protocol) -> Vec<&'static str> {
    let all = [
        ("error", true),
        ("stdin", options.stdin),
        ("stdout", options.stdout),
        ("stderr", options.stderr && !options.tty),
        ("resize", options.tty && protocol.version != Version::V1),
    ];
    all.into_iter().filter(|(_, expected)| *expected).map(|(name, _)| name).collect()
}

/// Accepts as many streams as are expected, even if they are of other types: client-go takes the types from options
/// that need not agree with the URL. Source: `waitForStreams` of `k8s.io/cri-streaming`.
async fn open(session: &mut Session, expected: &[&str], streams: &mut BTreeMap<String, Stream>) -> Result<()> {
    while streams.len() < expected.len() || !streams.contains_key("error") {
        let stream = session.accept().await.ok_or_else(|| Error::protocol("the client disconnected"))?;
        let name = stream.headers.get("streamtype");
        // Input must be in the URL, where admission sees it.
        if expected.contains(&name) || matches!(name, "stdout" | "stderr" | "resize") {
            streams.insert(name.to_owned(), stream);
        }
    }
    Ok(())
}

/// Reads terminal sizes, sent as consecutive JSON objects.
async fn read_sizes(reader: StreamReader, sizes: mpsc::Sender<(u16, u16)>) {
    let mut reader = BufReader::new(reader);
    loop {
        let mut text = Vec::new();
        match (&mut reader).take(SIZE_BYTES_MAX).read_until(b'}', &mut text).await {
            Ok(count) if count > 0 => {}
            _ => return,
        }
        if let Some(size) = parse_size(text.trim_ascii()) {
            let _ = sizes.try_send(size);
        }
    }
}

/// Streams kept open while the command runs.
struct ControlStreams {
    version: Version,
    error: Stream,
    _stdin: Option<StreamWriter>,
}

/// Keeps the connection open until the result is sent or the client disconnects.
async fn watch(
    mut session: Session,
    mut held: ControlStreams,
    mut finish: mpsc::Receiver<Finish>,
    done: oneshot::Sender<()>,
    gone: CancellationToken,
) {
    let _guard = gone.drop_guard();
    let status = tokio::select! {
        status = finish.recv() => status.or_else(|| Some(Finish::abandoned(held.version))),
        () = async { while session.accept().await.is_some() {} } => None,
    };
    if let Some(Finish(status)) = status {
        let _ = held.error.writer.write_all(&status).await;
        let _ = held.error.writer.shutdown().await;
    }
    drop(held);
    let _ = done.send(());
    // Wait, with a timeout, for the client to read everything and close the connection.
    let rest = async { while session.accept().await.is_some() {} };
    let _ = tokio::time::timeout(STREAMS_WAIT_MAX, rest).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spdy::Headers;

    /// Requests a terminal, opens the named streams, and returns the status of a server that drops its streams.
    async fn status_after_opening(names: &[&str]) -> String {
        let (client, server) = tokio::io::duplex(4096);
        let session = Session::start(client, Role::Client).expect("a session");
        let mut streams = Vec::new();
        for name in names {
            streams.push(session.open(Headers::of(&[("streamtype", name)])).await.expect("a stream"));
        }

        let options = RemoteOptions { stdin: false, stdout: true, stderr: true, tty: true };
        drop(serve(server, Protocol::of("v4.channel.k8s.io"), options).await);
        let mut status = String::new();
        streams[0].reader.read_to_string(&mut status).await.expect("read");
        status
    }

    #[tokio::test(start_paused = true)]
    async fn counts_streams_and_gives_each_early_end_a_status() {
        for (last, expected) in [
            ("resize", "ended before the command"),
            ("stderr", "ended before the command"),
            ("stdin", "timed out waiting"),
            ("unknown", "timed out waiting"),
        ] {
            let status = status_after_opening(&["error", "stdout", last]).await;
            assert!(status.contains("Failure") && status.contains(expected), "{last}: {status}");
        }
    }

    #[test]
    fn resize_stream_requires_v3() {
        let options = RemoteOptions { stdin: true, stdout: true, stderr: true, tty: true };
        let expected = |name| expected_streams(options, Protocol::of(name));
        assert_eq!(expected("v2.channel.k8s.io"), ["error", "stdin", "stdout"]);
        assert_eq!(expected("v3.channel.k8s.io"), ["error", "stdin", "stdout", "resize"]);
    }
}
