//! The content of the file: what is kept, and for how long.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Result, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::value::{RawValue, to_raw_value};
use coracle_json::{Value, json};
use serde::{Deserialize, Serialize};

const VERSION: u32 = 1;
const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const BYTES_MAX: usize = 64 << 20;
/// After this many rounds without a watch, a list counts as unused. An informer retries far sooner.
const IDLE_ROUNDS_MAX: u32 = 30;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Saved {
    version: u32,
    lists: BTreeMap<String, List>,
    /// PVCs, PVs and tokens.
    objects: BTreeMap<String, Arc<RawValue>>,
    #[serde(skip)]
    pub is_changed: bool,
    /// Whether the node stops. Its pods may leave their Services then, but must serve them after a start without the API.
    #[serde(skip)]
    pub is_leaving: bool,
    /// Once it is, nothing more is kept.
    #[serde(skip)]
    is_too_large: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct List {
    resource_version: u64,
    /// By `NAMESPACE/NAME`.
    items: BTreeMap<String, Arc<RawValue>>,
    /// Each open watch holds a clone.
    #[serde(skip)]
    watches: Arc<()>,
    #[serde(skip)]
    idle_rounds: u32,
}

impl Saved {
    pub fn new() -> Self {
        Self { version: VERSION, ..Self::default() }
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        coracle_json::from_slice::<Self>(bytes).ok().filter(|saved| saved.version == VERSION)
    }

    pub fn list(&self, key: &str) -> Option<String> {
        let list = self.lists.get(key)?;
        let items: Vec<&str> = list.items.values().map(|item| item.get()).collect();
        let metadata = json!({"resourceVersion": list.resource_version.to_string()});
        Some(format!(r#"{{"metadata":{metadata},"items":[{}]}}"#, items.join(",")))
    }

    pub fn object(&self, key: &str) -> Option<Value> {
        self.objects.get(key)?.get().parse().ok()
    }

    /// Returns the pods of the node.
    pub fn pods(&self, node_name: &str) -> Vec<Value> {
        let list = self.lists.get(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node_name}"));
        list.into_iter().flat_map(|list| list.items.values()).filter_map(|pod| pod.get().parse().ok()).collect()
    }

    pub fn set_list(&mut self, key: &str, mut response: Value) {
        let list = self.lists.entry(key.to_owned()).or_default();
        list.idle_rounds = 0;
        // Several informers can share a key, and another may be ahead.
        if list.is_watched() && version_of(&response) < list.resource_version {
            return;
        }

        list.resource_version = version_of(&response);
        let items = response.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        list.items = items.into_iter().filter_map(|item| Some((name_of(&item), compact(item)?))).collect();
        self.is_changed = true;
    }

    /// The list is kept while the result is.
    pub fn watch(&self, key: &str) -> Option<Arc<()>> {
        self.lists.get(key).map(|list| list.watches.clone())
    }

    pub fn apply_event(&mut self, key: &str, mut event: Value) {
        if self.is_leaving && key.starts_with(ENDPOINT_SLICES) {
            return;
        }

        let object = event.get_mut("object").map(Value::take).unwrap_or_default();
        let version = version_of(&object);
        // Equal versions pass, because one transaction can change several objects.
        let Some(list) = self.lists.get_mut(key).filter(|list| version >= list.resource_version) else { return };

        let name = name_of(&object);
        match event.str_at(&["type"]) {
            "ADDED" | "MODIFIED" => list.items.extend(compact(object).map(|object| (name, object))),
            "DELETED" => drop(list.items.remove(&name)),
            _ => return,
        }
        list.resource_version = version;
        self.is_changed = true;
    }

    pub fn set_object(&mut self, key: &str, object: Value) {
        let Some(object) = compact(object) else { return };
        let before = self.objects.insert(key.to_owned(), object.clone());
        self.is_changed |= before.is_none_or(|before| before.get() != object.get());
    }

    pub fn forget(&mut self, key: &str) {
        self.is_changed |= self.lists.remove(key).is_some() || self.objects.remove(key).is_some();
    }

    /// Ends a round: drops what is no longer used, and returns a copy if there is anything new to write.
    pub fn take_changed(&mut self, node_name: &str) -> Result<Option<Self>> {
        self.drop_idle_lists();
        if !std::mem::take(&mut self.is_changed) {
            return Ok(None);
        }
        self.drop_unused_objects(node_name);

        let all = self.lists.values().flat_map(|list| list.items.values()).chain(self.objects.values());
        if self.is_too_large || all.map(|object| object.get().len()).sum::<usize>() > BYTES_MAX {
            *self = Self { is_too_large: true, ..Self::new() };
        }
        ensure!(!self.is_too_large, "the objects have exceeded {} MiB since Coracle started", BYTES_MAX >> 20);
        Ok(Some(self.clone()))
    }

    fn drop_idle_lists(&mut self) {
        // In an outage no list is watched, and all are needed.
        let is_connected = self.lists.values().any(List::is_watched);
        let before = self.lists.len();
        self.lists.retain(|_, list| {
            list.idle_rounds = if is_connected && !list.is_watched() { list.idle_rounds + 1 } else { 0 };
            list.idle_rounds <= IDLE_ROUNDS_MAX
        });
        self.is_changed |= self.lists.len() != before;
    }

    fn drop_unused_objects(&mut self, node_name: &str) {
        let mut used = BTreeSet::new();
        for pod in self.pods(node_name) {
            used.insert(pod.uid().to_owned());
            for volume in pod["spec"]["volumes"].as_array().into_iter().flatten() {
                let claim = match volume.get("ephemeral") {
                    Some(_) => format!("{}-{}", pod.name(), volume.str_at(&["name"])),
                    None => volume.str_at(&["persistentVolumeClaim", "claimName"]).to_owned(),
                };
                let key = format!("/api/v1/namespaces/{}/persistentvolumeclaims/{claim}", pod.namespace());
                let Some(claim) = self.object(&key) else { continue };
                used.extend([key, format!("/api/v1/persistentvolumes/{}", claim.str_at(&["spec", "volumeName"]))]);
            }
        }
        self.objects.retain(|key, _| key.split(' ').next().is_some_and(|owner| used.contains(owner)));
    }
}

impl List {
    fn is_watched(&self) -> bool {
        Arc::strong_count(&self.watches) > 1
    }
}

fn name_of(object: &Value) -> String {
    format!("{}/{}", object.namespace(), object.name())
}

fn version_of(object: &Value) -> u64 {
    object.resource_version().parse().unwrap_or(0)
}

fn compact(mut object: Value) -> Option<Arc<RawValue>> {
    object.remove_meta("managedFields");
    to_raw_value(&object).ok().map(Arc::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: &str = "/api/v1/pods?fieldSelector=spec.nodeName%3Dn";
    const FORMAT_1: &str = r#"{"version":1,"lists":{
        "/api/v1/pods?fieldSelector=spec.nodeName%3Dn":{"resourceVersion":5,"items":{"a/p":{
            "metadata":{"namespace":"a","name":"p","uid":"u"},
            "spec":{"volumes":[{"persistentVolumeClaim":{"claimName":"c"}}]}}}},
        "/api/v1/namespaces/a/secrets?fieldSelector=metadata.name%3Ds":{"resourceVersion":5,"items":{}}},
        "objects":{"u [] 3607":{"status":{"token":"t"}},
        "/api/v1/namespaces/a/persistentvolumeclaims/c":{"spec":{"volumeName":"v"}},
        "/api/v1/persistentvolumes/v":{}}}"#;

    fn fixture() -> Saved {
        Saved { is_changed: true, ..Saved::parse(FORMAT_1.as_bytes()).expect("format 1") }
    }

    fn event(kind: &str, version: &str) -> Value {
        json!({"type": kind, "object": {"metadata": {"namespace": "a", "name": "p", "resourceVersion": version}}})
    }

    #[test]
    fn tokens_and_claims_go_with_their_pod() -> Result<()> {
        let mut saved = fixture();
        saved.take_changed("n")?;
        assert_eq!(saved.objects.len(), 3);

        saved.apply_event(PODS, event("DELETED", "7"));
        // From a second watch that lags behind.
        saved.apply_event(PODS, event("MODIFIED", "6"));
        assert!(saved.take_changed("n")?.is_some_and(|written| written.objects.is_empty()));
        assert_eq!(saved.list(PODS).as_deref(), Some(r#"{"metadata":{"resourceVersion":"7"},"items":[]}"#));
        assert!(saved.take_changed("n")?.is_none());
        Ok(())
    }

    #[test]
    fn a_secret_that_is_not_watched_goes_unless_the_api_is_away() -> Result<()> {
        let mut saved = fixture();
        for (is_connected, lists) in [(false, 2), (true, 1)] {
            let _watch = saved.watch(PODS).filter(|_| is_connected);
            (0..=IDLE_ROUNDS_MAX).try_for_each(|_| saved.take_changed("n").map(drop))?;
            assert_eq!(saved.lists.len(), lists);
        }
        Ok(())
    }

    #[test]
    fn a_shutdown_changes_the_saved_pods_but_not_the_endpoints() {
        let mut saved = fixture();
        saved.set_list(ENDPOINT_SLICES, json!({"items": []}));
        saved.is_leaving = true;
        for (key, changes) in [(PODS, true), (ENDPOINT_SLICES, false)] {
            let before = saved.list(key);
            saved.apply_event(key, event("MODIFIED", "7"));
            assert_eq!(saved.list(key) != before, changes, "{key}");
        }
    }

    #[test]
    fn too_much_is_not_kept_at_all() -> Result<()> {
        let mut saved = fixture();
        let large: Arc<RawValue> = to_raw_value(&"x".repeat(1 << 20))?.into();
        saved.objects.extend((0..BYTES_MAX >> 20).map(|index| (format!("u {index}"), large.clone())));
        assert!(saved.take_changed("n").is_err() && saved.lists.is_empty());
        Ok(())
    }

    #[test]
    fn a_newer_format_is_not_used() {
        assert!(Saved::parse(FORMAT_1.replace(r#""version":1"#, r#""version":2"#).as_bytes()).is_none());
    }
}
