//! The registry's interface to admission: the request attributes, and the mutating and validating phases.

use std::time::Instant;

use coracle_api_meta::{Status, Value};

use super::Target;
use crate::http::Ctx;

pub(crate) use coracle_api_access::admission::Operation;

/// The attributes of a request under admission.
pub(crate) struct Attempt<'a> {
    pub ctx: &'a Ctx,
    pub target: &'a Target,
    pub operation: Operation,
    pub subresource: &'a str,
    /// Empty if the name is yet to be generated, and for `deletecollection`.
    pub name: &'a str,
    /// The prefix of a name that is yet to be generated.
    pub generate_name: &'a str,
    pub old: Option<&'a Value>,
    pub dry_run: bool,
}

impl Attempt<'_> {
    /// Returns whether the request is for this resource itself, not a subresource.
    pub(crate) fn is(&self, group: &str, plural: &str) -> bool {
        self.subresource.is_empty() && self.target.resource.is(group, plural)
    }

    fn took(&self, step: &'static str, started: Instant, result: &Result<(), Status>) {
        let [passed, rejected] = &self.ctx.server.metrics.admission;
        let durations = if result.is_ok() { passed } else { rejected };
        durations.took(step, self.operation.as_str(), started.elapsed());
    }

    /// Source: `admission.NewForbidden`.
    pub(crate) fn forbidden(&self, message: &str) -> Status {
        let name = [self.name, self.generate_name].into_iter().find(|name| !name.is_empty());
        Status::forbidden(self.target.resource.gvr(), name.unwrap_or("Unknown"), message)
    }
}

/// Runs mutating admission.
pub(crate) async fn mutate(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    let started = Instant::now();
    let result = crate::admission::mutate(attempt, object).await;
    attempt.took("admit", started, &result);
    result
}

/// Runs validating admission. `object` is null for deletions.
pub(crate) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let started = Instant::now();
    let result = crate::admission::validate(attempt, object).await;
    attempt.took("validate", started, &result);
    result
}
