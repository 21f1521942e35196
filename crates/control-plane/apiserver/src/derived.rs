//! Values derived from store collections and recomputed when one of them changes.

use std::sync::{Arc, PoisonError, RwLock};

use coracle_store::{Revision, Store};

type Build<T> = Box<dyn Fn(&dyn Store) -> T + Send + Sync>;

/// A cached value and the collection revisions that it was built from.
pub(crate) struct Derived<T> {
    collections: Vec<&'static str>,
    build: Build<T>,
    cached: RwLock<Option<(Vec<Revision>, Arc<T>)>>,
}

impl<T> Derived<T> {
    pub(crate) fn new(collections: &[&'static str], build: impl Fn(&dyn Store) -> T + Send + Sync + 'static) -> Self {
        Self { collections: collections.to_vec(), build: Box::new(build), cached: RwLock::new(None) }
    }

    /// Returns the value for the current state of the store.
    pub(crate) fn get(&self, store: &dyn Store) -> Arc<T> {
        self.get_if(store, &|_| true)
    }

    /// Like [`Self::get`], and also rebuilds a value that `is_current` rejects.
    pub(crate) fn get_if(&self, store: &dyn Store, is_current: &dyn Fn(&T) -> bool) -> Arc<T> {
        let current_revisions = || self.collections.iter().map(|name| store.local_collection_revision(name));
        {
            let cached = self.cached.read().unwrap_or_else(PoisonError::into_inner);
            if let Some((_, value)) = cached.as_ref().filter(|(seen, _)| current_revisions().eq(seen.iter().copied()))
                && is_current(value)
            {
                return Arc::clone(value);
            }
        }
        let revisions: Vec<Revision> = current_revisions().collect();
        let value = Arc::new((self.build)(store));
        *self.cached.write().unwrap_or_else(PoisonError::into_inner) = Some((revisions, Arc::clone(&value)));
        value
    }
}
