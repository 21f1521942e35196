//! Finds out which CRDs of the Gateway API are installed.

use std::collections::BTreeMap;

use coracle_api_meta::Gvr;
use coracle_client::DynamicApi;
use coracle_plan_routes::class::served_version;
use coracle_plan_routes::{GATEWAY_GROUP, Kind};

use crate::tree::Tree;
use crate::watched::{Source, Watched};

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
