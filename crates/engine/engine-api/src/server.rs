//! Accepts connections until the service is told to stop or has been idle for long enough.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_engine::Engine;
use coracle_host::Context as _;
use coracle_tasks::{Task, warn_limited};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use crate::{ServeError, Service, Socket, http};

/// How long a service that is started on demand stays after its last connection.
pub const IDLE_TIME_DEFAULT: Duration = Duration::from_secs(30);
/// Further clients wait in the socket's queue.
const CONNECTIONS_MAX: usize = 1024;
/// How long requests that are changing something get to finish when the service stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves the engine of `data_dir` until SIGINT, SIGTERM or SIGHUP, or until there has been no connection for `idle_time`.
pub fn serve(socket: Socket, data_dir: &Path, idle_time: Option<Duration>) -> Result<(), ServeError> {
    serve_until(socket, data_dir, idle_time, None)
}

/// Like [`serve`], and also stops when `stop` becomes readable.
pub(crate) fn serve_until(
    socket: Socket,
    data_dir: &Path,
    idle_time: Option<Duration>,
    stop: Option<OwnedFd>,
) -> Result<(), ServeError> {
    let engine = set_up(data_dir)?;
    engine.announce_api_socket(&socket.path)?;
    for (container, error) in
        engine.restore()?.into_iter().filter_map(|(container, result)| Some((container, result.err()?)))
    {
        tracing::warn!(%error, container = container.config().name, "failed to start a container by its restart policy");
    }
    serve_engine(socket, engine, data_dir, idle_time, stop)
}

/// Prepares this process for serving.
pub(crate) fn set_up(data_dir: &Path) -> Result<Engine, ServeError> {
    coracle_host::process::raise_open_files();
    coracle_host::process::set_umask(0o022);
    // This fails only if the caller has set up logging.
    let log = tracing_subscriber::fmt().with_env_filter("warn").with_writer(std::io::stderr);
    log.with_ansi(false).log_internal_errors(false).try_init().ok();
    Ok(Engine::open(data_dir)?)
}

/// Like [`serve_until`], without applying restart policies.
pub(crate) fn serve_engine(
    socket: Socket,
    engine: Engine,
    data_dir: &Path,
    idle_time: Option<Duration>,
    stop: Option<OwnedFd>,
) -> Result<(), ServeError> {
    engine.describe_layers();
    let (execs, sessions, watches) = Default::default();
    let service = Arc::new(Service { engine, data_dir: data_dir.to_owned(), execs, sessions, watches });
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // Each connection may occupy a thread, and pulls need some more.
    builder.worker_threads(1).enable_all().max_blocking_threads(2 * CONNECTIONS_MAX);
    let runtime = coracle_tasks::start_runtime(&mut builder).context(|| "start the runtime".to_owned())?;
    let result = runtime.block_on(accept(&socket, &service, idle_time, stop));
    drop(socket);
    coracle_tasks::stop_supervising();
    runtime.shutdown_timeout(STOP_TIME_MAX);
    Ok(result.context(|| "accept connections".to_owned())?)
}

async fn accept(
    socket: &Socket,
    service: &Arc<Service>,
    idle_time: Option<Duration>,
    stop: Option<OwnedFd>,
) -> std::io::Result<()> {
    socket.listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(socket.listener.try_clone()?)?;
    let mut stopped = std::pin::pin!(stopped(stop));
    let mut connections = JoinSet::new();
    loop {
        let idle_time = idle_time.filter(|_| connections.is_empty());
        tokio::select! {
            biased;
            result = &mut stopped => return result,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    Task::request("docker-api", http::serve_connection(stream, service.clone())).spawn_in(&mut connections);
                }
                Err(error) => {
                    warn_limited!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            () = tokio::time::sleep(idle_time.unwrap_or_default()), if idle_time.is_some() => {
                // Only this process can tell the exit code of an exec.
                if !service.execs.is_any_running() {
                    return Ok(());
                }
            }
        }
    }
}

async fn stopped(stop: Option<OwnedFd>) -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
        Some(result) = async { Some(readable(stop?).await) } => result?,
    }
    Ok(())
}

/// Waits until a descriptor is readable.
pub(crate) async fn readable(source: OwnedFd) -> std::io::Result<()> {
    #[expect(deprecated, reason = "sound with an OwnedFd, which has no other owner")]
    let source = AsyncFd::with_interest(source, Interest::READABLE)?;
    source.readable().await.map(drop)
}
