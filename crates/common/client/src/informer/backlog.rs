//! The metric of changes that wait in informers. Source: `component-base/metrics/prometheus/clientgo/fifo`.

use std::sync::{Arc, Mutex, Weak};

use coracle_monitor::text::Text;
use coracle_tasks::locked;

use super::cache::Cache;

/// Group, component, resource and version.
type Labels = [&'static str; 4];

static CACHES: Mutex<Vec<(Labels, Weak<Cache>)>> = Mutex::new(Vec::new());

/// Writes the family `informer_queued_items`.
pub fn render_informers(out: &mut Text) {
    const NAME: &str = "informer_queued_items";
    out.family(NAME, "gauge", "Changes that the slowest reader of an informer has not taken yet.");
    for ([group, name, resource, version], cache) in locked(&CACHES).iter() {
        let Some(cache) = cache.upgrade() else { continue };
        let labels = format!(r#"group="{group}",name="{name}",resource="{resource}",version="{version}""#);
        out.sample(NAME, &labels, cache.backlog());
    }
}

/// Replaces the informer of an earlier term.
pub(super) fn register(labels: Labels, cache: &Arc<Cache>) {
    let mut caches = locked(&CACHES);
    caches.retain(|(known, _)| *known != labels);
    caches.push((labels, Arc::downgrade(cache)));
}
