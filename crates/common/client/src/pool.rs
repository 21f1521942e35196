//! Shares decoded objects between the caches of a process, so that each version is stored once.

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use coracle_api_types::AnyObject;

/// Minimum number of entries before dead ones are swept.
const SWEEP_ENTRIES_MIN: usize = 256;

/// Shares objects between informers. Each informer reads with its own client's permissions but reuses objects that
/// another has already decoded. Clones refer to the same pool.
#[derive(Clone, Default)]
pub struct Pool {
    entries: Arc<Mutex<Entries>>,
}

#[derive(Default)]
struct Entries {
    /// The latest version seen, by type and UID.
    latest: HashMap<TypeId, HashMap<String, Weak<dyn AnyObject>>>,
    /// Entries left by the last sweep plus insertions since.
    count: usize,
    sweep_at: usize,
}

impl Pool {
    /// Returns the shared copy of this object version, adding `object` if there is none.
    pub(crate) fn share(&self, kind: TypeId, object: Arc<dyn AnyObject>) -> Arc<dyn AnyObject> {
        if object.uid().is_empty() {
            return object;
        }
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = entries.find(kind, object.uid(), object.resource_version()) {
            return shared;
        }
        entries.latest.entry(kind).or_default().insert(object.uid().to_owned(), Arc::downgrade(&object));
        entries.count += 1;
        entries.sweep();
        object
    }

    /// Returns this version of the object if it is still referenced.
    pub(crate) fn find(&self, kind: TypeId, uid: &str, resource_version: &str) -> Option<Arc<dyn AnyObject>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).find(kind, uid, resource_version)
    }
}

impl Entries {
    fn find(&self, kind: TypeId, uid: &str, resource_version: &str) -> Option<Arc<dyn AnyObject>> {
        let shared = self.latest.get(&kind)?.get(uid)?.upgrade()?;
        (shared.resource_version() == resource_version).then_some(shared)
    }

    /// Removes dead entries, since a weak reference keeps its allocation alive. Amortized constant cost per insertion.
    fn sweep(&mut self) {
        if self.count > self.sweep_at.max(SWEEP_ENTRIES_MIN) {
            self.latest.values_mut().for_each(|of_type| of_type.retain(|_, shared| shared.strong_count() > 0));
            self.count = self.latest.values().map(HashMap::len).sum();
            self.sweep_at = self.count * 2;
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object;
    use coracle_json::json;
    use k8s_openapi::api::core::v1::{ConfigMap, Secret};

    use super::*;

    fn share<K: Object>(pool: &Pool, uid: &str, version: &str) -> Arc<dyn AnyObject> {
        let object = json!({"metadata": {"name": "a", "uid": uid, "resourceVersion": version}}).to_string();
        pool.share(TypeId::of::<K>(), K::decode_for_cache(object.as_bytes()).expect("an object"))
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
        assert_eq!(share::<ConfigMap>(&pool, "", "2").uid(), "");
    }

    #[test]
    fn sweeps_unreferenced_objects() {
        let pool = Pool::default();
        let shared: Vec<_> = (0..10).map(|n| share::<ConfigMap>(&pool, &format!("held-{n}"), "1")).collect();
        for n in 0..10 * SWEEP_ENTRIES_MIN {
            drop(share::<ConfigMap>(&pool, &format!("gone-{n}"), "1"));
        }
        let entries = pool.entries.lock().expect("lock");
        let kept: usize = entries.latest.values().map(HashMap::len).sum();
        assert!(kept <= SWEEP_ENTRIES_MIN + 1, "{kept}");
        assert_eq!(shared.iter().filter(|shared| Arc::weak_count(shared) == 1).count(), 10);
    }
}
