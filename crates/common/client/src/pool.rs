//! Shares objects between the caches of a process, so that each version is decoded and stored once.

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use coracle_api_meta::fnv;
use coracle_tasks::{Task, locked};

use crate::cached::{Cached, Copies};

/// Minimum number of entries before dead ones are swept.
const SWEEP_ENTRIES_MIN: usize = 256;
/// A sweep also follows a change after this time, because a quiet cluster may never reach the next threshold.
const SWEEP_DELAY: Duration = Duration::from_secs(60);

/// Shares objects between informers. Each informer reads with its own client's permissions but reuses objects that
/// another has already decoded. Clones refer to the same pool.
#[derive(Clone, Default)]
pub struct Pool {
    entries: Arc<Mutex<Entries>>,
    pub(crate) copies: Arc<Copies>,
}

#[derive(Default)]
struct Entries {
    /// By type and the hash of UID and resource version. An informer that lags must not displace a newer version.
    versions: HashMap<TypeId, HashMap<u64, Weak<Cached>>>,
    /// Entries left by the last sweep plus insertions since.
    count: usize,
    sweep_at: usize,
    has_timer: bool,
}

impl Pool {
    /// Returns the shared copy of this object version, adding `object` if there is none.
    pub(crate) fn share(&self, kind: TypeId, object: Arc<Cached>) -> Arc<Cached> {
        if object.uid.is_empty() {
            return object;
        }
        let mut entries = locked(&self.entries);
        if let Some(shared) = entries.find(kind, &object.uid, &object.resource_version) {
            return shared;
        }
        let hash = hash(&object.uid, &object.resource_version);
        entries.versions.entry(kind).or_default().insert(hash, Arc::downgrade(&object));
        entries.count += 1;
        if entries.count > entries.sweep_at.max(SWEEP_ENTRIES_MIN) {
            entries.sweep();
        }
        if !entries.has_timer && tokio::runtime::Handle::try_current().is_ok() {
            entries.has_timer = true;
            Task::finite("shared objects", self.clone().sweep_later()).spawn();
        }
        object
    }

    async fn sweep_later(self) {
        tokio::time::sleep(SWEEP_DELAY).await;
        self.copies.forget_dropped();

        let mut entries = locked(&self.entries);
        entries.has_timer = false;
        entries.sweep();
        entries.versions.values_mut().for_each(|of_type| of_type.shrink_to(2 * of_type.len()));
    }

    /// Returns this version of the object if it is still referenced.
    pub(crate) fn find(&self, kind: TypeId, uid: &str, resource_version: &str) -> Option<Arc<Cached>> {
        locked(&self.entries).find(kind, uid, resource_version)
    }
}

impl Entries {
    fn find(&self, kind: TypeId, uid: &str, resource_version: &str) -> Option<Arc<Cached>> {
        let shared = self.versions.get(&kind)?.get(&hash(uid, resource_version))?.upgrade()?;
        (*shared.uid == *uid && *shared.resource_version == *resource_version).then_some(shared)
    }

    /// Removes dead entries, since a weak reference keeps its allocation alive. Amortized constant cost per insertion.
    fn sweep(&mut self) {
        self.versions.values_mut().for_each(|of_type| of_type.retain(|_, shared| shared.strong_count() > 0));
        self.count = self.versions.values().map(HashMap::len).sum();
        self.sweep_at = self.count + self.count / 2;
    }
}

fn hash(uid: &str, resource_version: &str) -> u64 {
    fnv::hash64(&[uid.as_bytes(), resource_version.as_bytes()])
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object;
    use coracle_json::json;
    use k8s_openapi::api::core::v1::{ConfigMap, Secret};

    use super::*;

    fn share<K: Object>(pool: &Pool, uid: &str, version: &str) -> Arc<Cached> {
        let object = json!({"metadata": {"name": "a", "uid": uid, "resourceVersion": version}}).to_string();
        pool.share(TypeId::of::<K>(), Cached::decoded(K::decode_for_cache(object.as_bytes()).expect("an object")))
    }

    #[test]
    fn shares_equal_versions() {
        let pool = Pool::default();
        let first = share::<ConfigMap>(&pool, "u", "1");
        assert!(Arc::ptr_eq(&first, &share::<ConfigMap>(&pool.clone(), "u", "1")));
        assert!(!Arc::ptr_eq(&first, &share::<ConfigMap>(&pool, "v", "1")));
        let _other_kind = share::<Secret>(&pool, "u", "1");
        let second = share::<ConfigMap>(&pool, "u", "2");
        assert!(Arc::ptr_eq(&second, &share::<ConfigMap>(&pool, "u", "2")));
        assert_eq!(&*share::<ConfigMap>(&pool, "", "2").uid, "");
    }

    #[test]
    fn a_lagging_informer_ends_with_the_shared_version() {
        let pool = Pool::default();
        let latest = share::<ConfigMap>(&pool, "u", "2");
        let _older = share::<ConfigMap>(&pool, "u", "1");
        assert!(Arc::ptr_eq(&latest, &share::<ConfigMap>(&pool, "u", "2")));
    }

    #[tokio::test(start_paused = true)]
    async fn sweeps_without_a_further_change() {
        let pool = Pool::default();
        drop(share::<ConfigMap>(&pool, "gone", "1"));
        tokio::time::sleep(2 * SWEEP_DELAY).await;
        assert_eq!(locked(&pool.entries).count, 0);
    }

    #[test]
    fn sweeps_unreferenced_objects() {
        let pool = Pool::default();
        let shared: Vec<_> = (0..10).map(|n| share::<ConfigMap>(&pool, &format!("held-{n}"), "1")).collect();
        for n in 0..10 * SWEEP_ENTRIES_MIN {
            drop(share::<ConfigMap>(&pool, &format!("gone-{n}"), "1"));
        }
        let entries = pool.entries.lock().expect("lock");
        let kept: usize = entries.versions.values().map(HashMap::len).sum();
        assert!(kept <= SWEEP_ENTRIES_MIN + 1, "{kept}");
        assert_eq!(shared.iter().filter(|shared| Arc::weak_count(shared) == 1).count(), 10);
    }
}
