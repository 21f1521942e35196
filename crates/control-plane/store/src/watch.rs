//! Watches are cursors into the shared history. A slow watcher costs only its position, and gets an error if it falls
//! behind the history.

use std::sync::Arc;

use tokio::sync::watch;

use crate::index::TopicKey;
use crate::memory::Memory;
use crate::{Event, Indexed, Revision, StoreError};

const BATCH_EVENTS_MAX: usize = 512;
/// Size above which no further revision is added to a batch, because every slow watcher holds a copy of one.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// An ordered, gapless stream of a collection's changes.
pub struct Watch {
    memory: Arc<Memory>,
    changed: watch::Receiver<Revision>,
    collection: String,
    prefix: String,
    topic: Option<TopicKey>,
    position: Revision,
}

/// The events returned by one poll of a [`Watch`].
#[derive(Debug)]
pub struct Batch {
    /// May be empty when only other names changed.
    pub events: Vec<Arc<Event>>,
    /// The watch has delivered all events up to this revision.
    pub revision: Revision,
}

impl Watch {
    pub(crate) fn start(
        memory: Arc<Memory>,
        collection: &str,
        prefix: &str,
        after: Revision,
    ) -> Result<Self, StoreError> {
        let changed = memory.subscribe(collection, after)?;
        let collection = collection.to_owned();
        let prefix = prefix.to_owned();
        Ok(Self { memory, changed, collection, prefix, topic: None, position: after })
    }

    /// Narrows the watch to one name. Other changes neither wake it nor make it fall behind the history.
    #[must_use]
    pub fn only_name(self, name: &str) -> Self {
        self.only(TopicKey::Name(name.into()))
    }

    /// Like [`Watch::only_name`], for the entries that have an indexed value before or after a change.
    #[must_use]
    pub fn only_indexed(self, indexed: Indexed) -> Self {
        self.memory.ensure_index(&self.collection, indexed.extract);
        self.only(TopicKey::Indexed(indexed.hash))
    }

    fn only(self, topic: TopicKey) -> Self {
        let changed = self.memory.subscribe_topic(&self.collection, topic.clone());
        Self { changed, topic: Some(topic), ..self }
    }

    /// Returns the events since the last call, waiting until there are some. Cancel safe.
    pub async fn next(&mut self) -> Result<Batch, StoreError> {
        loop {
            self.changed.borrow_and_update();
            let batch = self.try_next()?;
            if !batch.events.is_empty() {
                return Ok(batch);
            }
            self.changed.changed().await.map_err(|_| StoreError::Closed)?;
        }
    }

    /// Like [`Watch::next`] but does not wait. An empty batch still reports the watch's progress.
    pub fn try_next(&mut self) -> Result<Batch, StoreError> {
        let max = (BATCH_EVENTS_MAX, BATCH_BYTES_MAX);
        let filter = (self.prefix.as_str(), self.topic.as_ref());
        let (events, revision) = self.memory.events(&self.collection, filter, self.position, max)?;
        self.position = revision;
        Ok(Batch { events, revision })
    }
}
