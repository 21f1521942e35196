//! Finds out which CRDs of the Gateway API are installed.

use std::collections::BTreeMap;

use coracle_api_meta::Gvr;
use coracle_client::DynamicApi;
use coracle_json::Value;
use coracle_plan_routes::{GATEWAY_GROUP, Kind};

use crate::tree::Tree;
use crate::watched::{Source, Watched};

/// The versions that have the fields of `v1`, the preferred one first.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// Watches the CRD of GatewayClasses and, only once that exists, the others.
#[derive(Default)]
pub(super) struct Definitions(BTreeMap<Kind, Source<Tree>>);

impl Definitions {
    /// Returns the value of [`crate::watched::RESOURCES_ANNOTATION`], or `None` until it is known.
    pub fn resources(&mut self, watched: &Watched) -> Option<String> {
        let mut resources = Vec::new();
        let mut is_synced = true;
        for kind in Kind::ALL.into_iter().filter(|kind| kind.group() == GATEWAY_GROUP) {
            let name = format!("{}.{GATEWAY_GROUP}", kind.plural());
            let start = || {
                let api = DynamicApi::all(
                    &watched.client,
                    &Gvr::new("apiextensions.k8s.io", "v1", "customresourcedefinitions"),
                );
                Source::of(api, Some(&name), &watched.wake)
            };
            let informer = &self.0.entry(kind).or_insert_with(start).informer;
            is_synced &= informer.is_synced();
            match informer.get("", &name).and_then(|definition| served_version(&definition.value)) {
                Some(version) => resources.push(format!("{version}/{}", kind.plural())),
                None if kind == Kind::GatewayClass => {
                    self.0.retain(|other, _| *other == kind);
                    break;
                }
                None => {}
            }
        }
        is_synced.then(|| resources.join(","))
    }
}

fn served_version(definition: &Value) -> Option<&'static str> {
    let any =
        |list: &Value, wanted: &dyn Fn(&Value) -> bool| list.as_array().is_some_and(|list| list.iter().any(wanted));
    let is_established =
        any(&definition["status"]["conditions"], &|it| it["type"] == "Established" && it["status"] == "True");
    let is_served = |name: &&str| {
        any(&definition["spec"]["versions"], &|it| it["name"] == *name && it["served"].as_bool() == Some(true))
    };
    VERSIONS.into_iter().find(is_served).filter(|_| is_established)
}
