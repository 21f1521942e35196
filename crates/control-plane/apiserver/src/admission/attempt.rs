//! The attributes of a request under admission.

use std::time::Duration;

use coracle_api_meta::{Status, Value};

use super::{Chain, Operation};
use crate::request::{RequestCtx, limits};
use crate::storage::resources::Target;

/// The attributes of a request under admission.
pub(crate) struct Attempt<'a> {
    pub ctx: &'a RequestCtx,
    pub chain: &'a Chain,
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

    /// Returns the time left until the request's deadline.
    pub(super) fn time_left(&self) -> Duration {
        limits::time_left(self.ctx, self.chain.config.options.request_timeout)
    }

    /// Source: `admission.NewForbidden`.
    pub(crate) fn forbidden(&self, message: &str) -> Status {
        let name = [self.name, self.generate_name].into_iter().find(|name| !name.is_empty());
        Status::forbidden(self.target.resource.gvr(), name.unwrap_or("Unknown"), message)
    }
}
