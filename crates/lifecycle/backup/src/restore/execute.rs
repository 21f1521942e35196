//! Runs the steps of a [`Plan`] against a running cluster.

mod existing;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_client::{Client, DeleteParams, ListParams, Patch, PatchParams};
use coracle_json::{Value, json};
use coracle_plan_recreate::owners;
use coracle_plan_restore::{Action, Item, Plan, Report, Step, Transfer};
use coracle_volumes::{Group, Placement, Sink as _, VolumeId};

use super::observe::{api_of, current};
use super::transfer::Delivery;
use crate::{Backup, LocalVolume, remote, wait};

/// How long a controller or a node may take to act on a change.
const WAIT_TIME_MAX: Duration = Duration::from_secs(120);
/// After this time, no further pod of a namespace is stopped, so that the other namespaces get their turn.
const NAMESPACE_STOP_TIME_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Executor<'a> {
    backup: &'a Backup,
    client: &'a Client,
    plan: Plan,
    /// How long the pods of each namespace have taken to stop.
    stop_times: BTreeMap<String, Duration>,
}

impl Backup {
    /// Runs a plan. A step that fails is in the report. Fails only if the backup cannot be read again.
    pub fn execute(&self, client: &Client, mut plan: Plan, report: &mut Report) -> Result<()> {
        let steps = std::mem::take(&mut plan.steps);
        let mut executor = Executor { backup: self, client, plan, stop_times: BTreeMap::new() };

        let is_transfer = |step: &Step| matches!(step.action, Action::Send(_));
        let mut batches = steps.chunk_by(|one, next| (is_transfer(one) && is_transfer(next)) || one.may_overlap(next));
        let result = batches.try_for_each(|batch| executor.run(batch));
        report.append(executor.plan.report);
        result
    }
}

impl Executor<'_> {
    fn run(&mut self, steps: &[Step]) -> Result<()> {
        let mut transfers = Vec::new();
        let mut removals = Vec::new();
        for step in steps {
            if !self.plan.admits(step) {
                continue;
            }

            let outcome = match &step.action {
                Action::Send(Transfer::Claim { from, to }) => {
                    transfers.push((step, Delivery::of_claim(from, to)));
                    continue;
                }
                Action::Send(Transfer::Container { node, name }) => {
                    transfers.push((step, Delivery::of_container(node, name, node, name)));
                    continue;
                }
                Action::Send(Transfer::Copy { from, to }) => self.copy(from, to),
                Action::Create { item, uid, overwrite, copy } => {
                    let created = match self.create(item, uid, overwrite.as_ref()) {
                        Err(error) if existing::was_refused(&error) => {
                            self.create_before_dependents(item, uid, overwrite.as_ref(), error)
                        }
                        created => created,
                    };
                    let unused = copy.as_ref().filter(|_| created.is_err());
                    created.and(unused.map_or(Ok(()), |copy| self.discard(copy, item)))
                }
                Action::SetOwners(item) => self.set_owners(item),
                Action::Patch { item, patch, .. } => self.patch(item, patch.clone()).map_err(Into::into),
                Action::SetPrimary { item, patch } => self.patch_status(item, patch.clone()),
                Action::Stop(pod) => self.stop(pod),
                Action::StopAll(pods) => self.stop_all(pods),
                Action::Remove { item, orphans } => match self.begin_removal(item, *orphans) {
                    Ok(Some(uid)) => {
                        removals.push((step, item, uid));
                        continue;
                    }
                    outcome => outcome.map(drop),
                },
                Action::Revert { item, patch, otherwise } => self.revert(item, patch, otherwise.as_deref()),
                Action::Purge(item) => self.delete(item, true),
                Action::AwaitResource(item) => {
                    let params = ListParams { limit: 1, ..ListParams::default() };
                    wait_until(|| Ok(wait(api_of(self.client, item).list_page(&params)).is_ok()))
                }
                Action::AwaitQuota(quota) => {
                    wait_until(|| Ok(current(self.client, quota)?.is_some_and(|it| !it["status"]["hard"].is_null())))
                }
            };
            self.conclude(step, outcome);
        }

        for (step, item, uid) in removals {
            // After one timeout, the others would each take as long.
            if self.plan.admits(step) {
                self.conclude(step, self.await_removal(item, &uid));
            }
        }
        self.send(transfers)
    }

    fn conclude(&mut self, step: &Step, outcome: Result<()>) {
        match outcome {
            Ok(()) => step.note.iter().for_each(|note| self.plan.report.note(note)),
            Err(error) => self.plan.fail(step, &format!("{error:#}")),
        }
    }

    fn create(&mut self, item: &Item, uid: &str, overwrite: Option<&Value>) -> Result<()> {
        let api = api_of(self.client, item);
        let mut wanted = item.value.clone();
        owners::link(&mut wanted, &self.plan.uids);

        let created = match (wait(coracle_recreate::create(&api, &wanted, false)), overwrite) {
            (Err(error), Some(content)) if error.is_already_exists() => {
                wait(coracle_recreate::overwrite(&api, &wanted, content.clone()))?
            }
            (created, _) => created?,
        };

        created.losses.iter().for_each(|loss| self.plan.report.lose(format!("{} {loss}", item.label())));
        self.plan.uids.insert(uid.to_owned(), created.object.uid().to_owned());
        self.plan.report.created += 1;
        Ok(())
    }

    fn set_owners(&self, item: &Item) -> Result<()> {
        match wait(coracle_recreate::set_owners(&api_of(self.client, item), &item.value, &self.plan.uids)) {
            // Its controller has already adopted and deleted it.
            Err(error) if error.is_not_found() => Ok(()),
            result => Ok(result?),
        }
    }

    /// Deletes the PV that was filled for a PVC that could not be created. The provisioner then removes its directory.
    fn discard(&mut self, copy: &Item, claim: &Item) -> Result<()> {
        // A request whose response was lost may have succeeded.
        if current(self.client, claim)?.is_none() {
            self.patch(copy, json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}))?;
            wait(api_of(self.client, copy).delete(copy.value.name(), &DeleteParams::default()))?;
            self.plan.report.volumes = self.plan.report.volumes.saturating_sub(1);
        }
        Ok(())
    }

    fn patch(&self, item: &Item, patch: Value) -> coracle_client::Result<()> {
        let api = api_of(self.client, item);
        wait(api.patch(item.value.name(), "", &Patch::Merge(patch), &PatchParams::default())).map(drop)
    }

    fn patch_status(&self, item: &Item, patch: Value) -> Result<()> {
        let api = api_of(self.client, item);
        match wait(api.patch(item.value.name(), "status", &Patch::Merge(patch), &PatchParams::default())) {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn stop(&mut self, pod: &Item) -> Result<()> {
        let namespace = pod.value.namespace();
        let spent = self.stop_times.get(namespace).copied().unwrap_or_default();
        ensure!(spent < NAMESPACE_STOP_TIME_MAX, "the other pods of its namespace have taken too long to stop");

        let began = Instant::now();
        let stopped = self.delete(pod, false);
        self.stop_times.insert(namespace.to_owned(), spent + began.elapsed());
        stopped
    }

    /// Deletes the object that has this one's UID, and waits until it is gone.
    fn delete(&self, item: &Item, is_forced: bool) -> Result<()> {
        let uid = item.value.uid();
        let is_gone = || Ok(current(self.client, item)?.is_none_or(|found| found.uid() != uid));

        let params = DeleteParams { grace_period_seconds: is_forced.then_some(0), ..DeleteParams::uid(uid) };
        let mut deleted = wait(api_of(self.client, item).delete(item.value.name(), &params)).map(drop);
        if is_forced {
            deleted = deleted.and_then(|()| self.patch(item, json!({"metadata": {"uid": uid, "finalizers": null}})));
        }

        match deleted {
            Err(error) if !is_gone()? => Err(error.into()),
            _ => wait_until(is_gone),
        }
    }

    /// The pods of `from` keep running, and are frozen for its last changes as in a backup.
    fn copy(&mut self, from: &LocalVolume, to: &LocalVolume) -> Result<()> {
        let delivery = Delivery::of_claim(&from.name, to);
        let mut upload = Box::new(remote(self.client, &to.node).upload(&delivery.id)?);
        let group = Group::new(vec![VolumeId::Claim(from.dir.clone())], vec![from.claim.clone()]);
        remote(self.client, &from.node).download(&group)?.read(&mut |_, pass| upload.add(pass))?;

        let received = upload.commit(&Placement { capacity: to.capacity, record: None })?;
        delivery.losses(&received).into_iter().for_each(|loss| self.plan.report.lose(loss));
        self.plan.report.note(format!("PVC {} has a copy of the present data of PVC {}", to.claim, from.claim));
        self.plan.report.volumes += 1;
        Ok(())
    }

    fn send(&mut self, transfers: Vec<(&Step, Delivery)>) -> Result<()> {
        let steps = BTreeMap::from_iter(transfers.iter().map(|(step, delivery)| (delivery.source.clone(), *step)));
        let deliveries = Vec::from_iter(transfers.into_iter().map(|(_, delivery)| delivery));

        self.backup.deliver(
            &deliveries,
            &mut |delivery| Ok(Box::new(remote(self.client, &delivery.node).upload(&delivery.id)?)),
            &mut |delivery, outcome| {
                match outcome {
                    Ok(received) => {
                        self.plan.report.volumes += 1;
                        delivery.losses(&received).into_iter().for_each(|loss| self.plan.report.lose(loss));
                    }
                    Err(error) => self.plan.fail(steps[&delivery.source], &format!("{error:#}")),
                }
                Ok(())
            },
        )
    }
}

fn wait_until(is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(WAIT_TIME_MAX, is_done)
}

fn wait_for(time_max: Duration, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < time_max, "timed out");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
