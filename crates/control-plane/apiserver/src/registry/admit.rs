//! Admission as the registry sees it: what a write is, and the two rounds that it passes.

use std::time::Instant;

use coracle_api_meta::{Status, Value};

use super::Target;
use crate::http::Ctx;

pub(crate) use coracle_api_access::admission::Operation;

/// One write on its way through admission.
pub(crate) struct Attempt<'a> {
    pub ctx: &'a Ctx,
    pub target: &'a Target,
    pub operation: Operation,
    pub subresource: &'a str,
    /// Empty when it is yet to be made, or when all objects of a collection are deleted.
    pub name: &'a str,
    /// What such a name will begin with.
    pub generate_name: &'a str,
    pub old: Option<&'a Value>,
    pub dry_run: bool,
}

impl Attempt<'_> {
    /// About the main resource `plural` of `group`.
    pub(crate) fn is(&self, group: &str, plural: &str) -> bool {
        self.subresource.is_empty() && self.target.resource.is(group, plural)
    }

    fn took(&self, step: &'static str, started: Instant, result: &Result<(), Status>) {
        let [passed, rejected] = &self.ctx.server.metrics.admission;
        let own = if result.is_ok() { passed } else { rejected };
        own.took(step, self.operation.as_str(), started.elapsed());
    }

    /// Source: `admission.NewForbidden`.
    pub(crate) fn forbidden(&self, why: &str) -> Status {
        let name = [self.name, self.generate_name].into_iter().find(|name| !name.is_empty());
        Status::forbidden(self.target.resource.gvr(), name.unwrap_or("Unknown"), why)
    }
}

/// May change the object.
pub(crate) async fn mutate(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    let started = Instant::now();
    let result = crate::admission::mutate(attempt, object).await;
    attempt.took("admit", started, &result);
    result
}

/// May refuse. `object` is null for deletions.
pub(crate) async fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let started = Instant::now();
    let result = crate::admission::validate(attempt, object).await;
    attempt.took("validate", started, &result);
    result
}
