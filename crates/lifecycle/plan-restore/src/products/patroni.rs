//! Finds the ConfigMaps or Endpoints in which Patroni keeps its lock and its state. Source: `patroni/dcs/kubernetes.py`.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

use super::Product;
use crate::Item;
use crate::locks::RECORDS;
use crate::operators::Index;

/// Patroni names its objects after its scope, which is a label of its pods.
const SUFFIXES: [&str; 5] = ["", "-leader", "-config", "-sync", "-failover"];
const HOLDER: &str = "leader";

pub(super) struct Patroni;

impl Product for Patroni {
    fn records<'a>(&self, pod: &Value, index: &Index<'a>) -> Vec<&'a Item> {
        let mut records = Vec::new();
        if !pod.str_at(&["metadata", "annotations", "status"]).contains("conn_url") {
            return records;
        }

        for scope in pod.labels().into_iter().flatten().filter_map(|(_, value)| value.as_str()) {
            for collection in RECORDS {
                let get = |suffix: &str| index.get(collection, &format!("{}/{scope}{suffix}", pod.namespace()));
                if get("-config").is_some_and(|it| it.value.at(&["metadata", "annotations", "initialize"]).is_some()) {
                    records.extend(SUFFIXES.into_iter().filter_map(get).filter(|it| it.value["data"].is_null()));
                }
            }
        }
        records
    }

    fn holder_annotation(&self, object: &Value) -> Option<&'static str> {
        object.annotations()?.contains_key(HOLDER).then_some(HOLDER)
    }
}
