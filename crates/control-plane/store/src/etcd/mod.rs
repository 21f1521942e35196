//! The storage engine on etcd, which several API servers share.
//!
//! A thread mirrors all keys into the memory index with one paged range and one watch ([`mirror`]), and reads and
//! watches are served from there. A consistent read first waits until the mirror has reached etcd's current revision,
//! and a commit until the mirror has the write. All calls go through one [`session::Session`], which is replaced when
//! its member fails.

mod commit;
mod endpoint;
mod handle;
mod import;
mod layout;
mod mirror;
mod session;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{oneshot, watch};

pub use self::endpoint::connect_to_member;
use self::handle::Handle;
use crate::{
    Encryptor, Entry, Export, Key, Limits, Outcome, Page, Range, Revision, Store, StoreError, Transaction, Watch,
};

/// Options for [`Etcd::open`].
#[derive(Clone)]
pub struct EtcdOptions {
    /// Client URLs of the members, such as `https://192.0.2.1:2379`.
    pub servers: Vec<String>,
    /// URLs of further members, which may change while the store is open. They are tried after `servers`.
    pub other_servers: watch::Receiver<Vec<String>>,
    /// CAs of the members' certificates. `None` selects the system's. The files are read for each connection.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and its key.
    pub identity_files: Option<(PathBuf, PathBuf)>,
    /// The start of all keys.
    pub prefix: String,
    /// Identifies the cluster, so that another one cannot use the same prefix by mistake. Empty matches any.
    pub cluster_id: String,
    /// The prefix is expected to contain data, so an empty one is an error and not a new store.
    pub must_exist: bool,
    /// Encrypts values in etcd. `None` stores them in plaintext.
    pub seal: Option<Arc<dyn Encryptor>>,
    pub limits: Limits,
    /// How long an operation waits for etcd. Once etcd has been unavailable this long, operations fail immediately.
    pub request_timeout: Duration,
    /// How long opening waits for a member to become available.
    pub open_timeout: Duration,
    /// How often etcd is compacted, up to its revision of one interval before. Zero disables compaction.
    pub compaction_interval: Duration,
}

impl EtcdOptions {
    pub const DEFAULT_PREFIX: &str = "/coracle";

    /// Returns the defaults for these members.
    #[must_use]
    pub fn new(servers: Vec<String>) -> Self {
        Self {
            servers,
            other_servers: watch::channel(Vec::new()).1,
            ca_file: None,
            identity_files: None,
            prefix: Self::DEFAULT_PREFIX.to_owned(),
            cluster_id: String::new(),
            must_exist: false,
            seal: None,
            limits: Limits::default(),
            request_timeout: Duration::from_secs(5),
            open_timeout: Duration::from_secs(20),
            compaction_interval: Duration::from_secs(300),
        }
    }
}

/// A store on an etcd cluster.
pub struct Etcd {
    handle: Arc<Handle>,
}

impl Etcd {
    /// Connects and loads all data, creating the store if the prefix is empty.
    pub async fn open(options: EtcdOptions) -> Result<Self, StoreError> {
        let failed = |error: std::io::Error| fatal(format!("failed to start the etcd client: {error}"));
        let (handle, reads) = Handle::new(options)?;
        let store = Self { handle: Arc::new(handle) };
        let (handle, (opened, outcome)) = (Arc::clone(&store.handle), oneshot::channel());
        // On a thread of its own, because decrypting may wait for a KMS plugin.
        let thread = std::thread::Builder::new().name("store-etcd".to_owned());
        let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(mirror::run(&handle, reads, opened)),
            Err(error) => drop(opened.send(Err(failed(error)))),
        };
        thread.spawn(run).map_err(failed)?;
        outcome.await.unwrap_or(Err(StoreError::Closed))?;
        Ok(store)
    }

    /// Returns every entry, including all writes acknowledged before the call.
    pub async fn export(&self) -> Result<Export, StoreError> {
        self.handle.sync().await?;
        Ok(Export::of(&self.handle.memory))
    }

    /// Writes `export` to the prefix, at revisions above those of its source. The prefix must be unused unless `replace`
    /// is set, which discards its data. An interrupted import leaves a prefix that cannot be opened, and can be repeated.
    pub async fn import(options: EtcdOptions, export: Export, replace: bool) -> Result<(), StoreError> {
        import::run(&options, &export, replace).await
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.handle.close();
    }
}

#[async_trait]
impl Store for Etcd {
    async fn commit(&self, transaction: Transaction) -> Result<Outcome, StoreError> {
        if transaction.guard.is_none() {
            return commit::run(&self.handle, &transaction).await;
        }
        // The guard must outlive a cancelled caller.
        let handle = Arc::clone(&self.handle);
        let task = tokio::spawn(async move { commit::run(&handle, &transaction).await });
        task.await.unwrap_or(Err(StoreError::Closed))
    }

    async fn get(&self, key: &Key) -> Result<Option<Arc<Entry>>, StoreError> {
        self.handle.sync().await?;
        Ok(self.local_get(key))
    }

    async fn range(&self, range: Range) -> Result<Page, StoreError> {
        if range.at.is_none_or(|at| at > self.local_revision()) {
            self.handle.sync().await?;
        }
        self.local_page(&range)
    }

    async fn revision(&self) -> Result<Revision, StoreError> {
        self.handle.sync().await?;
        Ok(self.local_revision())
    }

    fn watch(&self, collection: &str, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        Watch::start(Arc::clone(&self.handle.memory), collection, prefix, after)
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.handle.memory.compact(revision);
        self.handle.session(self.handle.deadline()?).await?.compact(revision.min(self.local_revision())).await
    }

    fn local_get(&self, key: &Key) -> Option<Arc<Entry>> {
        self.handle.memory.get(key)
    }

    fn local_range(&self, collection: &str, prefix: &str) -> Vec<Arc<Entry>> {
        self.handle.memory.local_range(collection, prefix)
    }

    fn local_page(&self, range: &Range) -> Result<Page, StoreError> {
        self.handle.memory.range(range)
    }

    fn local_size(&self, collection: &str) -> (usize, usize) {
        self.handle.memory.size(collection)
    }

    fn local_revision(&self) -> Revision {
        self.handle.memory.read().revision
    }

    /// A full etcd is not reported: it affects all servers alike, and they must stay reachable for deletions.
    fn write_error(&self) -> Option<StoreError> {
        self.handle.deadline().err()
    }

    fn local_collection_revision(&self, collection: &str) -> Revision {
        self.handle.memory.collection_revision(collection)
    }

    fn is_stale(&self, collection: &str, entry: &Entry) -> bool {
        self.handle.options.seal.as_ref().is_some_and(|seal| seal.current(collection) != entry.seal)
    }

    fn changes(&self, collection: &str) -> watch::Receiver<Revision> {
        self.handle.memory.changes(collection)
    }

    fn is_shared(&self) -> bool {
        true
    }

    async fn close(&self) {
        self.handle.close();
    }
}

fn fatal(detail: impl Into<String>) -> StoreError {
    StoreError::Etcd { detail: detail.into() }
}

fn unavailable(detail: impl Into<String>) -> StoreError {
    StoreError::Unavailable { detail: detail.into() }
}
