//! Takes an object through the pure steps of a write.

use std::sync::Arc;

use coracle_api_access::Attributes;
use coracle_api_access::admission::{self, AdmissionOutput, Lookup, Operation, Request, Settings};
use coracle_api_merge::{FieldFilter, FieldManager, SameSchemaVersions};
use coracle_api_meta::{Gvk, Gvr, Value};
use coracle_api_schema::{builtin, normalise};
use coracle_api_types::catalogue::find_kind;
use coracle_json::json;

use crate::measure::Costs;

/// Returns the object as it would be stored, or why it is rejected. Custom resources pass unchanged.
pub fn admit(gvk: &Gvk, sent: Value, costs: &mut Costs) -> Result<Value, String> {
    const ENDED: &str = "a stage ended early";
    let Some(ty) = builtin().kind(gvk) else { return Ok(sent) };
    let rules = coracle_api_rules::strategy(gvk);
    let mut object =
        costs.stage("decoding", || normalise(&sent, builtin(), ty)).ok_or(ENDED)?.map_err(|error| error.to_string())?;
    costs.stage("defaulting", || rules.default(&mut object)).ok_or(ENDED)?;

    let request = Request {
        user: &Default::default(),
        operation: Operation::Create,
        gvr: &find_kind(&gvk.group, &gvk.version, &gvk.kind).expect("a served kind").gvr(),
        kind: &gvk.kind,
        subresource: "",
        namespace: "n",
        name: "a",
        generate_name: "",
        old: None,
    };
    let settings = Settings::default();
    let mutate = || admission::mutate(&request, &mut object, &Namespace, &settings);
    costs.stage("mutating admission", mutate).ok_or(ENDED)?.map_err(|status| status.message)?;
    costs.stage("preparation", || {
        rules.default(&mut object);
        rules.prepare_for_create(&mut object);
    });
    if let Some(error) = costs.stage("validation", || rules.validate_create(&object)).ok_or(ENDED)?.first() {
        return Err(error.to_string());
    }

    costs.stage("validating admission", || {
        admission::validate(&request, &object, &Namespace, &settings, &mut AdmissionOutput::default())
    });
    costs.stage("warnings", || rules.warnings_on_create(&object));
    costs.stage("validation of an update", || rules.validate_update(&object, &object));
    let manager = FieldManager {
        schemas: builtin(),
        ty: Some(ty),
        gvk,
        subresource: "",
        filter: &FieldFilter::All,
        versions: &SameSchemaVersions { schemas: builtin(), ty: Some(ty) },
        time: "2026-01-01T00:00:00Z",
    };
    costs.stage("apply", || manager.apply(Some(&object), &sent, "m", true).is_ok());
    Ok(object)
}

/// A namespace that has any service account, and warns at the strictest level of Pod Security.
struct Namespace;

impl Lookup for Namespace {
    fn find(&self, _: &str, resource: &str, _: &str, name: &str) -> Option<Arc<Value>> {
        let object = json!({"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/warn": "restricted"}}});
        matches!(resource, "namespaces" | "serviceaccounts").then(|| Arc::new(object))
    }

    fn list(&self, _: &str, _: &str, _: &str) -> Vec<Arc<Value>> {
        Vec::new()
    }

    fn resource_of(&self, _: &Gvk) -> Option<(Gvr, bool)> {
        None
    }

    fn allows(&self, _: &Attributes<'_>) -> bool {
        true
    }

    fn random_suffix(&self) -> String {
        "bcdfg".to_owned()
    }
}
