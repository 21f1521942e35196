//! Shares decoded objects between the caches of a process, so that each version is stored once.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use coracle_api_types::Object;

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
    latest: HashMap<TypeId, HashMap<String, Weak<dyn Any + Send + Sync>>>,
    /// Entries left by the last sweep plus insertions since.
    count: usize,
    sweep_at: usize,
}

impl Pool {
    /// Returns the shared copy of this object version, adding `object` if there is none.
    pub(crate) fn share<K: Object>(&self, object: K) -> Arc<K> {
        if object.uid().is_empty() {
            return Arc::new(object);
        }
        // A decoded list has room for at least four elements, and a Container or Volume takes kilobytes. A copy has none to spare.
        let object = Arc::new(K::clone(&object));
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared) = entries.find::<K>(object.uid(), object.resource_version()) {
            return shared;
        }
        let weak: Weak<dyn Any + Send + Sync> = Arc::downgrade(&object) as _;
        entries.latest.entry(TypeId::of::<K>()).or_default().insert(object.uid().to_owned(), weak);
        entries.count += 1;
        entries.sweep();
        object
    }

    /// Returns this version of the object if it is still referenced.
    pub(crate) fn find<K: Object>(&self, uid: &str, resource_version: &str) -> Option<Arc<K>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).find(uid, resource_version)
    }
}

impl Entries {
    fn find<K: Object>(&self, uid: &str, resource_version: &str) -> Option<Arc<K>> {
        let shared = self.latest.get(&TypeId::of::<K>())?.get(uid)?.upgrade()?.downcast::<K>().ok()?;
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
    use coracle_json::json;
    use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};

    use super::*;

    #[test]
    fn shared_objects_have_no_spare_capacity() {
        let pod: Pod =
            Object::from_slice(br#"{"metadata":{"uid":"a"},"spec":{"containers":[{"name":"a"}]}}"#).expect("a pod");
        assert_eq!(Pool::default().share(pod).spec.as_ref().map(|spec| spec.containers.capacity()), Some(1));
    }

    fn object<K: Object>(uid: &str, version: &str) -> K {
        K::from_value(&json!({"metadata": {"name": "a", "uid": uid, "resourceVersion": version}})).expect("an object")
    }

    #[test]
    fn shares_equal_versions() {
        let pool = Pool::default();
        let first = pool.share(object::<ConfigMap>("u", "1"));
        assert!(Arc::ptr_eq(&first, &pool.clone().share(object::<ConfigMap>("u", "1"))));
        assert!(!Arc::ptr_eq(&first, &pool.share(object::<ConfigMap>("v", "1"))));
        let _other_kind = pool.share(object::<Secret>("u", "1"));
        let second = pool.share(object::<ConfigMap>("u", "2"));
        assert!(Arc::ptr_eq(&second, &pool.share(object::<ConfigMap>("u", "2"))));
        assert_eq!(pool.share(object::<ConfigMap>("", "2")).uid(), "");
    }

    #[test]
    fn sweeps_unreferenced_objects() {
        let pool = Pool::default();
        let shared: Vec<_> = (0..10).map(|n| pool.share(object::<ConfigMap>(&format!("held-{n}"), "1"))).collect();
        for n in 0..10 * SWEEP_ENTRIES_MIN {
            drop(pool.share(object::<ConfigMap>(&format!("gone-{n}"), "1")));
        }
        let entries = pool.entries.lock().expect("lock");
        let kept: usize = entries.latest.values().map(HashMap::len).sum();
        assert!(kept <= SWEEP_ENTRIES_MIN + 1, "{kept}");
        assert_eq!(shared.iter().filter(|shared| Arc::weak_count(shared) == 1).count(), 10);
    }
}
