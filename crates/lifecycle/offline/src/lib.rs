//! `join --start-offline`: keeps what a worker has read from the API, so that it can start its pods without it.
//!
//! [`Cache`] sits below the clients of the node's components, which know nothing of it. It copies their lists, watch
//! events and tokens to a file. If a start finds no API server, it responds from that file until one is ready, and
//! holds the watches back. They then resume from the saved resource versions, as after any outage.

mod addresses;
mod request;
mod saved;
mod transport;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_client::Client;
use coracle_files::{Durability, Replace};
use coracle_tasks::{blocking, locked, warn_limited};
use tokio_util::sync::CancellationToken;

use self::saved::Saved;

const INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIME_MAX: Duration = Duration::from_secs(10);
/// Spares flash memory: a large file is written less often.
const WRITTEN_BYTES_PER_SECOND_MAX: u64 = 128 << 10;

/// The saved state of one worker.
pub struct Cache {
    path: PathBuf,
    node_name: String,
    api: Client,
    saved: Arc<Mutex<Saved>>,
    /// Cancelled once requests go to the API server, which they then do for good.
    online: CancellationToken,
}

impl Cache {
    /// Opens the file. It is used only if `is_online` is false, and one more request finds no ready API server.
    pub async fn open(path: &Path, node_name: &str, api: &Client, is_online: bool) -> Arc<Self> {
        let saved = blocking(|| load(path)).unwrap_or_else(|error| {
            tracing::warn!("ignoring {}: {error:#}", path.display());
            None
        });

        let online = CancellationToken::new();
        match is_online || saved.is_none() || responds(api).await {
            true => online.cancel(),
            false => tracing::warn!("running the saved pods, Services and DNS until the API server is reachable"),
        }
        let saved = Arc::new(Mutex::new(saved.unwrap_or_else(Saved::new)));
        Arc::new(Self { path: path.to_owned(), node_name: node_name.to_owned(), api: api.clone(), saved, online })
    }

    /// Deletes the file with its Secrets.
    pub fn remove(path: &Path) -> Result<()> {
        for path in [path, &path.with_added_extension("tmp")] {
            if let Err(error) = std::fs::remove_file(path) {
                ensure!(error.kind() == ErrorKind::NotFound, "remove {}: {error}", path.display());
            }
        }
        Ok(())
    }

    /// Returns the client for the node's components.
    #[must_use]
    pub fn client(self: &Arc<Self>) -> Client {
        Client::new(self.clone(), "coracle")
    }

    /// Waits for the API server, and then keeps the file current until `stop`, and its endpoints until `leaving`.
    pub async fn run(self: Arc<Self>, leaving: CancellationToken, stop: CancellationToken) -> Result<()> {
        let follow = async {
            while !self.online.is_cancelled() && !responds(&self.api).await {
                tokio::time::sleep(INTERVAL).await;
            }
            self.online.cancel();

            loop {
                let bytes = blocking(|| self.save());
                tokio::time::sleep(INTERVAL.max(Duration::from_secs(bytes / WRITTEN_BYTES_PER_SECOND_MAX))).await;
            }
        };
        let leave = async {
            leaving.cancelled().await;
            locked(&self.saved).is_leaving = true;
        };
        let _: Option<((), ())> = stop.run_until_cancelled(async { tokio::join!(follow, leave) }).await;
        blocking(|| self.save());
        Ok(())
    }

    /// Returns the size of the file, or 0 if none was written.
    fn save(&self) -> u64 {
        let write = || {
            let changed = locked(&self.saved).take_changed(&self.node_name)?;
            let Some(saved) = changed else { return Ok(0) };
            let bytes = coracle_json::to_vec(&saved)?;
            Replace::new(&self.path, Durability::Synced).mode(0o600).write(&bytes)?;
            anyhow::Ok(bytes.len() as u64)
        };
        write().unwrap_or_else(|error| {
            // An outdated file would start pods that are long gone, and end the newer ones.
            let error = Self::remove(&self.path).err().unwrap_or(error);
            warn_limited!("this node cannot start offline: write {}: {error:#}", self.path.display());
            locked(&self.saved).is_changed = true;
            0
        })
    }
}

fn load(path: &Path) -> Result<Option<Saved>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Saved::parse(&read?).map(Some).context("it is damaged, or of a newer release"),
    }
}

/// A server that rejects the node has responded too.
async fn responds(api: &Client) -> bool {
    let Ok(request) = http::Request::get("/readyz").body(Default::default()) else { return false };
    let response = tokio::time::timeout(PROBE_TIME_MAX, api.transport().send(request)).await;
    matches!(response, Ok(Ok(response)) if !response.status().is_server_error())
}
