//! Conflicts and other errors of server-side apply.

use coracle_api_meta::{Cause, FieldPath, Status, StatusDetails, go_quote, reason};

use super::entries::{ManagerId, Operation};
use crate::fields::FieldSet;

/// Size limit for reported conflicts. There can be very many, each repeating a long field name.
const REPORTED_BYTES_MAX: usize = 1024 * 1024;

/// Managers, in order, with their fields that an apply would change.
pub(super) type ConflictingFields = Vec<(ManagerId, FieldSet)>;

/// A field that another manager owns and the apply would change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// As formatted in messages: `"kubectl-client-side-apply" using apps/v1`.
    pub manager: String,
    /// `.spec.replicas`
    pub field: String,
}

impl ApplyError {
    pub(super) fn conflicts(conflicting: ConflictingFields) -> Self {
        let mut conflicts = Vec::new();
        let mut reported_bytes = 0;
        for (id, fields) in conflicting {
            let manager = format_manager(&id);
            fields.for_each_path_string(&FieldPath::default(), &mut |field| {
                if reported_bytes < REPORTED_BYTES_MAX {
                    reported_bytes += manager.len() + field.as_str().len();
                    conflicts.push(Conflict { manager: manager.clone(), field: field.as_str().to_owned() });
                }
            });
        }
        Self::Conflicts(conflicts)
    }
}

fn format_manager(id: &ManagerId) -> String {
    let mut text = go_quote(&id.manager);
    if !id.subresource.is_empty() {
        text.push_str(" with subresource ");
        text.push_str(&go_quote(&id.subresource));
    }
    if id.operation == Operation::Update {
        text.push_str(" using ");
        text.push_str(&id.api_version);
    }
    text
}

/// The reason an apply was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Other managers own fields that it would change: 409.
    #[error("{}", conflicts_text(.0))]
    Conflicts(Vec<Conflict>),
    /// 400.
    #[error("{0}")]
    BadRequest(String),
    /// An error that upstream reports as 500 without a reason, such as an unknown field.
    #[error("{0}")]
    Failed(String),
}

impl ApplyError {
    /// Returns the response for the apply request.
    #[must_use]
    pub fn status(&self) -> Status {
        match self {
            Self::Conflicts(conflicts) => {
                let mut status = Status::failure(409, reason::CONFLICT, self.to_string());
                let causes = conflicts.iter().map(|conflict| Cause {
                    reason: "FieldManagerConflict".to_owned(),
                    message: format!("conflict with {}", conflict.manager),
                    field: conflict.field.clone(),
                });
                status.details = Some(StatusDetails { causes: causes.collect(), ..StatusDetails::default() });
                status
            }
            Self::BadRequest(message) => Status::bad_request(message.clone()),
            Self::Failed(message) => Status::failure(500, "", message.clone()),
        }
    }
}

fn conflicts_text(conflicts: &[Conflict]) -> String {
    if let [one] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {}: {}", one.manager, one.field);
    }
    let mut lines = Vec::with_capacity(conflicts.len() + 1);
    for group in conflicts.chunk_by(|left, right| left.manager == right.manager) {
        lines.extend(group.first().map(|first| format!("conflicts with {}:", first.manager)));
        lines.extend(group.iter().map(|conflict| format!("- {}", conflict.field)));
    }
    format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
}
