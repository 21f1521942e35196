//! Expressions of configurations: compiled once, evaluated per token or request.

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
struct Described {
    name: &'static str,
    fields: Vec<(&'static str, Ty)>,
}

impl ObjectType for Described {
    fn name(&self) -> &str {
        self.name
    }

    fn field(&self, name: &str) -> Option<Ty> {
        self.fields.iter().find(|(own, _)| *own == name).map(|(_, ty)| ty.clone())
    }
}

/// Slips are found when a configuration is read, not when somebody asks for something.
/// Source: `apiserver/pkg/authorization/cel/compile.go`, `authentication/cel/compile.go`.
fn type_of(variable: &str) -> Ty {
    let object = |name, fields| Ty::Object(Arc::new(Described { name, fields }));
    let texts = || Ty::list(Ty::text(), REQUEST_BYTES_MAX);
    let extra = || ("extra", Ty::map(Ty::text(), texts(), REQUEST_BYTES_MAX));
    match variable {
        "user" => object(
            "kubernetes.UserInfo",
            vec![("username", Ty::text()), ("uid", Ty::text()), ("groups", texts()), extra()],
        ),
        "request" => {
            let fields = |names: &[&'static str]| names.iter().map(|name| (*name, Ty::text())).collect::<Vec<_>>();
            let requirement = |name| {
                let mut of_one = fields(&["key", "operator"]);
                of_one.push(("values", texts()));
                object(name, of_one)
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
                ("groups", texts()),
                extra(),
                ("resourceAttributes", object("kubernetes.ResourceAttributes", resource)),
                ("nonResourceAttributes", object("kubernetes.NonResourceAttributes", fields(&["path", "verb"]))),
            ]);
            object("kubernetes.SubjectAccessReviewSpec", request)
        }
        // Whatever an issuer says.
        _ => Ty::map(Ty::text(), Ty::Dyn, REQUEST_BYTES_MAX),
    }
}

/// What an expression must give. What else than booleans is asked for is known when there is a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gives {
    Bool,
    Any,
}

impl Expression {
    pub(crate) fn compile(
        source: &str,
        variable: &'static str,
        gives: Gives,
        path: &FieldPath,
    ) -> Result<Self, FieldError> {
        let env = Env::default().with(variable, type_of(variable));
        let program = compile(source, &env)
            .map_err(|error| FieldError::invalid(path, source, format!("compilation failed: {error}")))?;
        if gives == Gives::Bool && !matches!(program.ty, Ty::Bool | Ty::Dyn) {
            return Err(FieldError::invalid(path, source, "must evaluate to bool"));
        }
        Ok(Self { source: source.to_owned(), variable, program })
    }

    /// The value of the expression as JSON.
    pub(crate) fn eval(&self, value: &Value) -> Result<Value, String> {
        let mut meter = Meter::new(CALL_COST_MAX);
        let variables = [(self.variable, Val::of(value, &Ty::Dyn))];
        let result = self.program.eval(&variables, &mut meter).map_err(|error| self.failed(&error.to_string()))?;
        result.to_json().ok_or_else(|| self.failed("the value has no JSON"))
    }

    /// Whether it holds; only booleans do.
    pub(crate) fn holds(&self, value: &Value) -> Result<bool, String> {
        self.eval(value)?.as_bool().ok_or_else(|| self.failed("the value is no bool"))
    }

    fn failed(&self, why: &str) -> String {
        format!("expression '{}' resulted in error: {why}", self.source)
    }

    /// Whether the expression names this claim as a field.
    pub(crate) fn names_claim(&self, claim: &str) -> bool {
        ["claims.", "claims.?"].iter().any(|prefix| {
            let wanted = format!("{prefix}{claim}");
            self.source.match_indices(&wanted).any(|(at, _)| {
                let next = self.source.get(at + wanted.len()..).and_then(|rest| rest.chars().next());
                !next.is_some_and(|c| c.is_alphanumeric() || c == '_')
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_found_when_a_configuration_is_read() {
        let read =
            |source: &str, variable| Expression::compile(source, variable, Gives::Bool, &FieldPath::new("x")).is_ok();
        for good in [
            "has(request.resourceAttributes) && request.resourceAttributes.namespace == 'a'",
            "request.user.startsWith('a') && 'b' in request.groups && request.extra['k'].exists(v, v == 'a')",
            "request.resourceAttributes.labelSelector.requirements.exists(r, r.key == 'a' && 'b' in r.values)",
            "has(request.nonResourceAttributes) && request.nonResourceAttributes.path == '/healthz'",
        ] {
            assert!(read(good, "request"), "{good}");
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
