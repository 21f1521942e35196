//! Connects the API server to the report of the built-in objects.

use std::time::Instant;

use coracle_addons::report::Reporter;
use coracle_api_meta::Value;

pub(super) struct BuiltIns(pub Reporter);

impl coracle_apiserver::BuiltIns for BuiltIns {
    fn report(&self) -> Value {
        coracle_json::json!(self.0.report())
    }

    fn config_map_warning(&self, namespace: &str, name: &str) -> Option<String> {
        self.0.config_map_warning(namespace, name)
    }

    fn note_write(&self, what: &str, refusal: Option<&str>) {
        self.0.note_write(what, refusal, Instant::now());
    }
}
