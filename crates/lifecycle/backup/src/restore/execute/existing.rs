//! The steps that change or delete what exists in a namespace.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{DeleteParams, ListParams, Preconditions};
use coracle_json::{Value, json};
use coracle_plan_recreate::{owners, remove};
use coracle_plan_restore::item::without_operators_finalizers;
use coracle_plan_restore::{Action, Dependent, Item};

use super::{Executor, WAIT_TIME_MAX, wait_for, wait_until};
use crate::restore::observe::{api_of, current};
use crate::wait;

/// How often an operator may change an object between the removal of its finalizers and its deletion.
const CONFLICTS_MAX: usize = 20;
/// How long a webhook's cache may take to learn of a deletion.
const ADMISSION_LAG_MAX: Duration = Duration::from_secs(2);
/// A tenant chooses the grace period.
const GRACE_SECONDS_MAX: u64 = 3600;

impl Executor<'_> {
    pub(super) fn stop_all(&self, pods: &[Item]) -> Result<()> {
        let Some(first) = pods.first() else { return Ok(()) };
        for pod in pods {
            self.begin_removal(pod, false)?;
        }

        let grace = pods.iter().filter_map(|pod| pod.value["spec"]["terminationGracePeriodSeconds"].as_u64()).max();
        let time_max = WAIT_TIME_MAX + Duration::from_secs(grace.unwrap_or(0).min(GRACE_SECONDS_MAX));
        let uids = BTreeSet::from_iter(pods.iter().map(|pod| pod.value.uid()));
        let mut left = Vec::new();
        let stopped = wait_for(time_max, || {
            left = wait(api_of(self.client, first).list(&ListParams::default()))?;
            left.retain(|pod| uids.contains(pod.uid()));
            Ok(left.is_empty())
        });
        stopped.with_context(|| format!("{} still exist", Vec::from_iter(left.iter().map(Value::name)).join(", ")))
    }

    /// An `item` without a UID stands for any object of its name.
    fn remove(&self, item: &Item, orphans: bool) -> Result<()> {
        let Some(uid) = self.begin_removal(item, orphans)? else { return Ok(()) };
        self.await_removal(item, &uid)
    }

    pub(super) fn await_removal(&self, item: &Item, uid: &str) -> Result<()> {
        wait_until(|| Ok(current(self.client, item)?.is_none_or(|found| found.uid() != uid)))
    }

    pub(super) fn revert(&mut self, item: &Item, patch: &Value, otherwise: Option<&Action>) -> Result<()> {
        let api = api_of(self.client, item);
        let mut wanted = item.value.clone();
        remove(&mut wanted, "", &["status"]);

        let refusal = match wait(coracle_recreate::overwrite(&api, &wanted, patch.clone())) {
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) if is_refusal(&error) => error,
            reverted => {
                reverted?.losses.iter().for_each(|loss| self.plan.report.lose(format!("{} {loss}", item.label())));
                let Some(status) = patch.get("status") else { return Ok(()) };
                return self.patch_status(item, json!({"status": status}));
            }
        };

        // A field may be immutable. The server finds that the name is taken only after admission and validation.
        owners::forget(&mut wanted, &|_| true);
        let is_valid = || wait(coracle_recreate::create(&api, &wanted, true)).is_err_and(|it| it.is_already_exists());
        match otherwise {
            Some(Action::Remove { item, orphans }) if is_valid() => self.remove(item, *orphans),
            // The pods must not start with it.
            Some(_) if !item.value.namespace().is_empty() => Err(refusal.into()),
            _ => {
                self.plan.report.lose(format!("{} stays as it is: {refusal}", item.label()));
                Ok(())
            }
        }
    }

    /// Creates an owner that admission has refused, while more and more of its dependents are out of the way.
    pub(super) fn create_before_dependents(
        &mut self,
        owner: &Item,
        uid: &str,
        overwrite: Option<&Value>,
        refusal: anyhow::Error,
    ) -> Result<()> {
        let dependents = self.plan.dependents.remove(uid).unwrap_or_default();
        let mut removed = Vec::<&Dependent>::new();
        let mut outcome = Err(refusal);
        for group in dependents.chunk_by(|one, next| one.item.collection == next.item.collection) {
            removed.extend(group);
            if group.iter().try_for_each(|dependent| self.remove(&dependent.item, true)).is_err() {
                break;
            }

            let is_decided = wait_for(ADMISSION_LAG_MAX, || {
                outcome = self.create(owner, uid, overwrite);
                Ok(!outcome.as_ref().is_err_and(was_refused))
            });
            if is_decided.is_ok() {
                break;
            }
        }

        let count = self.plan.report.created;
        for Dependent { item, uid, overwrite } in removed.into_iter().rev() {
            if let Err(error) = self.create(item, uid, Some(overwrite)) {
                self.plan.report.fail(format!("create {}: {error:#}", item.label()));
            }
        }
        self.plan.report.created = count;
        outcome
    }

    /// Returns the UID of the object whose deletion has begun, or `None` if it was gone.
    pub(super) fn begin_removal(&self, item: &Item, orphans: bool) -> Result<Option<String>> {
        for _ in 0..CONFLICTS_MAX {
            let Some(found) = current(self.client, item)? else { return Ok(None) };
            if !["", found.uid()].contains(&item.value.uid()) {
                return Ok(None);
            }

            match self.delete_version(item, &found, orphans) {
                Err(error) if error.is_conflict() || error.is_not_found() => {}
                Err(error) => return Err(error.into()),
                Ok(true) => return Ok(Some(found.uid().to_owned())),
                Ok(false) => {}
            }
        }
        bail!("another program keeps changing it")
    }

    /// Takes the next step towards the deletion of this version of an object. Returns whether that was the last.
    fn delete_version(&self, item: &Item, found: &Value, orphans: bool) -> coracle_client::Result<bool> {
        let version = found.resource_version();
        if let Some(finalizers) = without_operators_finalizers(found) {
            self.patch(item, json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}}))?;
            return Ok(false);
        }

        // An operator may add its finalizer again.
        let resource_version = item.is_custom().then(|| version.to_owned());
        let preconditions = Some(Preconditions { uid: Some(found.uid().to_owned()), resource_version });
        let policy = if orphans { "Orphan" } else { "Background" };
        let params = DeleteParams { preconditions, ..DeleteParams::default() }.propagation(policy);
        wait(api_of(self.client, item).delete(item.value.name(), &params)).map(|_| true)
    }
}

/// Returns whether a request has failed in admission or validation.
pub(super) fn was_refused(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(is_refusal)
}

fn is_refusal(error: &coracle_client::Error) -> bool {
    error.status().is_some_and(|status| matches!(status.code, 400 | 403 | 422))
}
