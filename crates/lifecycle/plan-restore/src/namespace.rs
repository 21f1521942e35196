//! Plans the restore of one namespace into a running cluster. It creates what is missing, and changes nothing that a
//! user has made. A plan that is made after an attempt has failed finishes that attempt's work.

mod check;
mod outside;
pub mod replace;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::service::AddressesInUse;
use coracle_plan_recreate::{content, owners, prepare, remove};

pub use self::outside::awaits_objects;
use crate::claims::Indexed;
use crate::item::{CLAIMS, Key, LEASES, PODS, SERVICES, full_name, owner_uids};
use crate::local_volume::claims_of;
use crate::needs::{self, CRDS};
use crate::products::{self, Roles};
use crate::selection::{self, QUOTAS};
use crate::snapshots::{self, CONTENTS, ContentIndex, Import, SNAPSHOTS};
use crate::volumes::{self, Bindings, Options};
use crate::{Action, Dependent, Gate, Item, Plan, Selection, Step, Storage, locks};

const SOURCE_FIELDS: [&str; 2] = ["dataSource", "dataSourceRef"];

/// What the cluster has of a [`Selection`].
#[derive(Default)]
pub struct Present {
    /// Those of [`Selection::lookups`] that exist, or why they could not be read.
    pub objects: BTreeMap<Key, Result<Value, String>>,
    /// All objects of each collection of [`Selection::listings`].
    pub lists: BTreeMap<String, Vec<Value>>,
    /// The last versions of those of [`Selection::state`] that were deleted since the backup, if the history has them.
    pub deleted: BTreeMap<Key, Value>,
    /// Whether a replacement of the namespace keeps its pods from starting.
    pub is_fenced: bool,
    /// It is needed only if [`Selection::needs_storage`].
    pub storage: Storage,
}

impl Present {
    fn list(&self, collection: &str) -> &[Value] {
        self.lists.get(collection).map_or(&[], Vec::as_slice)
    }
}

struct Planner<'a> {
    selection: &'a Selection<'a>,
    present: &'a Present,
    storage: Indexed<'a>,
    addresses: AddressesInUse<'a>,
    options: Options<'a>,
    plan: Plan,
    /// The UIDs in the backup of the objects that are still to be created.
    missing: BTreeSet<&'a str>,
    /// The same of those that an earlier step creates, or that the next attempt may find.
    expected: BTreeSet<String>,
    /// The objects that get their owners later, by the UID of an owner that is still to be created.
    awaiting: BTreeMap<String, Vec<Item>>,
    /// The UIDs of the dependents that a restore has created, or has taken from their owner.
    removable: BTreeSet<String>,
    /// The UIDs of all objects of the namespace that own others.
    owners: BTreeSet<&'a str>,
    /// The CRDs that are marked until their objects are back.
    marked_crds: Vec<Item>,
    /// The names of the CRDs that this restore creates, and whose resources may not be served yet.
    new_crds: BTreeSet<String>,
    /// For each missing VolumeSnapshot, by its UID in the backup.
    imports: BTreeMap<&'a str, Import>,
    /// The names of the PVCs whose data source does not come back. A new volume would wait for it for ever.
    without_source: BTreeSet<String>,
    /// The objects with an operator's state about volumes that are newer than the backup.
    outdated: BTreeSet<Key>,
    /// The content that a product gives to some of those.
    repaired: BTreeMap<Key, Value>,
    bindings: Bindings,
}

/// Plans to create the objects of a namespace that the cluster lacks, with the objects outside of it and the volumes that
/// they need.
#[must_use]
pub fn plan(selection: &Selection<'_>, present: &Present, options: Options<'_>) -> Plan {
    let mut planner = Planner {
        selection,
        present,
        storage: Indexed::new(&present.storage),
        addresses: AddressesInUse::new(present.list(SERVICES)),
        repaired: BTreeMap::new(),
        options,
        plan: Plan::default(),
        missing: BTreeSet::new(),
        expected: BTreeSet::new(),
        awaiting: BTreeMap::new(),
        removable: BTreeSet::new(),
        owners: selection.items.iter().flat_map(|item| owner_uids(&item.value)).collect(),
        marked_crds: Vec::new(),
        new_crds: BTreeSet::new(),
        imports: BTreeMap::new(),
        without_source: BTreeSet::new(),
        outdated: BTreeSet::new(),
        bindings: Bindings::default(),
    };
    planner.compare();
    planner.decide_imports();

    if planner.is_missing(selection.namespace) {
        planner.create(selection.namespace.clone(), |step| step.closes.push(Gate::All));
    }
    selection.needs.before.iter().for_each(|item| planner.add_outside(item));
    planner.add_volumes();
    planner.protect_newer_volumes();

    selection.restored().for_each(|item| planner.resume(item));
    let (passive, active) = selection.items.split_at(selection.items.partition_point(|it| !may_start_pods(it)));
    passive.iter().for_each(|item| planner.add(item));
    planner.lift_fence();
    active.iter().for_each(|item| planner.add(item));
    selection.needs.after.iter().for_each(|item| planner.add_outside(item));
    planner.unmark_crds();

    planner.name_outside();
    planner.retain_volumes();
    planner.name_skipped();
    planner.plan
}

impl<'a> Planner<'a> {
    fn current(&self, item: &Item) -> Option<&'a Value> {
        self.present.objects.get(&item.key())?.as_ref().ok()
    }

    fn is_missing(&self, item: &Item) -> bool {
        self.missing.contains(item.value.uid())
    }

    /// Finds out which objects are missing, and reports the others.
    fn compare(&mut self) {
        for item in self.selection.lookups() {
            if let Some(current) = self.current(item).filter(|current| !current.is_deleting()) {
                self.plan.uids.insert(item.value.uid().to_owned(), current.uid().to_owned());
            }
        }

        for item in &self.selection.missed {
            // A new pod gets a PVC of the same name, but without the data.
            let is_same = |current: &Value| item.collection != CLAIMS || current.uid() == item.value.uid();
            let label = item.label();
            match self.present.objects.get(&item.key()) {
                Some(Ok(current)) if is_same(current) => {}
                Some(Err(error)) => self.plan.report.fail(format!("{label}: {error}")),
                _ => self.plan.report.lose(format!("{label} is left out: it had finished, or belonged to a pod")),
            }
        }

        for item in self.selection.restored() {
            match self.present.objects.get(&item.key()) {
                None if !self.has_namespace_of(item) => self.skip_outside(item),
                None => _ = self.missing.insert(item.value.uid()),
                Some(Ok(current)) if current.is_deleting() => {
                    self.postpone(item, " is being deleted: wait until it is gone")
                }
                Some(Ok(current)) => self.compare_existing(item, current),
                Some(Err(error)) => self.postpone(item, &format!(": {error}")),
            }
        }
    }

    /// Leaves an object to the next attempt, with all that depends on it.
    fn postpone(&mut self, item: &Item, reason: &str) {
        self.plan.report.fail(format!("{}{reason}", item.label()));
        self.expected.insert(item.value.uid().to_owned());
        self.plan.close(&gates_of(item), &item.label());
        if item == self.selection.namespace {
            self.plan.close(&[Gate::All], &item.label());
        }
    }

    fn compare_existing(&mut self, item: &'a Item, current: &Value) {
        let Item { collection, value } = item;
        let label = item.label();
        let differs = content(collection, value) != content(collection, current);
        if differs && selection::is_placeholder(collection, value, current) {
            self.missing.insert(value.uid());
            return;
        }

        if needs::is_binding(item) && value.namespace() != self.selection.name() {
            self.compare_binding(item, current);
        } else if differs && !outside::awaits_objects(current) {
            self.plan.report.note(format!("{label} differs from the backup, and stays as it is"));
        }
        self.plan.report.existing += 1;
    }

    fn decide_imports(&mut self) {
        let contents = ContentIndex::new(&self.selection.contents.items, self.present.list(CONTENTS));
        for &item in self.selection.items.iter().filter(|item| item.collection == SNAPSHOTS) {
            if !self.is_missing(item) {
                continue;
            }

            let import = snapshots::decide(&item.value, &contents);
            if let Import::Lost(reason) = &import {
                self.plan.report.lose(format!("{} is left out: {reason}", item.label()));
                self.missing.remove(item.value.uid());
            }
            self.imports.insert(item.value.uid(), import);
        }
    }

    fn add_volumes(&mut self) {
        let is_lost = |item: &Item| matches!(self.imports.get(item.value.uid()), Some(Import::Lost(_)));
        let items = Vec::from_iter(self.selection.items.iter().copied().filter(|item| !is_lost(item)));
        let saved_claims = || items.iter().filter(|item| item.collection == CLAIMS);

        let mut claims = Vec::from_iter(saved_claims().map(|item| item.value.clone()));
        let keys = items.iter().map(|item| item.key()).collect();
        for claim in claims.iter_mut().filter(|claim| selection::has_lost_source(claim, &keys)) {
            remove(claim, "/spec", &SOURCE_FIELDS);
            self.without_source.insert(claim.name().to_owned());
        }

        let storage = &self.storage;
        self.bindings = volumes::plan_claims(self.selection.contents, claims, storage, self.options, &mut self.plan);
        for claim in saved_claims().filter(|claim| self.bindings.left_out.contains(&claim.key().name)) {
            self.missing.remove(claim.value.uid());
        }
    }

    /// An operator's state from the backup may name another primary than the volumes that have survived. Its last version
    /// is used instead. Without that, the pods on those volumes are stopped first.
    fn protect_newer_volumes(&mut self) {
        let pods = BTreeMap::from_iter(self.present.storage.pods.iter().map(|pod| (full_name(&pod["metadata"]), pod)));
        for application in &self.selection.applications {
            let state = Vec::from_iter(application.state().filter(|item| self.is_missing(item)));
            if state.is_empty() || !application.claims.keys().any(|key| self.bindings.survivors.contains(&key.name)) {
                continue;
            }
            self.outdated.extend(state.iter().map(|item| item.key()));

            let is_known = state.iter().all(|item| self.present.deleted.contains_key(&item.key()));
            let label = application.root.label();
            self.plan.report.note(if is_known {
                format!("{label} gets its operator's last state from the history, because its volumes have survived")
            } else {
                format!("{label} has volumes that are newer than its operator's state: check which is the primary")
            });

            for repair in products::ALL.iter().flat_map(|product| product.repair(application, &Roles::new())) {
                if self.is_missing(repair.database) && !self.present.deleted.contains_key(&repair.database.key()) {
                    self.repaired.extend(repair.edits.into_iter().map(|(item, value)| (item.key(), value)));
                    self.plan.report.lose(repair.message);
                }
            }

            // An operator does not adopt the pods that its former custom resource has left.
            let loses_pods = application.root.is_custom() && self.is_missing(application.root);
            if is_known && !loses_pods {
                continue;
            }
            for saved in &application.pods {
                let Some(&pod) = pods.get(&saved.key().name) else { continue };
                if claims_of(pod).iter().any(|name| application.claims.contains_key(&Key::new(CLAIMS, name))) {
                    let step = self.plan.push(application.root.value.uid(), Action::Stop(Item::new(PODS, pod.clone())));
                    step.closes.extend(state.iter().map(|item| Gate::Object(item.value.uid().to_owned())));
                }
            }
        }
    }

    /// Gives an existing object its owners, if an earlier attempt has created it or the deletion of its owner has left it.
    fn resume(&mut self, saved: &Item) {
        let Some(current) = self.current(saved).filter(|current| !current.is_deleting()) else { return };
        let is_orphan = current.uid() == saved.value.uid()
            && owner_uids(current).next().is_none()
            && owner_uids(&saved.value).any(|uid| self.missing.contains(uid));

        let is_present = |uid: &str| owner_uids(current).any(|it| self.plan.uids.get(uid).is_some_and(|now| now == it));
        let is_expected = |uid: &str| self.missing.contains(uid) || self.plan.uids.contains_key(uid);
        let lacks_owner =
            self.options.is_replacing() && owner_uids(&saved.value).any(|it| is_expected(it) && !is_present(it));

        if lacks_owner || owners::is_awaiting(current) {
            self.removable.insert(saved.value.uid().to_owned());
        }
        if is_orphan || lacks_owner || owners::is_awaiting(current) {
            self.set_owners(saved.clone());
        }
    }

    fn add(&mut self, saved: &'a Item) {
        let uid = saved.value.uid();
        if self.is_missing(saved) {
            let item = match saved.collection.as_str() {
                CLAIMS => self.with_volume(saved),
                SNAPSHOTS => self.import(saved),
                SERVICES => self.with_address(saved),
                _ => self.with_latest_state(saved),
            };
            self.create(item, |step| step.waits_for.extend(may_start_pods(saved).then_some(Gate::Workloads)));
        }

        let is_counted = |quota: &Value| !quota["status"]["hard"].is_null();
        let needs_count = |quota: &Value| !is_counted(quota) && !quota["spec"]["hard"].is_null();
        if saved.collection == QUOTAS && is_counted(&saved.value) && self.current(saved).is_none_or(needs_count) {
            self.plan.push(uid, Action::AwaitQuota(saved.clone())).closes = gates_of(saved);
        }
    }

    fn with_volume(&self, saved: &Item) -> Item {
        let mut claim = saved.clone();
        match self.bindings.volume_names.get(&saved.key().name) {
            Some(Some(name)) => claim.value["spec"]["volumeName"] = json!(name),
            Some(None) => {
                remove(&mut claim.value, "/spec", &["volumeName"]);
                if self.without_source.contains(saved.value.name()) {
                    remove(&mut claim.value, "/spec", &SOURCE_FIELDS);
                }
            }
            None => {}
        }
        claim
    }

    fn with_address(&mut self, saved: &Item) -> Item {
        let mut item = saved.clone();
        if let Some(loss) = self.addresses.yield_address(&mut item.value) {
            self.plan.report.lose(format!("{} {loss}", item.label()));
        }
        item
    }

    fn with_latest_state(&mut self, saved: &Item) -> Item {
        let is_outdated = self.outdated.contains(&saved.key());
        let mut item = saved.clone();
        let last = self.present.deleted.get(&saved.key()).filter(|_| is_outdated);
        if let Some(last) = last {
            let fields: &[&str] = if saved.is_custom() { &["status"] } else { &["data", "subsets"] };
            remove(&mut item.value, "", fields);
            for field in fields.iter().filter(|field| !last[**field].is_null()) {
                item.value[*field] = last[*field].clone();
            }

            if saved.is_custom() {
                // The status has observed a later spec.
                item.value.set_meta("generation", last["metadata"]["generation"].as_u64().unwrap_or(1) + 1);
            } else {
                item.value.set_meta("annotations", last["metadata"]["annotations"].clone());
            }
        }

        if let Some(repaired) = self.repaired.remove(&saved.key()) {
            item.value = repaired;
        }

        // Only when the whole namespace is gone with its data is it certain that no later holder acts.
        let has_survivors = !self.bindings.survivors.is_empty() || self.has_same_namespace();
        let may_have_moved = (is_outdated && last.is_none()) || (saved.collection == LEASES && has_survivors);
        if let Some(expiring) = locks::expiring(&item, self.options.now).filter(|_| may_have_moved) {
            item.value = expiring;
        }
        item
    }

    fn has_same_namespace(&self) -> bool {
        self.current(self.selection.namespace).is_some_and(|it| it.uid() == self.selection.namespace.value.uid())
    }

    /// Adds the step for the content of a VolumeSnapshot, and returns the snapshot that imports it.
    fn import(&mut self, saved: &Item) -> Item {
        let uid = saved.value.uid();
        let content = match self.imports.remove(uid) {
            Some(Import::Create(mut content)) => {
                let content_uid = content.value.uid().to_owned();
                content.value = prepare(CONTENTS, &content.value);
                owners::forget(&mut content.value, &|_| true);

                self.await_resource(uid, &content);
                self.plan
                    .push(uid, Action::Create { item: content.clone(), uid: content_uid, overwrite: None, copy: None });
                content
            }
            Some(Import::Rebind(content)) => {
                let patch = snapshots::unbinding(&content.value);
                self.plan.push(uid, Action::Patch { item: content.clone(), patch, purpose: "rebind" });
                content
            }
            Some(Import::Lost(_)) | None => unreachable!("a snapshot counts as missing only if it has a content"),
        };

        self.plan.report.note(format!("{} gets its retained data through {}", saved.label(), content.label()));
        snapshots::importing(saved, &content)
    }

    fn await_resource(&mut self, uid: &str, item: &Item) {
        let name = needs::crd_name(&item.collection);
        if self.new_crds.remove(&name) {
            let crd = self.selection.needs.before.iter().find(|it| it.collection == CRDS && it.value.name() == name);
            let step = self.plan.push(uid, Action::AwaitResource(item.clone()));
            step.waits_for.extend(crd.map(|crd| Gate::Object(crd.value.uid().to_owned())));
        }
    }

    /// Adds the step that creates an object, and right after it those that hand it its dependents.
    fn create(&mut self, mut saved: Item, adjust: impl FnOnce(&mut Step)) {
        let uid = saved.value.uid().to_owned();
        self.await_resource(&uid, &saved);

        // The garbage collector would delete an object whose owner does not exist.
        let is_lost = |owner: &str| {
            !self.plan.uids.contains_key(owner) && !self.missing.contains(owner) && !self.expected.contains(owner)
        };
        for owner in owners::forget(&mut saved.value, &is_lost) {
            self.plan.report.lose(format!("{} has lost its owner, {owner}", saved.label()));
        }

        let overwrite = overwrite_of(&saved);
        let is_custom = saved.is_custom();
        let item = Item::new(&saved.collection, prepare(&saved.collection, &saved.value));
        let copy = self.bindings.copies.get(&saved.key().name).filter(|_| saved.collection == CLAIMS).cloned();
        let step = self.plan.push(&uid, Action::Create { item, uid: uid.clone(), overwrite: Some(overwrite), copy });
        step.closes = gates_of(&saved);
        adjust(step);

        if owner_uids(&saved.value).any(|owner| self.missing.contains(owner)) {
            self.removable.insert(uid.clone());
            self.set_owners(saved);
        }
        self.missing.remove(uid.as_str());
        let mut dependents = self.awaiting.remove(&uid).unwrap_or_default();
        if is_custom {
            self.offer_to_remove(&uid, &dependents);
        }
        self.expected.insert(uid);

        // An operator that sees none of its PVCs takes its data for lost, and one that sees only a replica promotes it.
        dependents.sort_by_key(|item| (item.collection != CLAIMS, !products::ALL.iter().any(|it| it.is_primary(item))));
        dependents.into_iter().for_each(|item| self.set_owners(item));
    }

    /// An operator's webhook may refuse a custom resource while objects that it would create exist without an owner.
    fn offer_to_remove(&mut self, owner: &str, dependents: &[Item]) {
        let can_return = |item: &&Item| {
            // Built-in controllers adopt their orphans again.
            let has_orphans = item.is_custom() && self.owners.contains(item.value.uid());
            let has_data = [CLAIMS, SNAPSHOTS].contains(&item.collection.as_str());
            self.removable.contains(item.value.uid()) && !has_orphans && !has_data
        };
        let mut removable = Vec::from_iter(dependents.iter().filter(can_return));
        removable.sort_by_key(|item| (Reverse(selection::rank(&item.collection)), &item.collection));

        let dependent = |saved: &Item| Dependent {
            item: Item::new(&saved.collection, prepare(&saved.collection, &saved.value)),
            uid: saved.value.uid().to_owned(),
            overwrite: overwrite_of(saved),
        };
        self.plan.dependents.insert(owner.to_owned(), removable.into_iter().map(dependent).collect());
    }

    /// Adds the step that sets the owners of an object, as soon as they all have theirs.
    fn set_owners(&mut self, item: Item) {
        let owners = Vec::from_iter(owner_uids(&item.value).map(str::to_owned));
        if let Some(owner) = owners.iter().find(|owner| self.missing.contains(owner.as_str())) {
            self.awaiting.entry(owner.clone()).or_default().push(item);
            return;
        }

        let uid = item.value.uid().to_owned();
        self.plan.push(&uid, Action::SetOwners(item)).waits_for.extend(owners.into_iter().map(Gate::Object));
    }
}

fn may_start_pods(item: &Item) -> bool {
    selection::rank(&item.collection) >= selection::rank(PODS)
}

/// Returns the merge patch for an object that a controller has created first.
fn overwrite_of(saved: &Item) -> Value {
    let mut overwrite = content(&saved.collection, &saved.value);
    if let Some(name) = saved.value["spec"].get("volumeName") {
        // This is rejected if the PVC was bound to an empty volume meanwhile.
        overwrite["spec"]["volumeName"] = name.clone();
    }
    overwrite
}

/// Returns the gates that are closed if an object cannot be created.
fn gates_of(item: &Item) -> Vec<Gate> {
    // Its owner would make another in its place, such as a Secret with a new password.
    let uids = std::iter::once(item.value.uid()).chain(owner_uids(&item.value));
    let mut gates = Vec::from_iter(uids.map(|uid| Gate::Object(uid.to_owned())));

    // A workload would make an empty PVC or new state in its place, or run without its limits.
    let guards =
        [CLAIMS, QUOTAS, "limitranges", "networking.k8s.io/networkpolicies", "secrets", "configmaps", "endpoints"];
    gates.extend(guards.contains(&item.collection.as_str()).then_some(Gate::Workloads));
    gates.extend((!item.value.namespace().is_empty()).then_some(Gate::Webhooks));
    gates
}
