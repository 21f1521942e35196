//! How many objects the lists of each resource read and return. Source: `RecordStorageListMetrics`.

use std::collections::BTreeMap;
use std::sync::Mutex;

use coracle_tasks::locked;

use super::histogram::Text;

/// In the order of the counts.
const FAMILIES: [(&str, &str); 4] = [
    ("apiserver_storage_list_total", "Lists that were read from the store."),
    ("apiserver_storage_list_fetched_objects_total", "Objects that lists have read."),
    ("apiserver_storage_list_evaluated_objects_total", "Objects that lists have tested against a selector."),
    ("apiserver_storage_list_returned_objects_total", "Objects that lists have returned."),
];

/// The counts by the store's collection, which is `group/resource` or `resource`.
#[derive(Default)]
pub(crate) struct ListCounts(Mutex<BTreeMap<String, [usize; FAMILIES.len()]>>);

impl ListCounts {
    pub(crate) fn record(&self, collection: &str, fetched: usize, evaluated: usize, returned: usize) {
        let mut all = locked(&self.0);
        let totals = all.entry(collection.to_owned()).or_default();
        for (total, count) in totals.iter_mut().zip([1, fetched, evaluated, returned]) {
            *total += count;
        }
    }

    pub(crate) fn retain(&self, exists: &dyn Fn(&str) -> bool) {
        locked(&self.0).retain(|collection, _| exists(collection));
    }

    pub(crate) fn render(&self, out: &mut Text) {
        let all = locked(&self.0);
        for (index, (name, help)) in FAMILIES.into_iter().enumerate() {
            out.family(name, "counter", help);
            for (collection, totals) in all.iter() {
                let (group, resource) = collection.split_once('/').unwrap_or(("", collection));
                // Lists are served from memory, as those of upstream's watch cache are.
                let labels = format!("group=\"{group}\",resource=\"{resource}\",storage=\"watchcache\"");
                out.sample(name, &labels, totals[index]);
            }
        }
    }
}
