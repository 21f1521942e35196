//! Serves gRPC methods on a Unix socket.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_grpc::Status;
use coracle_grpc::server::{self, Answer, Call, Handler, Limits};
use coracle_tasks::{Task, warn_limited};
use futures::{FutureExt, Stream};
use prost::Message;
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use crate::authority;

/// Further clients wait in the listen queue.
const CONNECTIONS_MAX: usize = 256;
const PIPE_BYTES: usize = 32 << 10;
/// The pause after a failed `accept`, which usually means that descriptors ran out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// A set of gRPC methods by path. Other paths are answered with `Unimplemented`.
#[derive(Clone, Default)]
pub struct Service {
    methods: HashMap<&'static str, Arc<Handler>>,
}

impl Service {
    /// Adds a unary method. `path` is `/package.Service/Method`.
    #[must_use]
    pub fn unary<Q, R, F>(mut self, path: &'static str, handler: impl Fn(Q) -> F + Send + Sync + 'static) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<R, Status>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let method = move |call: Call| -> Answer {
            let handler = handler.clone();
            Box::pin(async move {
                let response = handler(call.message().await?).await?;
                Ok(server::responses(futures::stream::iter([Ok(response)])))
            })
        };
        self.methods.insert(path, Arc::new(method));
        self
    }

    /// Adds a method that streams its responses.
    #[must_use]
    pub fn stream<Q, R, S>(mut self, path: &'static str, handler: impl Fn(Q) -> S + Send + Sync + 'static) -> Self
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        let method = move |call: Call| -> Answer {
            let handler = handler.clone();
            Box::pin(async move { Ok(server::responses(handler(call.message().await?))) })
        };
        self.methods.insert(path, Arc::new(method));
        self
    }

    /// Serves clients until the future is dropped, which closes their connections.
    pub async fn serve(self, listener: UnixListener) {
        let service = Arc::new(self);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(Task::request("plugin connection", service.clone().serve_connection(stream)).spawn_in(&mut connections)),
                    Err(error) => {
                        warn_limited!(%error, "failed to accept a gRPC connection");
                        tokio::time::sleep(ACCEPT_RETRY).await;
                    }
                },
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: UnixStream) {
        let (from_client, to_client) = stream.into_split();
        let (reader, writer) = tokio::io::simplex(PIPE_BYTES);
        let route = move |call: Call| match self.methods.get(call.path.as_str()) {
            Some(method) => method(call),
            None => futures::future::err(Status::unimplemented(format!("unknown method {}", call.path))).boxed(),
        };
        let io = Box::new(tokio::io::join(reader, to_client));
        tokio::select! {
            _ = authority::copy(BufReader::new(from_client), writer) => {}
            _ = server::serve(io, Limits::default(), Arc::new(route)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Code, call, call_stream, connect, listen};

    #[tokio::test]
    async fn serves_unary_and_streaming_methods_at_a_long_path() {
        let dir = tempfile::tempdir().expect("create a directory");
        let socket = dir.path().join("d".repeat(120)).join("a.sock");
        let service = Service::default()
            .unary("/t.T/Echo", |text: String| async { Ok(text) })
            .unary("/t.T/Hang", |(): ()| std::future::pending::<Result<(), Status>>())
            .stream("/t.T/Count", |count: u32| futures::stream::iter((0..count).map(Ok)));
        let server = tokio::spawn(service.serve(listen(&socket).expect("listen")));
        let wait = Duration::from_secs(60);
        let text = "a".repeat(100_000);
        assert_eq!(call::<_, String>(&socket, "/t.T/Echo", text.clone(), wait).await.expect("call"), text);
        let code = |result: Result<(), Status>| result.expect_err("an error").code();
        assert_eq!(code(call(&socket, "/t.T/Other", (), wait).await), Code::Unimplemented);
        assert_eq!(code(call(&socket, "/t.T/Hang", (), Duration::from_millis(20)).await), Code::DeadlineExceeded);
        let connection = connect(&socket).await.expect("connect");
        let mut stream = call_stream::<u32, u32>(&connection, "/t.T/Count", 2).await.expect("call");
        for expected in [Some(0), Some(1), None] {
            assert_eq!(stream.message().await.expect("read"), expected);
        }
        server.abort();
        let _ = server.await;
        assert_eq!(code(call(&socket, "/t.T/Other", (), wait).await), Code::Unavailable);
    }
}
