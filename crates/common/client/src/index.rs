//! Secondary indexes of an informer's cache.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use coracle_api_types::AnyObject;
use coracle_budget::Cost;

use crate::cached::{ByKey, Cached};

/// Declares an index. An informer builds it on the first lookup and maintains it from then on.
pub struct Index<K> {
    /// Unique among the indexes of a kind.
    pub name: &'static str,
    /// Returns the values under which an object is found. If it panics, the object is found under none.
    pub values: fn(&K) -> Vec<String>,
}

/// [`Index::values`] for an object whose type is not known.
pub(crate) type Values = Box<dyn Fn(&dyn AnyObject) -> Vec<String> + Send>;

/// The objects of a cache by the values of one index.
pub(crate) struct Buckets {
    pub(crate) name: &'static str,
    values: Values,
    buckets: HashMap<String, BTreeSet<ByKey>>,
}

impl Buckets {
    pub(crate) fn new(name: &'static str, values: Values) -> Self {
        Self { name, values, buckets: HashMap::new() }
    }

    pub(crate) fn replace(&mut self, old: Option<&Arc<Cached>>, new: Option<&Arc<Cached>>) {
        let values = new.map(|new| self.values_of(new)).unwrap_or_default();
        if let Some(old) = old {
            for value in self.values_of(old).difference(&values) {
                let Some(bucket) = self.buckets.get_mut(value) else { continue };
                bucket.remove(&old.key);
                if bucket.is_empty() {
                    self.buckets.remove(value);
                    self.buckets.shrink_to(4 * self.buckets.len());
                }
            }
        }
        let Some(new) = new else { return };
        for value in values {
            self.buckets.entry(value).or_default().replace(ByKey(new.clone()));
        }
    }

    /// The object has a budget of its own, because a planner that is near its limit may be building the index.
    fn values_of(&self, object: &Arc<Cached>) -> BTreeSet<String> {
        let values = coracle_budget::run(Cost::OBJECT_MAX, || (self.values)(&*object.object()));
        values.map(BTreeSet::from_iter).unwrap_or_else(|fault| {
            tracing::error!(index = self.name, object = %object.key, %fault, "an object is left out of an index");
            BTreeSet::new()
        })
    }

    /// Sorted by namespace and name.
    pub(crate) fn list(&self, value: &str) -> Vec<Arc<Cached>> {
        self.buckets.get(value).into_iter().flatten().map(|object| object.0.clone()).collect()
    }

    pub(crate) fn count(&self, value: &str) -> usize {
        self.buckets.get(value).map_or(0, BTreeSet::len)
    }
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object;
    use coracle_json::json;
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[test]
    fn follows_updates_and_deletions() {
        let pod = |name: &str, version: &str, app: &str| {
            let metadata = json!({"name": name, "resourceVersion": version, "labels": {"app": app}});
            Cached::decoded(Pod::decode_for_cache(json!({"metadata": metadata}).to_string().as_bytes()).expect("a pod"))
        };
        let labels =
            |pod: &dyn AnyObject| pod.any_metadata().labels.iter().flat_map(|all| all.values().cloned()).collect();
        let mut buckets = Buckets::new("app", Box::new(labels));
        let listed = |buckets: &Buckets, app| -> Vec<String> {
            buckets.list(app).iter().map(|pod| format!("{}{}", pod.key.name, pod.resource_version)).collect()
        };
        let b1 = pod("b", "1", "x");
        let a2 = pod("a", "2", "x");
        let b3 = pod("b", "3", "x");
        let a4 = pod("a", "4", "y");
        buckets.replace(None, Some(&b1));
        buckets.replace(None, Some(&a2));
        buckets.replace(Some(&b1), Some(&b3));
        assert_eq!(listed(&buckets, "x"), ["a2", "b3"]);
        buckets.replace(Some(&a2), Some(&a4));
        buckets.replace(Some(&b3), None);
        assert_eq!(listed(&buckets, "y"), ["a4"]);
        assert_eq!((buckets.count("x"), buckets.buckets.len()), (0, 1));
    }

    #[test]
    fn a_panic_leaves_out_one_object() {
        let [named, unnamed] = [json!({"name": "a"}), json!({})].map(|metadata| {
            Cached::decoded(Pod::decode_for_cache(json!({"metadata": metadata}).to_string().as_bytes()).expect("a pod"))
        });
        let name = |pod: &dyn AnyObject| vec![pod.any_metadata().name.clone().expect("a name")];
        let mut buckets = Buckets::new("name", Box::new(name));

        buckets.replace(None, Some(&unnamed));
        buckets.replace(None, Some(&named));
        buckets.replace(Some(&unnamed), None);
        assert_eq!((buckets.count("a"), buckets.buckets.len()), (1, 1));
    }
}
