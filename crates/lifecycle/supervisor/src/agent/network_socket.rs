//! The root-only socket over which `coracle kubelet` or our CNI plugin calls the pod network of `coracle network`.
//!
//! Each connection carries one request and one response, as lines of JSON. The network stores no allocations, so after
//! each of its starts it refuses to work until the kubelet has sent the list of sandboxes.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use async_trait::async_trait;
use coracle_cri::{Error, NotReady, PodNetwork, PodNetworkRequest, PodNetworkStatus, Result};
use coracle_instance::HostNames;
use coracle_tasks::{Task, warn_limited};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::RwLock;

const MESSAGE_BYTES_MAX: u64 = 16 << 20;
const CALL_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Serialize, Deserialize)]
enum Request {
    Ready,
    Setup(PodNetworkRequest),
    Teardown(PodNetworkRequest),
    Reconcile(Vec<PodNetworkRequest>),
    /// Gets no response. The connection ends with either process.
    Wait,
}

#[derive(Serialize, Deserialize)]
enum Response {
    Done(PodNetworkStatus),
    NeedsReconcile,
    Failed(String),
}

pub(crate) fn path(names: &HostNames) -> PathBuf {
    names.run_dir.join("network.sock")
}

pub(crate) fn is_served(path: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(path).is_ok()
}

/// Binds the socket. Fails if another process serves it.
pub(crate) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    ensure!(!is_served(path), "another `coracle network` is running on {}: stop it first", path.display());
    coracle_host::fs::remove_all(path)?;
    let listener = UnixListener::bind(path).with_context(|| format!("listen on {}", path.display()))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves `network` to root.
pub(crate) async fn serve(listener: UnixListener, network: Arc<dyn PodNetwork>) {
    let reconciled = Arc::new(AtomicBool::new(false));
    // Aborted with this task. Their number is bounded by the kubelet's pod workers.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        if !stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw()) {
            continue;
        }
        let network = network.clone();
        let reconciled = reconciled.clone();
        Task::request("pod network request", async move {
            if let Err(error) = handle(stream, &*network, &reconciled).await {
                tracing::debug!(%error, "failed to serve the kubelet");
            }
        })
        .spawn_in(&mut connections);
    }
}

async fn handle(mut stream: UnixStream, network: &dyn PodNetwork, reconciled: &AtomicBool) -> std::io::Result<()> {
    let done = |()| PodNetworkStatus::default();
    let result = match receive(&mut stream).await? {
        Request::Reconcile(live) => {
            network.reconcile(&live).await.inspect(|()| reconciled.store(true, Ordering::Release)).map(done)
        }
        _ if !reconciled.load(Ordering::Acquire) => return send(&mut stream, &Response::NeedsReconcile).await,
        Request::Wait => return stream.read_u8().await.map(drop),
        Request::Ready => network.ready().await.map(done).map_err(|reason| Error::Unavailable(reason.0)),
        Request::Setup(request) => network.setup(&request).await,
        Request::Teardown(request) => network.teardown(&request).await.map(done),
    };
    send(&mut stream, &result.map_or_else(|error| Response::Failed(error.to_string()), Response::Done)).await
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> std::io::Result<()> {
    let mut line = coracle_json::to_vec(message).map_err(std::io::Error::other)?;
    line.push(b'\n');
    stream.write_all(&line).await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> std::io::Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(MESSAGE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    if !line.ends_with(b"\n") {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    coracle_json::from_slice(&line).map_err(std::io::Error::other)
}

/// The kubelet's end of the socket.
pub(crate) struct RemoteNetwork {
    path: PathBuf,
    /// The sandboxes that have a network, by ID.
    live: Mutex<BTreeMap<String, PodNetworkRequest>>,
    /// Held exclusively while the list is sent, so that it misses no sandbox that is being set up.
    calls: RwLock<()>,
}

impl RemoteNetwork {
    pub fn new(path: PathBuf) -> Self {
        Self { path, live: Mutex::default(), calls: RwLock::default() }
    }

    /// Sets the list of sandboxes without sending it.
    pub fn with_sandboxes(self, live: &[PodNetworkRequest]) -> Self {
        self.live().extend(live.iter().map(|sandbox| (sandbox.sandbox_id.clone(), sandbox.clone())));
        self
    }

    /// Sends the list to each new network process at once, because host ports depend on it.
    pub async fn follow_restarts(self: Arc<Self>) {
        loop {
            if let Ok(Response::NeedsReconcile) = self.exchange(&Request::Wait).await
                && let Err(error) = self.send_sandboxes().await
            {
                warn_limited!(%error, "failed to reconcile the pod network");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn live(&self) -> MutexGuard<'_, BTreeMap<String, PodNetworkRequest>> {
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn exchange(&self, request: &Request) -> Result<Response> {
        let mut stream = UnixStream::connect(&self.path).await.map_err(|_| {
            Error::Unavailable(format!("`coracle network` is not running: nothing serves {}", self.path.display()))
        })?;
        let failed = |error| Error::Internal(format!("call `coracle network`: {error}"));
        send(&mut stream, request).await.map_err(failed)?;
        receive(&mut stream).await.map_err(failed)
    }

    /// Returns `None` if the network needs the list of sandboxes first.
    async fn try_call(&self, request: &Request) -> Result<Option<PodNetworkStatus>> {
        let response = tokio::time::timeout(CALL_TIME_MAX, self.exchange(request)).await;
        match response.map_err(|_| Error::DeadlineExceeded("`coracle network` does not respond".to_owned()))?? {
            Response::Done(status) => Ok(Some(status)),
            Response::NeedsReconcile => Ok(None),
            Response::Failed(message) => Err(Error::Internal(message)),
        }
    }

    async fn send_sandboxes(&self) -> Result<()> {
        let _exclusive = self.calls.write().await;
        let live = self.live().values().cloned().collect();
        self.try_call(&Request::Reconcile(live)).await.map(drop)
    }

    async fn call(&self, request: Request) -> Result<PodNetworkStatus> {
        for _ in 0..2 {
            let shared = self.calls.read().await;
            let Some(status) = self.try_call(&request).await? else {
                drop(shared);
                self.send_sandboxes().await?;
                continue;
            };
            match request {
                Request::Setup(sandbox) => {
                    let sandbox = PodNetworkRequest { ips: status.ips.clone(), ..sandbox };
                    self.live().insert(sandbox.sandbox_id.clone(), sandbox);
                }
                Request::Teardown(sandbox) => drop(self.live().remove(&sandbox.sandbox_id)),
                Request::Ready | Request::Reconcile(_) | Request::Wait => {}
            }
            return Ok(status);
        }
        Err(Error::Unavailable("`coracle network` keeps restarting".to_owned()))
    }
}

#[async_trait]
impl PodNetwork for RemoteNetwork {
    async fn ready(&self) -> std::result::Result<(), NotReady> {
        self.call(Request::Ready).await.map(drop).map_err(|error| NotReady(error.to_string()))
    }

    async fn setup(&self, request: &PodNetworkRequest) -> Result<PodNetworkStatus> {
        self.call(Request::Setup(request.clone())).await
    }

    async fn teardown(&self, request: &PodNetworkRequest) -> Result<()> {
        match self.call(Request::Teardown(request.clone())).await {
            // The next network process removes what is not in the list.
            Err(Error::Unavailable(_)) => drop(self.live().remove(&request.sandbox_id)),
            result => drop(result?),
        }
        Ok(())
    }

    async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
        *self.live() = live.iter().map(|sandbox| (sandbox.sandbox_id.clone(), sandbox.clone())).collect();
        match self.send_sandboxes().await {
            Err(Error::Unavailable(_)) => Ok(()),
            result => result,
        }
    }

    async fn set_pod_cidr(&self, _: &str) -> Result<()> {
        Err(Error::Unimplemented("`coracle network` takes the pod CIDR from the Node".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the list that it was reconciled with.
    #[derive(Default)]
    struct Recorder(Mutex<Vec<PodNetworkRequest>>);

    #[async_trait]
    impl PodNetwork for Recorder {
        async fn ready(&self) -> std::result::Result<(), NotReady> {
            Ok(())
        }

        async fn setup(&self, _: &PodNetworkRequest) -> Result<PodNetworkStatus> {
            Ok(PodNetworkStatus { ips: vec!["10.0.0.2".to_owned()] })
        }

        async fn teardown(&self, _: &PodNetworkRequest) -> Result<()> {
            Ok(())
        }

        async fn reconcile(&self, live: &[PodNetworkRequest]) -> Result<()> {
            *self.0.lock().expect("lock") = live.to_vec();
            Ok(())
        }

        async fn set_pod_cidr(&self, _: &str) -> Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_restarted_network_learns_the_sandboxes() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("socket");
        let sandbox = |id: &str| PodNetworkRequest { sandbox_id: id.to_owned(), ..PodNetworkRequest::default() };
        let remote = RemoteNetwork::new(path.clone());
        remote.reconcile(&[sandbox("adopted"), sandbox("deleted")]).await?;
        assert!(remote.ready().await.is_err_and(|reason| reason.0.contains("is not running")));
        remote.teardown(&sandbox("deleted")).await?;

        let first = tokio::spawn(serve(listen(&path)?, Arc::new(Recorder::default())));
        assert!(listen(&path).is_err(), "the socket is in use");
        let ips = remote.setup(&sandbox("new")).await?.ips;
        first.abort();
        assert!(first.await.is_err());

        let second = Arc::new(Recorder::default());
        tokio::spawn(serve(listen(&path)?, second.clone()));
        assert_eq!(remote.ready().await, Ok(()));
        assert_eq!(*second.0.lock().expect("lock"), [sandbox("adopted"), PodNetworkRequest { ips, ..sandbox("new") }]);
        Ok(())
    }
}
