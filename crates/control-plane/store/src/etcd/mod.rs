//! The storage engine on etcd, which several API servers share.
//!
//! etcd decides every write. Each server keeps a *mirror* of all keys under its prefix in the memory index, loaded with
//! one paged range and kept current by one watch ([`mirror`]), and serves reads and watches from there. The engine has
//! no files, so a server that crashes has nothing to recover: it loads the data again.
//!
//! # Invariants
//!
//! - The mirror is etcd's state at one revision, `applied`. A watch response is applied whole or not at all.
//! - Our revision is etcd's plus an offset, which is stored in a header key ([`layout`]). It never goes back for a
//!   running server, even if etcd's does.
//! - Every commit is conditional on the version of the header that its server knows. So a server that has missed an
//!   import or a change of the offset cannot write.
//!
//! # Sessions
//!
//! All calls go through one [`session::Session`]: a connection to one member, with its watch. It is never reconnected
//! in place, because the member on the other end might have been restored from a backup meanwhile. The link is in one
//! of three states ([`handle`]):
//!
//! | State | Operations | Ends |
//! | --- | --- | --- |
//! | Down | Wait for a session; fail at once when the outage is older than `outage_timeout` | With a new session |
//! | Up | Run | When a read of the header fails or finds it changed, the member counts as failed ([`health`]), or the watch ends or stalls |
//! | Closed | Fail with [`StoreError::Closed`] | Never |
//!
//! A new session connects to the first member that answers a linearizable read, and compares it with the mirror:
//!
//! 1. If the header is missing, it is created, but only by a new store in an empty prefix.
//! 2. If etcd is behind the mirror, or its history lacks the last write that was mirrored, etcd has lost writes. The
//!    server raises the offset above all revisions that it has seen, which makes every server reload and their clients
//!    list again. Only a server that stayed up can notice this.
//! 3. If the header has changed, or etcd was compacted past the watch, all data is loaded again.
//! 4. The watch resumes at `applied`, and the link is up once the mirror has caught up with the member.
//!
//! # A read
//!
//! A consistent read asks etcd for its current revision, waits until `applied` has reached it, and reads from memory.
//! It therefore sees every write that any server acknowledged before it began. Readers that are waiting share one
//! request, but never one that was sent before they arrived. The `local_*` methods skip all this.
//!
//! # A commit
//!
//! [`commit`] sends the expectations and writes as one etcd transaction, and waits until the mirror has reached the
//! revision of the response, so that the caller finds its own write in memory.
//!
//! | What happens | Result |
//! | --- | --- |
//! | etcd certainly did not apply it, as without a leader | It is sent again until the deadline, then [`StoreError::Unavailable`] |
//! | etcd rejects its size | It is sent again with compressed values, if all servers can read those ([`layout`]) |
//! | A comparison fails | [`Outcome::Refused`] if the mirror shows a failed expectation; otherwise it is sent again |
//! | No response, or the mirror does not catch up | [`StoreError::Unconfirmed`]. It is never sent again, since it could apply twice |
//! | The server crashes after sending | etcd applies all of it or none, and the other servers' watches deliver it |
//!
//! An import ([`import`]) clears the prefix, writes the data, and writes the header last. If it is interrupted, the
//! prefix has data without a header, which no server opens, and the import can be repeated.

mod batched;
mod commit;
mod endpoint;
mod handle;
mod health;
mod import;
mod layout;
mod mirror;
mod session;
mod steps;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use coracle_tasks::{Task, broadcast, spawn_thread};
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
    /// The bounds on the size of the entries, on the mirror's history and on queued reads.
    pub limits: Limits,
    /// How long an operation waits for an etcd that works, however slowly.
    pub request_timeout: Duration,
    /// How long operations wait for a member after the last one has failed. After that they fail immediately.
    pub outage_timeout: Duration,
    /// How long opening waits for a member to become available.
    pub open_timeout: Duration,
    /// How often etcd is compacted, up to its revision of one interval before. Zero disables compaction.
    pub compaction_interval: Duration,
}

impl EtcdOptions {
    /// The prefix of a cluster that sets none.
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
            // Source: `requestTimeoutUpperBound` of `k8s.io/apiserver/pkg/endpoints/handlers`.
            request_timeout: Duration::from_secs(34),
            outage_timeout: Duration::from_secs(5),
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
    /// The collection in which each live API server keeps an entry.
    pub const SERVERS: &str = "_apiservers";
    /// The value of this release's entries in [`Self::SERVERS`]. Servers that cannot read compressed values have none.
    pub const SERVER_FEATURES: &str = "deflate";

    /// Connects and loads all data, creating the store if the prefix is empty.
    #[coracle_tasks::boxed]
    pub async fn open(options: EtcdOptions) -> Result<Self, StoreError> {
        let failed = |error: std::io::Error| fatal(format!("failed to start the etcd client: {error}"));
        let (handle, reads) = Handle::new(options)?;
        let store = Self { handle: Arc::new(handle) };
        let handle = Arc::clone(&store.handle);
        let (opened, outcome) = oneshot::channel();
        // On a thread of its own, because decrypting may wait for a KMS plugin.
        let run = move || match broadcast::runtime(tokio::runtime::Builder::new_current_thread().enable_all()) {
            Ok(runtime) => runtime.block_on(mirror::run(&handle, reads, opened)),
            Err(error) => drop(opened.send(Err(failed(error)))),
        };
        spawn_thread("store-etcd", run).map_err(failed)?;
        outcome.await.unwrap_or(Err(StoreError::Closed))?;
        Ok(store)
    }

    /// Returns the limit on memory that is in effect, for [`Limits::earlier_memory_bytes_max`].
    #[must_use]
    pub fn memory_bytes_max(&self) -> u64 {
        coracle_tasks::locked(&self.handle.quota).memory_bytes_max()
    }

    /// Returns every entry, including all writes acknowledged before the call.
    pub async fn export(&self) -> Result<Export, StoreError> {
        self.handle.sync().await?;
        Ok(Export::of(&self.handle.memory))
    }

    /// Writes `export` to the prefix, at revisions above those of its source. The prefix must be unused unless `replace`
    /// is set, which discards its data. An interrupted import leaves a prefix that cannot be opened, and can be repeated.
    #[coracle_tasks::boxed]
    pub async fn import(options: EtcdOptions, export: Export, replace: bool) -> Result<(), StoreError> {
        import::run(&options, import::Source::Export(export), replace).await
    }

    /// Like [`Self::import`] with `replace`, for data that depends on the discarded data. `merge` is called when servers
    /// can no longer write. It gets the last entries, or `None` if the prefix has no store that can be read.
    pub async fn replace(options: EtcdOptions, merge: import::Merge<'_>) -> Result<(), StoreError> {
        import::run(&options, import::Source::Merge(merge), true).await
    }

    /// Moves all revisions far above the present ones, after etcd may have lost writes that clients saw. They then list
    /// again. A prefix without a store is left alone.
    #[coracle_tasks::boxed]
    pub async fn raise_revisions(options: EtcdOptions) -> Result<(), StoreError> {
        import::raise_revisions(&options).await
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
        let earlier = steps::earlier_writes(&self.handle, &transaction.writes);
        if transaction.guard.is_none() && earlier.is_empty() {
            return commit::run(&self.handle, &transaction).await;
        }
        // The guard and the steps must outlive a cancelled caller.
        let handle = Arc::clone(&self.handle);
        let task = Task::finite("etcd commit", async move { steps::run(&handle, &transaction, &earlier).await });
        task.spawn().await.unwrap_or(Err(StoreError::Closed))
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

    fn local_export(&self) -> Export {
        Export::of(&self.handle.memory)
    }

    fn local_size(&self, collection: &str) -> (usize, usize) {
        self.handle.memory.size(collection)
    }

    fn local_revision(&self) -> Revision {
        self.handle.memory.read().revision
    }

    /// A full etcd is not reported: it affects all servers alike, and they must stay reachable for deletions.
    fn write_error(&self) -> Option<StoreError> {
        self.handle.outage()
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
