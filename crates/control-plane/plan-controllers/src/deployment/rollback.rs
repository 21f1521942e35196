//! Rollback to an earlier revision through the deprecated annotation.
//! Source: `pkg/controller/deployment/rollback.go`.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_plan_core::{Action, EventKind, Plan};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::Rollout;
use super::sets::{has_template, is_copied, revision};
use crate::template;

pub const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";

impl Rollout<'_> {
    /// Returns the requested revision; 0 means the previous one.
    pub(super) fn rollback_to(&self) -> Option<i64> {
        self.deployment.annotation(ROLLBACK_TO)?.parse().ok()
    }

    pub(super) fn roll_back(&self, desired: i64, plan: &mut Plan) {
        let mut updated = self.deployment.clone();
        updated.metadata.annotations.get_or_insert_default().remove(ROLLBACK_TO);
        let (kind, reason, message) = self.restore(desired, &mut updated);
        plan.push(Action::update(&updated));
        plan.push(Action::event(self.deployment, kind, reason, message));
    }

    fn last_revision(&self) -> i64 {
        let mut revisions: Vec<i64> = self.all().map(|set| revision(set)).collect();
        revisions.sort();
        revisions.iter().rev().nth(1).copied().unwrap_or_default()
    }

    /// Copies the revision's template and annotations to the Deployment. Returns the event to emit.
    fn restore(&self, desired: i64, updated: &mut Deployment) -> (EventKind, &'static str, String) {
        let not_found = |message: &str| (EventKind::Warning, "DeploymentRollbackRevisionNotFound", message.to_owned());
        let desired = if desired == 0 { self.last_revision() } else { desired };
        if desired == 0 {
            return not_found("Unable to find last revision.");
        }
        let is_desired = |set: &&Arc<ReplicaSet>| revision(set) == desired;
        let Some(set) = self.all().find(is_desired) else {
            return not_found("Unable to find the revision to rollback to.");
        };
        let name = self.deployment.name();
        let earlier = set.spec.template.as_ref();
        let Some(earlier) = earlier.filter(|_| !has_template(set, &self.spec.template)) else {
            let message = format!("The rollback revision contains the same template as current deployment {name:?}");
            return (EventKind::Warning, "DeploymentRollbackTemplateUnchanged", message);
        };
        updated.spec.template = template::without_hash(earlier);
        let annotations = updated.metadata.annotations.get_or_insert_default();
        annotations.retain(|key, _| !is_copied(key));
        let copied = set.metadata.annotations.iter().flatten().filter(|(key, _)| is_copied(key));
        annotations.extend(copied.map(|(key, value)| (key.clone(), value.clone())));
        (EventKind::Normal, "DeploymentRollback", format!("Rolled back deployment {name:?} to revision {desired}"))
    }
}
