//! MutatingAdmissionPolicy.
//!
//! Source: `k8s.io/apiserver/pkg/admission/plugin/policy/mutating`.

use std::sync::Arc;

use coracle_api_cel::{Env, ObjectType, Objects, REQUEST_COST_MAX, Ty, Val, unescape};
use coracle_api_meta::Value;
use coracle_api_schema::{Schemas, TypeId};

use crate::{
    Conditions, MatchResult, PolicyError, Request,
    input::{Expression, Input, composed, environment, request_value},
};

/// A compiled policy.
#[derive(Debug, Clone)]
pub struct MutatingPolicy {
    /// Whether errors deny the request (`failurePolicy: Fail`).
    pub fail_closed: bool,
    /// Whether to run again after later mutations (`reinvocationPolicy: IfNeeded`).
    pub reinvoke: bool,
    compile_error: Option<PolicyError>,
    conditions: Conditions,
    variables: Vec<(String, Expression)>,
    mutations: Vec<Mutation>,
}

#[derive(Debug, Clone)]
enum Mutation {
    Apply(Expression),
    JsonPatch(Expression),
}

/// `Object...{}` and `JSONPatch{}` with arbitrary fields, which are checked when the result is merged.
#[derive(Debug)]
struct DynamicObjectType(String);

impl ObjectType for DynamicObjectType {
    fn name(&self) -> &str {
        &self.0
    }

    fn field(&self, _: &str) -> Option<Ty> {
        Some(Ty::Dyn)
    }
}

pub(crate) fn objects() -> Objects {
    Arc::new(|name: &str| {
        let declared = name == "JSONPatch" || name == "Object" || name.starts_with("Object.");
        declared.then(|| Arc::new(DynamicObjectType(name.to_owned())) as Arc<dyn ObjectType>)
    })
}

impl MutatingPolicy {
    /// Compiles a policy. Compile errors are reported when it is evaluated.
    #[must_use]
    pub fn compile(policy: &Value) -> Self {
        let spec = &policy["spec"];
        let env = Env { objects: Some(objects()), ..environment(spec["paramKind"].is_object()) };
        let mut compile_error = None;
        let mut record_error = |error: PolicyError| compile_error = compile_error.take().or(Some(error));
        let conditions = Conditions::with(&spec["matchConditions"], &env).map_err(|(_, error)| record_error(error));
        let variables = composed(spec, &env).map_err(&mut record_error);
        let mutations = spec["mutations"].as_array().into_iter().flatten().map(|mutation| {
            let source = |key: &str| mutation[key]["expression"].as_str().unwrap_or_default();
            if mutation["patchType"] == "JSONPatch" {
                Expression::compile(source("jsonPatch"), &env).map(Mutation::JsonPatch)
            } else {
                Expression::compile(source("applyConfiguration"), &env).map(Mutation::Apply)
            }
        });
        let mutations = mutations.collect::<Result<_, _>>().map_err(&mut record_error);
        Self {
            fail_closed: spec["failurePolicy"] != "Ignore",
            reinvoke: spec["reinvocationPolicy"] == "IfNeeded",
            conditions: conditions.unwrap_or_default(),
            variables: variables.unwrap_or_default(),
            mutations: mutations.unwrap_or_default(),
            compile_error,
        }
    }

    /// Returns the request's object after the policy's mutations, or `None` if the policy does not apply. With
    /// `failurePolicy: Ignore`, a failed mutation is skipped.
    ///
    /// `decode` reads the result of each mutation as an object of the kind, with its defaults, or says why it is none.
    pub fn evaluate(
        &self,
        request: &Request<'_>,
        params: Option<&Value>,
        schemas: &Schemas,
        ty: TypeId,
        decode: &dyn Fn(Value) -> Result<Value, String>,
    ) -> Result<Option<Value>, PolicyError> {
        if let Some(error) = &self.compile_error {
            return Err(error.clone());
        }
        let Some(object) = request.object else { return Ok(None) };
        let request_json = request_value(request);
        match self.conditions.evaluate_input(&Input::new(request, &request_json, params, &self.variables)) {
            MatchResult::Match => {}
            MatchResult::Skip => return Ok(None),
            MatchResult::Failed(error) => return Err(PolicyError::Patch(error)),
        }
        let mut current = object.clone();
        for mutation in &self.mutations {
            let changed = {
                // Each mutation sees the result of the previous ones.
                let request = Request { object: Some(&current), ..*request };
                let input = Input::new(&request, &request_json, params, &self.variables);
                apply(mutation, &input, &current, schemas, ty)
            };
            let undecodable = match mutation {
                Mutation::Apply(_) => PolicyError::Patch,
                Mutation::JsonPatch(_) => PolicyError::Decode,
            };
            match changed.and_then(|changed| decode(changed).map_err(undecodable)) {
                Ok(changed) => current = changed,
                Err(error) if self.fail_closed || matches!(error, PolicyError::Decode(_)) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(Some(current))
    }
}

/// Maximum depth of one mutation's result. Each can wrap the previous result, and the depth of a custom resource is
/// checked only at the end.
const DEPTH_MAX: usize = 128;

fn apply(
    mutation: &Mutation,
    input: &Input<'_>,
    object: &Value,
    schemas: &Schemas,
    ty: TypeId,
) -> Result<Value, PolicyError> {
    let (Mutation::Apply(expression) | Mutation::JsonPatch(expression)) = mutation;
    let mut cost_left = REQUEST_COST_MAX;
    let value = expression.eval(input, &mut cost_left)?;
    // Convert first, because this rejects values that are too large to traverse.
    let json =
        value.to_json().ok_or_else(|| PolicyError::Patch("unsupported return type from expression".to_owned()))?;
    if matches!(mutation, Mutation::Apply(_))
        && let Some(detail) = type_name_mismatch(&value, "Object")
    {
        return Err(PolicyError::Patch(format!("type mismatch: {detail}")));
    }
    let mut value = json;
    if !value.is_within_depth(DEPTH_MAX) {
        return Err(PolicyError::Patch("exceeded max depth".to_owned()));
    }
    match mutation {
        Mutation::Apply(_) => {
            let Some(fields) = value.as_object_mut() else {
                return Err(PolicyError::Patch(
                    "unsupported return type from ApplyConfiguration expression".to_owned(),
                ));
            };
            // A configuration always has the kind of its object.
            fields.retain(|name, _| name != "apiVersion" && name != "kind");
            coracle_api_merge::merge_configuration(schemas, ty, object, &value)
                .map_err(|error| PolicyError::Patch(format!("error applying patch: {error}")))
        }
        Mutation::JsonPatch(_) => match coracle_api_merge::json_patch(object.clone(), &value) {
            // A failed `test` means that the patch does not apply to this object.
            Err(coracle_api_merge::PatchError::TestFailed(_)) => Ok(object.clone()),
            patched => patched.map_err(|error| PolicyError::Patch(format!("JSON Patch: {error}"))),
        },
    }
}

/// Returns an error if an object's type name differs from the field path that leads to it.
/// Source: `CheckTypeNamesMatchFieldPathNames`.
fn type_name_mismatch(value: &Val<'_>, path: &str) -> Option<String> {
    match value {
        Val::Object(object) => {
            let (name, fields) = &**object;
            if name.split('.').map(unescape).collect::<Vec<_>>().join(".") != path {
                return Some(format!(
                    "unexpected type name {name:?}, expected {path:?}, which matches field name path from root Object type"
                ));
            }
            fields.iter().find_map(|(field, value)| type_name_mismatch(value, &format!("{path}.{field}")))
        }
        Val::List(items) => items.iter().find_map(|item| type_name_mismatch(item, path)),
        Val::Map(entries) => entries.iter().find_map(|(_, value)| type_name_mismatch(value, path)),
        _ => None,
    }
}
