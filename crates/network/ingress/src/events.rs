//! Reports each problem once, as an Event on its object.

use std::collections::BTreeSet;

use coracle_api_meta::ObjectExt as _;
use coracle_api_types::k8s_openapi::api::core::v1::ObjectReference;
use coracle_client::{Client, EventRecorder};
use coracle_plan_routes::Item;

pub(crate) struct Events {
    recorder: EventRecorder,
    /// UIDs and messages.
    reported: BTreeSet<(String, String)>,
}

impl Events {
    pub fn new(client: &Client, host: &str) -> Self {
        Events { recorder: EventRecorder::new(client, "coracle-ingress", host), reported: BTreeSet::new() }
    }

    pub fn normal(&self, item: &Item, reason: &str, message: &str) {
        self.recorder.normal(&reference(item), reason, message);
    }

    /// Has the present problems reported again, because Events expire.
    pub fn forget(&mut self) {
        self.reported.clear();
    }

    /// Takes all present problems, as object, reason and message.
    pub fn report(&mut self, problems: Vec<(&Item, &str, &str)>) {
        let before = std::mem::take(&mut self.reported);
        for (item, reason, message) in problems {
            let key = (item.value.uid().to_owned(), message.to_owned());
            if !before.contains(&key) && !self.reported.contains(&key) {
                self.recorder.warning(&reference(item), reason, message);
            }
            self.reported.insert(key);
        }
    }
}

fn reference(item: &Item) -> ObjectReference {
    let field = |name: &str| Some(item.value.meta_str(name).to_owned()).filter(|text| !text.is_empty());
    ObjectReference {
        api_version: Some(format!("{}/v1", item.kind.group())),
        kind: Some(item.kind.name().to_owned()),
        namespace: field("namespace"),
        name: field("name"),
        uid: field("uid"),
        resource_version: field("resourceVersion"),
        field_path: None,
    }
}
