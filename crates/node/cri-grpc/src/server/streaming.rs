//! The HTTP server behind the URLs of exec, attach and port-forward.
//!
//! It listens on the loopback interface from the first request on. Any local process can connect, so a URL holds a random
//! token that works once.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coracle_cri::{
    AttachRequest, BoxRead, BoxWrite, Error, ExecRequest, ExecStreams, Result, RuntimeService, TerminalSize,
};
use coracle_streams::port_forward;
use coracle_streams::remote::{self, RemoteOptions, RemoteStreams, RemoteUpgrade, copy_output};
use coracle_tasks::{Task, locked};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::ACCEPT_RETRY_DELAY;
use crate::messages::Text;

/// How long a URL stays valid.
const URL_AGE_MAX: Duration = Duration::from_secs(60);
const URLS_MAX: usize = 1000;
/// Maximum number of connections that are not upgraded yet.
const CONNECTIONS_MAX: usize = 1000;
const HEADER_WAIT_MAX: Duration = Duration::from_secs(10);

/// What a URL stands for.
pub(super) enum Session {
    Exec(ExecRequest),
    Attach(AttachRequest),
    PortForward(Vec<u16>),
}

pub(super) struct Streams {
    shared: Arc<Shared>,
    listener: OnceCell<(SocketAddr, AbortOnDropHandle<()>)>,
}

struct Shared {
    runtime: Arc<dyn RuntimeService>,
    /// By URL path: when it was issued, and for which container or sandbox.
    pending: Mutex<HashMap<String, (Instant, String, Session)>>,
}

impl Streams {
    pub fn new(runtime: Arc<dyn RuntimeService>) -> Self {
        Self { shared: Arc::new(Shared { runtime, pending: Mutex::default() }), listener: OnceCell::new() }
    }

    pub async fn url_for(&self, id: String, session: Session) -> Result<Text> {
        if let Some(RemoteOptions { stdin, stdout, stderr, tty }) = session.options() {
            if !(stdin || stdout || stderr) {
                return Err(Error::InvalidArgument("one of stdin, stdout, or stderr must be set".to_owned()));
            }
            if tty && stderr {
                return Err(Error::InvalidArgument("tty and stderr cannot both be true".to_owned()));
            }
        }
        let listening = self.listener.get_or_try_init(|| async {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let address = listener.local_addr()?;
            Ok::<_, std::io::Error>((
                address,
                AbortOnDropHandle::new(
                    Task::endless("CRI streaming server", accept(listener, self.shared.clone())).spawn(),
                ),
            ))
        });
        let (address, _) = listening.await.map_err(|error| Error::Internal(format!("listen for streams: {error}")))?;
        let path = format!("/{}/{}", session.verb(), uuid::Uuid::new_v4().simple());
        let mut pending = locked(&self.shared.pending);
        pending.retain(|_, (issued, ..)| issued.elapsed() < URL_AGE_MAX);
        if pending.len() >= URLS_MAX {
            return Err(Error::ResourceExhausted("maximum number of in-flight requests exceeded".to_owned()));
        }
        pending.insert(path.clone(), (Instant::now(), id, session));
        Ok(Text { value: format!("http://{address}{path}") })
    }
}

impl Session {
    fn verb(&self) -> &'static str {
        match self {
            Self::Exec(_) => "exec",
            Self::Attach(_) => "attach",
            Self::PortForward(_) => "portforward",
        }
    }

    fn options(&self) -> Option<RemoteOptions> {
        match *self {
            Self::Exec(ExecRequest { stdin, stdout, stderr, tty, .. })
            | Self::Attach(AttachRequest { stdin, stdout, stderr, tty }) => {
                Some(RemoteOptions { stdin, stdout, stderr, tty })
            }
            Self::PortForward(_) => None,
        }
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX || stream.set_nodelay(true).is_err() {
            continue;
        }
        let shared = shared.clone();
        let respond = move |request| std::future::ready(shared.respond(request));
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEADER_WAIT_MAX);
        Task::request("CRI stream", coracle_http::serve(&builder, stream, respond)).spawn_in(&mut connections);
    }
}

impl Shared {
    fn respond(&self, mut request: Request<Incoming>) -> Response<String> {
        let found = locked(&self.pending).remove(request.uri().path());
        let Some((_, id, session)) = found.filter(|(issued, ..)| issued.elapsed() < URL_AGE_MAX) else {
            return text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned());
        };
        let runtime = self.runtime.clone();
        let accepted = match &session {
            Session::PortForward(ports) => port_forward::accept(&mut request, ports).map(|(response, upgrade)| {
                Task::request("CRI stream", upgrade.serve(dial(runtime, id))).spawn();
                response
            }),
            _ => remote::accept(&mut request, session.options().unwrap_or_default()).map(|(response, upgrade)| {
                Task::request("CRI stream", run(runtime, id, session, upgrade)).spawn();
                response
            }),
        };
        accepted.unwrap_or_else(|error| text(StatusCode::BAD_REQUEST, error.to_string()))
    }
}

fn text(status: StatusCode, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

fn dial(runtime: Arc<dyn RuntimeService>, sandbox_id: String) -> port_forward::Dial {
    Arc::new(move |port| {
        let runtime = runtime.clone();
        let sandbox_id = sandbox_id.clone();
        Box::pin(async move {
            let stream = runtime.port_forward(&sandbox_id, port).await.map_err(std::io::Error::other)?;
            Ok(Box::pin(stream) as port_forward::Connection)
        })
    })
}

async fn run(runtime: Arc<dyn RuntimeService>, id: String, session: Session, upgrade: RemoteUpgrade) {
    let Ok(mut client) = upgrade.streams().await else { return };
    let gone = client.gone.clone();
    let result = match session {
        Session::Exec(request) => {
            let has_piped_stdin = request.stdin && !request.tty;
            let work = async { relay(&mut client, runtime.exec(&id, &request).await?, false).await };
            // Before protocol v5, clients close stdin by closing the connection, and the command must get to finish.
            let result = if has_piped_stdin { Some(work.await) } else { gone.run_until_cancelled(work).await };
            result.map(|result| result.map_err(|error| format!("error executing command in container: {error}")))
        }
        Session::Attach(request) => {
            let detaches = request.stdin && runtime.detaches_on_stdin_eof(&id);
            let work = async { relay(&mut client, runtime.attach(&id, &request).await?, detaches).await };
            // The exit code is in the container's status.
            let result = gone.run_until_cancelled(work).await.map(|result| result.map(|_| 0));
            result.map(|result| result.map_err(|error| format!("error attaching to container: {error}")))
        }
        Session::PortForward(_) => None,
    };
    drop((client.stdout, client.stderr));
    match result {
        Some(Ok(code)) => client.outcome.exited(code).await,
        Some(Err(message)) => client.outcome.failed(&message).await,
        None => {}
    }
}

/// Connects the streams until the command has exited and its output is delivered.
async fn relay(client: &mut RemoteStreams, command: ExecStreams, detach_on_stdin_eof: bool) -> Result<i32> {
    let ExecStreams { stdin, stdout, stderr, resize, exit } = command;
    let input = async {
        copy(client.stdin.take(), stdin).await;
        if !detach_on_stdin_eof {
            std::future::pending::<()>().await;
        }
    };
    let sizes = async {
        while let Some((width, height)) = client.resize.recv().await {
            resize.send(TerminalSize { width, height }).await.ok();
        }
        std::future::pending().await
    };
    let exited = CancellationToken::new();
    let stdout = copy_output(stdout, client.stdout.take(), exited.clone());
    let stderr = copy_output(stderr, client.stderr.take(), exited.clone());
    let output = AbortOnDropHandle::new(Task::request("CRI stream", futures::future::join(stdout, stderr)).spawn());
    let code = tokio::select! {
        code = exit => code.map_err(|_| Error::Unavailable("the runtime has stopped".to_owned()))??,
        () = input => return Ok(0),
        never = sizes => never,
    };
    exited.cancel();
    output.await.ok();
    Ok(code)
}

async fn copy(from: Option<BoxRead>, to: Option<BoxWrite>) {
    let (Some(mut from), Some(mut to)) = (from, to) else { return };
    // Either side may close its stream early, which the other then sees.
    tokio::io::copy(&mut from, &mut to).await.ok();
    to.shutdown().await.ok();
}
