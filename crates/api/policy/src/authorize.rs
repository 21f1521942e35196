//! The `authorizer` variable.

use std::{fmt, sync::Arc};

use coracle_api_cel::{EvalError, Host, Meter, Val};

use crate::Request;

/// An authorization check made by an expression, for the user or a service account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AuthorizerQuery {
    /// Namespace and name of the service account to check instead of the user.
    pub service_account: Option<(String, String)>,
    /// The path of a non-resource URL.
    pub path: String,
    /// The API group; empty for the core group.
    pub group: String,
    /// The plural name, such as `pods`.
    pub resource: String,
    /// Empty for the main resource.
    pub subresource: String,
    /// Empty for cluster-scoped resources, and for requests across all namespaces.
    pub namespace: String,
    /// Empty if the request is not about one object.
    pub name: String,
    /// In query string syntax; empty for none.
    pub field_selector: String,
    /// In query string syntax; empty for none.
    pub label_selector: String,
    /// The argument of `check()`, such as `create`.
    pub verb: String,
}

/// The result of an authorization check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthorizerDecision {
    /// The result of `allowed()`.
    pub allowed: bool,
    /// The authorizer's explanation; may be empty.
    pub reason: String,
    /// An error from the authorizer.
    pub error: Option<String>,
}

/// Answers the checks of an expression. It is called synchronously, during evaluation.
pub type AuthorizeFn<'a> = &'a (dyn Fn(&AuthorizerQuery) -> AuthorizerDecision + Sync);

/// Cost of one authorization check.
const CHECK_COST: u64 = 350_000;

pub(crate) fn authorizer<'a>(authorize: AuthorizeFn<'a>, request: &Request<'_>) -> Val<'a> {
    let request_resource = AuthorizerQuery {
        group: request.resource.group.clone(),
        resource: request.resource.resource.clone(),
        subresource: request.subresource.to_owned(),
        namespace: request.namespace.to_owned(),
        name: request.name.to_owned(),
        ..AuthorizerQuery::default()
    };
    Val::Host(Arc::new(CheckBuilder {
        authorizer: Authorizer(authorize),
        query: AuthorizerQuery::default(),
        request_resource: Some(request_resource),
        decision: None,
    }))
}

#[derive(Clone, Copy)]
struct Authorizer<'a>(AuthorizeFn<'a>);

impl fmt::Debug for Authorizer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("authorizer")
    }
}

#[derive(Debug, Clone)]
struct CheckBuilder<'a> {
    authorizer: Authorizer<'a>,
    query: AuthorizerQuery,
    /// The resource of the request, for `authorizer.requestResource`.
    request_resource: Option<AuthorizerQuery>,
    decision: Option<AuthorizerDecision>,
}

impl<'a> Host<'a> for CheckBuilder<'a> {
    fn field(&self, name: &str, _: &mut Meter) -> Result<Val<'a>, EvalError> {
        match (name, &self.request_resource) {
            ("requestResource", Some(request_resource)) => Ok(Val::Host(Arc::new(Self {
                query: request_resource.clone(),
                request_resource: None,
                ..self.clone()
            }))),
            _ => Err(EvalError::NoKey(name.to_owned())),
        }
    }

    fn call(&self, name: &str, args: &[Val<'a>], meter: &mut Meter) -> Result<Val<'a>, EvalError> {
        let text = |index: usize| match args.get(index) {
            Some(Val::Str(text)) => Ok(text.to_string()),
            _ => Err(EvalError::Overload),
        };
        if let Some(AuthorizerDecision { allowed, reason, error }) = &self.decision {
            return match name {
                "allowed" => Ok(Val::Bool(*allowed)),
                "reason" => Ok(Val::Str(reason.clone().into())),
                "errored" => Ok(Val::Bool(error.is_some())),
                "error" => Ok(Val::Str(error.clone().unwrap_or_default().into())),
                _ => Err(EvalError::Overload),
            };
        }
        let mut next = self.clone();
        next.request_resource = None;
        let query = &mut next.query;
        match name {
            "path" => query.path = text(0)?,
            "group" => query.group = text(0)?,
            "resource" => query.resource = text(0)?,
            "subresource" => query.subresource = text(0)?,
            "namespace" => query.namespace = text(0)?,
            "name" => query.name = text(0)?,
            "serviceAccount" => query.service_account = Some((text(0)?, text(1)?)),
            "fieldSelector" => query.field_selector = text(0)?,
            "labelSelector" => query.label_selector = text(0)?,
            "check" => {
                query.verb = text(0)?;
                meter.charge(CHECK_COST)?;
                next.decision = Some((self.authorizer.0)(&next.query));
            }
            _ => return Err(EvalError::Overload),
        }
        Ok(Val::Host(Arc::new(next)))
    }
}
