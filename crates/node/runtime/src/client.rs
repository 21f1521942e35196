//! The runtime's connection to one shim.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_cri::{Error, Result};
use coracle_host::unix;
use coracle_tasks::locked;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};

use crate::spec::{Call, Request, Response, RunState, ShimMessage};

/// Timeout of a request. Starting a container can block on slow storage.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(120);

/// An unsolicited notification from a shim.
#[derive(Debug)]
pub(crate) enum ShimEvent {
    Exited {
        container: String,
        state: RunState,
    },
    /// The connection was closed, usually because the shim exited.
    Lost,
}

type Reply = (Response, Vec<OwnedFd>);

/// A connection to a shim. Dropping it leaves the shim running.
pub(crate) struct ShimClient {
    socket: Arc<AsyncFd<OwnedFd>>,
    shared: Arc<Shared>,
    next: AtomicU64,
    reader: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Shared {
    waiting: Mutex<Option<HashMap<u64, oneshot::Sender<Reply>>>>,
    execs: Mutex<HashMap<u64, oneshot::Sender<i32>>>,
}

impl ShimClient {
    /// Connects to a shim and forwards its notifications to `events`.
    pub fn connect(socket: &Path, events: mpsc::UnboundedSender<ShimEvent>) -> Result<Self> {
        let internal = |error: &dyn std::fmt::Display| Error::Internal(error.to_string());
        let socket = unix::connect(socket).map_err(|error| internal(&error))?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        #[expect(deprecated, reason = "sound with an OwnedFd, which has no other owner")]
        let socket = AsyncFd::with_interest(socket, interest).map_err(|error| internal(&error))?;
        let socket = Arc::new(socket);
        let shared = Arc::new(Shared::default());
        *locked(&shared.waiting) = Some(HashMap::new());
        let reader = coracle_tasks::Task::finite("shim reader", read(socket.clone(), shared.clone(), events)).spawn();
        Ok(Self { socket, shared, next: AtomicU64::new(1), reader })
    }

    /// Sends a request and waits for the response.
    pub async fn call(&self, call: Call) -> Result<Response> {
        Ok(self.call_with(call, &[]).await?.0)
    }

    /// Sends a request whose response is only success or failure.
    pub async fn call_unit(&self, call: Call) -> Result<()> {
        into_result(self.call(call).await?)
    }

    /// Sends a request with descriptors. The response may carry descriptors too.
    pub async fn call_with(&self, call: Call, files: &[OwnedFd]) -> Result<Reply> {
        let id = self.next_number();
        let lost = || Error::Unavailable("the sandbox shim has exited".into());
        let (sender, receiver) = oneshot::channel();
        locked(&self.shared.waiting).as_mut().ok_or_else(lost)?.insert(id, sender);
        let bytes = coracle_json::to_vec(&Request { id, call }).map_err(|error| Error::Internal(error.to_string()))?;
        if bytes.len() > unix::MESSAGE_BYTES_MAX {
            return Err(Error::InvalidArgument("argument list too long".into()));
        }
        if let Err(error) = self.send(&bytes, files).await {
            if let Some(waiting) = locked(&self.shared.waiting).as_mut() {
                waiting.remove(&id);
            }
            return Err(error);
        }
        match tokio::time::timeout(RESPONSE_WAIT_MAX, receiver).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(lost()),
            Err(_) => Err(Error::DeadlineExceeded("timed out waiting for the sandbox shim".into())),
        }
    }

    async fn send(&self, bytes: &[u8], files: &[OwnedFd]) -> Result<()> {
        let sent = self.socket.async_io(Interest::WRITABLE, |socket| {
            let files = files.iter().map(AsFd::as_fd).collect::<Vec<_>>();
            unix::send(socket, bytes, &files).map_err(|error| std::io::Error::from_raw_os_error(error.errno()))
        });
        sent.await.map_err(|error| Error::Unavailable(format!("failed to send request to the sandbox shim: {error}")))
    }

    /// Allocates an exec ID and a receiver for its exit code. Call this before starting the command.
    pub fn expect_exec(&self) -> (u64, oneshot::Receiver<i32>) {
        let id = self.next_number();
        let (sender, receiver) = oneshot::channel();
        locked(&self.shared.execs).insert(id, sender);
        (id, receiver)
    }

    pub fn forget_exec(&self, id: u64) {
        locked(&self.shared.execs).remove(&id);
    }

    /// Includes the PID, so that IDs differ from those an earlier runtime process used with the same shim.
    fn next_number(&self) -> u64 {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        (u64::from(std::process::id()) << 32) | (number & 0xffff_ffff)
    }
}

impl Drop for ShimClient {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Converts a response without payload to a result.
pub(crate) fn into_result(response: Response) -> Result<()> {
    match response {
        Response::Failed(reason) => Err(Error::Internal(reason)),
        Response::NotRunning(id) => Err(Error::FailedPrecondition(format!("container {id:?} is not running"))),
        _ => Ok(()),
    }
}

async fn read(socket: Arc<AsyncFd<OwnedFd>>, shared: Arc<Shared>, events: mpsc::UnboundedSender<ShimEvent>) {
    loop {
        let received = socket.async_io(Interest::READABLE, |socket| {
            unix::receive(socket).map_err(|error| std::io::Error::from_raw_os_error(error.errno()))
        });
        let Ok(Some(message)) = received.await else { break };
        match coracle_json::from_slice(&message.bytes) {
            Ok(ShimMessage::Response { id, response, .. }) => {
                let waiting = locked(&shared.waiting).as_mut().and_then(|waiting| waiting.remove(&id));
                if let Some(sender) = waiting {
                    sender.send((response, message.descriptors)).ok();
                }
            }
            Ok(ShimMessage::Exited { container, state }) => {
                events.send(ShimEvent::Exited { container, state }).ok();
            }
            Ok(ShimMessage::ExecExited { exec, code }) => {
                if let Some(sender) = locked(&shared.execs).remove(&exec) {
                    sender.send(code).ok();
                }
            }
            Err(error) => tracing::warn!(%error, "failed to decode message from shim"),
        }
    }
    // Dropping the senders fails all pending requests.
    locked(&shared.waiting).take();
    locked(&shared.execs).clear();
    events.send(ShimEvent::Lost).ok();
}
