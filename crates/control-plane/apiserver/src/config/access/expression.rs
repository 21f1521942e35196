//! CEL expressions in configuration files: compiled once, evaluated per token or request.

use std::sync::Arc;

use coracle_api_cel::{CALL_COST_MAX, Env, Meter, ObjectType, Program, REQUEST_BYTES_MAX, Ty, Val, compile};
use coracle_api_meta::{FieldError, FieldPath, Value};

/// A compiled expression over one variable.
#[derive(Debug, Clone)]
pub(crate) struct Expression {
    pub source: String,
    variable: &'static str,
    program: Program,
}

#[derive(Debug)]
struct DeclaredType {
    name: &'static str,
    fields: Vec<(&'static str, Ty)>,
}

impl ObjectType for DeclaredType {
    fn name(&self) -> &str {
        self.name
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.iter().find(|(field_name, _)| *field_name == name).map(|(_, ty)| ty.clone())
    }
}

/// Returns the declared type of a variable, so that type errors surface at load time instead of at request time.
/// Source: `apiserver/pkg/authorization/cel/compile.go`, `authentication/cel/compile.go`.
fn type_of(variable: &str) -> Ty {
    let object = |name, fields| Ty::Object(Arc::new(DeclaredType { name, fields }));
    let strings = || Ty::list(Ty::text(), REQUEST_BYTES_MAX);
    let extra = || ("extra", Ty::map(Ty::text(), strings(), REQUEST_BYTES_MAX));
    match variable {
        "user" => object(
            "kubernetes.UserInfo",
            vec![("username", Ty::text()), ("uid", Ty::text()), ("groups", strings()), extra()],
        ),
        "request" => {
            let fields = |names: &[&'static str]| names.iter().map(|name| (*name, Ty::text())).collect::<Vec<_>>();
            let requirement = |name| {
                let mut requirement_fields = fields(&["key", "operator"]);
                requirement_fields.push(("values", strings()));
                object(name, requirement_fields)
            };
            let selector = |name, requirement| {
                let requirements = Ty::list(requirement, REQUEST_BYTES_MAX);
                object(name, vec![("rawSelector", Ty::text()), ("requirements", requirements)])
            };
            let mut resource = fields(&["namespace", "verb", "group", "version", "resource", "subresource", "name"]);
            let by_field =
                selector("kubernetes.FieldSelectorAttributes", requirement("kubernetes.FieldSelectorRequirement"));
            let by_label =
                selector("kubernetes.LabelSelectorAttributes", requirement("kubernetes.LabelSelectorRequirement"));
            resource.extend([("fieldSelector", by_field), ("labelSelector", by_label)]);
            let mut request = fields(&["user", "uid"]);
            request.extend([
                ("groups", strings()),
                extra(),
                ("resourceAttributes", object("kubernetes.ResourceAttributes", resource)),
                ("nonResourceAttributes", object("kubernetes.NonResourceAttributes", fields(&["path", "verb"]))),
            ]);
            object("kubernetes.SubjectAccessReviewSpec", request)
        }
        // Claims have no schema.
        _ => Ty::map(Ty::text(), Ty::Dyn, REQUEST_BYTES_MAX),
    }
}

/// The required result type of an expression. Types other than bool are checked at evaluation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResultType {
    Bool,
    Any,
}

impl Expression {
    pub(crate) fn compile(
        source: &str,
        variable: &'static str,
        result_type: ResultType,
        path: &FieldPath,
    ) -> Result<Self, FieldError> {
        let env = Env::default().with(variable, type_of(variable));
        let program = compile(source, &env)
            .map_err(|error| FieldError::invalid(path, source, format!("compilation failed: {error}")))?;
        if result_type == ResultType::Bool && !matches!(program.ty, Ty::Bool | Ty::Dyn) {
            return Err(FieldError::invalid(path, source, "must evaluate to bool"));
        }
        Ok(Self { source: source.to_owned(), variable, program })
    }

    /// Evaluates the expression and returns its value as JSON.
    pub(crate) fn eval(&self, value: &Value) -> Result<Value, String> {
        let mut meter = Meter::new(CALL_COST_MAX);
        let variables = [(self.variable, Val::from_json(value, &Ty::Dyn))];
        let result = self.program.eval(&variables, &mut meter).map_err(|error| self.failed(&error.to_string()))?;
        result.to_json().ok_or_else(|| self.failed("the value has no JSON"))
    }

    /// Evaluates a boolean expression. Any other result type is an error.
    pub(crate) fn holds(&self, value: &Value) -> Result<bool, String> {
        self.eval(value)?.as_bool().ok_or_else(|| self.failed("the value is no bool"))
    }

    fn failed(&self, message: &str) -> String {
        format!("expression '{}' resulted in error: {message}", self.source)
    }

    /// Returns whether the expression selects `claim` as a field of `claims`.
    pub(crate) fn names_claim(&self, claim: &str) -> bool {
        ["claims.", "claims.?"].iter().any(|prefix| {
            let requested = format!("{prefix}{claim}");
            self.source.match_indices(&requested).any(|(index, _)| {
                let next = self.source.get(index + requested.len()..).and_then(|rest| rest.chars().next());
                !next.is_some_and(|c| c.is_alphanumeric() || c == '_')
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_errors_are_found_at_compile_time() {
        let read = |source: &str, variable| {
            Expression::compile(source, variable, ResultType::Bool, &FieldPath::new("x")).is_ok()
        };
        for valid in [
            "has(request.resourceAttributes) && request.resourceAttributes.namespace == 'a'",
            "request.user.startsWith('a') && 'b' in request.groups && request.extra['k'].exists(v, v == 'a')",
            "request.resourceAttributes.labelSelector.requirements.exists(r, r.key == 'a' && 'b' in r.values)",
            "has(request.nonResourceAttributes) && request.nonResourceAttributes.path == '/healthz'",
        ] {
            assert!(read(valid, "request"), "{valid}");
        }
        for bad in
            ["request.foo == 'a'", "request.user", "request.resourceAttributes.namespace == 5", "request.groups == 'a'"]
        {
            assert!(!read(bad, "request"), "{bad}");
        }
        assert!(read("user.username != '' && !user.groups.exists(g, g.startsWith('system:'))", "user"));
        assert!(!read("user.username == 1", "user") && !read("user.foo == 'a'", "user"));
        assert!(read("claims.email_verified == true && claims['a'] == 5 && has(claims.b)", "claims"));
    }
}
