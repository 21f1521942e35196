//! Takes an object through the pure steps of a write.

use std::sync::Arc;

use coracle_api_access::Attributes;
use coracle_api_access::admission::{self, AdmissionOutput, Lookup, Operation, Request, Settings, quota};
use coracle_api_merge::{FieldFilter, FieldManager, SameSchemaVersions, merge_patch, strategic_merge_patch};
use coracle_api_meta::{Gvk, Gvr, Value};
use coracle_api_schema::{builtin, normalise};
use coracle_api_types::catalogue::find_kind;
use coracle_json::json;

use crate::measure::Costs;

/// Those that reject none of the seeds.
const OPTIONAL_PLUGINS: [&str; 5] = [
    "AlwaysPullImages",
    "ExtendedResourceToleration",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
    "PodTolerationRestriction",
];

/// Returns the object as it would be stored, or sets [`Costs::rejection`]. Custom resources pass unchanged.
pub fn admit(namespace: &Namespace, gvk: &Gvk, sent: Value, costs: &mut Costs) -> Option<Value> {
    run_stages(namespace, gvk, sent, costs).map_err(|why| costs.rejection = Some(why)).ok()
}

fn run_stages(namespace: &Namespace, gvk: &Gvk, sent: Value, costs: &mut Costs) -> Result<Value, String> {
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
    let mut settings = Settings::default();
    settings.select_plugins(&OPTIONAL_PLUGINS.map(str::to_owned), &[]).expect("known plugins");
    let mutate = || admission::mutate(&request, &mut object, namespace, &settings);
    costs.stage("mutating admission", mutate).ok_or(ENDED)?.map_err(|status| status.message)?;
    costs.stage("preparation", || {
        rules.default(&mut object);
        rules.prepare_for_create(&mut object);
    });
    if let Some(error) = costs.stage("validation", || rules.validate_create(&object)).ok_or(ENDED)?.first() {
        return Err(error.to_string());
    }

    costs.stage("validating admission", || {
        admission::validate(&request, &object, namespace, &settings, &mut AdmissionOutput::default())
    });
    costs.stage("quota", || quota::check(&request, &object, namespace, &namespace.quotas, &[]).is_ok());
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
    costs.stage("field tracking", || manager.update(None, &mut object.clone(), "m"));
    costs.stage("merge patch", || merge_patch(object.clone(), &sent).is_ok());
    costs.stage("strategic patch", || strategic_merge_patch(builtin(), ty, object.clone(), &sent).is_ok());
    Ok(object)
}

/// A namespace that has any service account, and warns at the strictest level of Pod Security.
pub struct Namespace {
    /// Its only LimitRange.
    pub limit_range: Arc<Value>,
    /// Its ResourceQuotas.
    pub quotas: Vec<Value>,
}

impl Default for Namespace {
    fn default() -> Self {
        let limits =
            json!([{"type": "Container", "defaultRequest": {"cpu": "1m"}}, {"type": "Pod", "min": {"cpu": "1m"}}]);
        let quota = json!({"status": {"hard": {"cpu": "1k"}, "used": {"cpu": "0"}}});
        Self { limit_range: Arc::new(json!({"spec": {"limits": limits}})), quotas: vec![quota] }
    }
}

impl Lookup for Namespace {
    fn find(&self, _: &str, resource: &str, _: &str, name: &str) -> Option<Arc<Value>> {
        let object = json!({"metadata": {"name": name, "labels": {"pod-security.kubernetes.io/warn": "restricted"}}});
        matches!(resource, "namespaces" | "serviceaccounts").then(|| Arc::new(object))
    }

    fn list(&self, _: &str, resource: &str, _: &str) -> Vec<Arc<Value>> {
        Vec::from_iter((resource == "limitranges").then(|| self.limit_range.clone()))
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
