//! Plans how the PVCs of a running cluster get their PVs and their data.
//!
//! A PV is created before its data is sent. Its pods cannot start until the directory appears, which it does whole, and
//! a restore that is repeated finds the PV and sends what is still missing.

mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::{Value, json};
use coracle_plan_recreate::owners;
use coracle_well_known::names::VOLUME_MOVE;
use coracle_well_known::volume_dirs;
use jiff::Timestamp;

use crate::claims::{Indexed, Origin, Saved, Storage};
use crate::item::{CLAIMS, PODS, VOLUMES, has_finished, of_collection};
use crate::local_volume::{self, LocalVolume};
use crate::operators::{Index, Workload};
use crate::placement::{Choice, Problem, place};
use crate::rules::Survivors;
use crate::selection::is_for_pod;
use crate::{Action, Gate, Item, Plan, Transfer};

const WORKLOADS: [&str; 7] =
    [PODS, CLAIMS, "apps/statefulsets", "apps/deployments", "replicationcontrollers", "batch/jobs", "batch/cronjobs"];

/// What a backup holds.
#[derive(Debug, Default)]
pub struct Contents {
    /// When it was begun.
    pub taken: Timestamp,
    /// Its objects. For one namespace, the [derived](crate::is_derived) objects of other namespaces may be left out.
    pub items: Vec<Item>,
    /// The names of the PVs whose files it has.
    pub volumes: BTreeSet<String>,
    /// The volumes of containers, by node and name.
    pub container_volumes: Vec<(String, String)>,
    /// Whether it was taken without `--volumes`.
    pub has_only_objects: bool,
}

/// What the user has asked for, with the time and the randomness that a plan needs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options<'a> {
    /// The PVCs, as `NAMESPACE/NAME`, that get the backup's data even if newer data has survived. An empty list means all.
    pub prefer_backup: Option<&'a [String]>,
    /// The lost PVCs, as `NAMESPACE/NAME`, that get a copy of another PVC of their namespace, each with that PVC's name.
    pub copy_volumes: &'a [(String, String)],
    /// The present time.
    pub now: Timestamp,
    /// Makes the names of new PVs unique.
    pub seed: u64,
    /// Given if the namespace is being replaced: its PVCs that keep their present data. All others go back.
    pub kept_claims: Option<&'a BTreeSet<String>>,
    /// Whether the backup is one that a replacement took of the state before. It has no volumes.
    pub leads_back: bool,
}

impl<'a> Options<'a> {
    fn copy_source(&self, saved: &Saved) -> Option<&'a str> {
        self.copy_volumes.iter().find(|(claim, _)| *claim == saved.key()).map(|(_, source)| source.as_str())
    }

    pub(crate) fn is_replacing(&self) -> bool {
        self.kept_claims.is_some()
    }

    pub(crate) fn goes_back(&self, claim: &str) -> bool {
        self.kept_claims.is_some_and(|kept| !kept.contains(claim))
    }

    fn prefers_backup(&self, saved: &Saved) -> bool {
        self.is_replacing()
            || self.prefer_backup.is_some_and(|claims| claims.is_empty() || claims.contains(&saved.key()))
    }
}

/// What the PVCs need to know, by their `NAMESPACE/NAME`.
#[derive(Default)]
pub(crate) struct Bindings {
    /// The name of the PV, or `None` for a new one.
    pub volume_names: BTreeMap<String, Option<String>>,
    /// The PVs that this restore creates, and that hold nothing but a copy from the backup.
    pub copies: BTreeMap<String, Item>,
    /// Those whose data is newer than the backup.
    pub survivors: BTreeSet<String>,
    /// Those that are not created, because their application has continued without them.
    pub left_out: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// PVs for the PVCs that are about to be created.
    Namespace,
    /// The data of the PVCs that exist, on other nodes if theirs were deleted.
    LostVolumes,
}

struct Planner<'a> {
    contents: &'a Contents,
    storage: &'a Indexed<'a>,
    options: Options<'a>,
    purpose: Purpose,
    choices: BTreeMap<String, Choice>,
    /// Each with the UID of its PVC.
    transfers: Vec<(String, Transfer)>,
    /// The topmost owner of each PVC or of its pods, by the UID of the PVC.
    roots: BTreeMap<&'a str, &'a Item>,
    survivors: Survivors,
    /// The PVCs that get no data until the user has chosen.
    withheld: BTreeSet<String>,
    /// The volume that each of these PVCs gets a copy of, in place of the backup's data.
    copy_sources: BTreeMap<String, LocalVolume>,
    /// The PVCs whose pods an earlier step stops.
    stopped: BTreeSet<String>,
    /// The UIDs of the pods that an earlier step deletes.
    purged: BTreeSet<&'a str>,
    /// The PVCs that are marked as waiting for their data, each with its UID in the backup.
    marked: BTreeMap<String, Item>,
    bindings: Bindings,
    plan: &'a mut Plan,
}

/// Plans to send each volume that its node has lost back there, or to another node if its own was deleted.
#[must_use]
pub fn plan(contents: &Contents, storage: &Storage, options: Options<'_>) -> Plan {
    let storage = &Indexed::new(storage);
    let mut plan = Plan::default();
    let mut saved = with_volumes(contents, of_collection(&contents.items, CLAIMS).map(|it| it.value.clone()).collect());
    for deleted in saved.extract_if(.., |saved| !storage.claims.contains_key(&saved.key())) {
        let text = format!("PVC {} does not exist: --namespace creates it again", deleted.key());
        if deleted.has_data { plan.report.lose(text) } else { plan.report.note(text) }
    }

    let mut planner = Planner::new(contents, storage, options, Purpose::LostVolumes, &mut plan);
    planner.add_claims(&saved);
    for (node, name) in &contents.container_volumes {
        if !storage.disk(node).is_ok_and(|disk| disk.container_volumes.contains(name)) {
            planner.send("", Transfer::Container { node: node.clone(), name: name.clone() });
        }
    }
    planner.finish();
    plan
}

/// Adds the steps that give the PVCs of a namespace their volumes.
pub(crate) fn plan_claims(
    contents: &Contents,
    claims: Vec<Value>,
    storage: &Indexed<'_>,
    options: Options<'_>,
    plan: &mut Plan,
) -> Bindings {
    let mut planner = Planner::new(contents, storage, options, Purpose::Namespace, plan);
    planner.add_claims(&with_volumes(contents, claims));
    planner.finish()
}

/// Returns those PVCs that were bound, each with its PV.
pub(crate) fn with_volumes(contents: &Contents, claims: Vec<Value>) -> Vec<Saved> {
    let by_name = BTreeMap::from_iter(of_collection(&contents.items, VOLUMES).map(|it| (it.value.name(), &it.value)));
    let with_volume = |claim: Value| {
        let volume = *by_name.get(claim.str_at(&["spec", "volumeName"]))?;
        let has_data = contents.volumes.contains(volume.name()) && LocalVolume::of(volume).is_some();
        // Any user can name the PV of another in a PVC.
        let is_own = volume.str_at(&["spec", "claimRef", "uid"]) == claim.uid();
        is_own.then(|| Saved { claim, volume: volume.clone(), has_data, taken: contents.taken })
    };
    claims.into_iter().filter_map(with_volume).collect()
}

impl<'a> Planner<'a> {
    fn new(
        contents: &'a Contents,
        storage: &'a Indexed<'a>,
        options: Options<'a>,
        purpose: Purpose,
        plan: &'a mut Plan,
    ) -> Self {
        let bindings = Bindings::default();
        Self {
            contents,
            storage,
            options,
            purpose,
            choices: BTreeMap::new(),
            transfers: Vec::new(),
            roots: BTreeMap::new(),
            survivors: Survivors::default(),
            withheld: BTreeSet::new(),
            copy_sources: BTreeMap::new(),
            stopped: BTreeSet::new(),
            purged: BTreeSet::new(),
            marked: BTreeMap::new(),
            bindings,
            plan,
        }
    }

    fn add_claims(&mut self, saved: &[Saved]) {
        let storage = self.storage;
        let options = self.options;
        let decide = |saved: &Saved| match options.goes_back(&saved.key()) {
            true => storage.decide_replaced(saved, options.seed),
            false => storage.decide(saved, options.prefers_backup(saved)),
        };
        let mut origins = Vec::from_iter(saved.iter().map(|it| (it, decide(it))));
        let workloads = Vec::from_iter(Index::new(&self.contents.items).workloads().into_values());
        for Workload { root, claims, .. } in &workloads {
            self.roots.extend(claims.values().map(|claim| (claim.value.uid(), *root)));
        }

        self.find_survivors(&origins);
        self.bindings.survivors.retain(|claim| !options.goes_back(claim));
        origins.retain(|(saved, origin)| self.check_survivors(saved, origin));
        if self.purpose == Purpose::LostVolumes {
            self.mark_claims(&origins);
            self.rewind_state(&workloads, &origins);
        }
        self.choose_nodes(&origins);

        for (saved, origin) in &origins {
            if let Err(reason) = self.add_claim(saved, origin) {
                let label = self.label(saved);
                self.plan.report.fail(format!("{label}: {reason}"));
                self.plan.close(&[Gate::Object(saved.claim.uid().to_owned())], &format!("the volume of {label}"));
            }
        }
    }

    fn finish(self) -> Bindings {
        for (uid, transfer) in self.transfers {
            let root = self.roots.get(uid.as_str()).map(|root| Gate::Object(root.value.uid().to_owned()));
            let application = match &transfer {
                Transfer::Claim { to, .. } | Transfer::Copy { to, .. } => {
                    self.survivors.applications.of_claim(&to.claim)
                }
                Transfer::Container { .. } => None,
            };
            let step = self.plan.push(&uid, Action::Send(transfer));
            match self.purpose {
                // Its PVC is created anyway, and keeps the PV for the next attempt. An operator would fail over without it.
                Purpose::Namespace => step.closes = Vec::from_iter(root),
                Purpose::LostVolumes => step.waits_for.extend(application.map(|name| Gate::Object(name.to_owned()))),
            }
        }

        for (uid, claim) in self.marked {
            self.plan.push(&uid, replicas::mark(claim, None));
        }
        self.bindings
    }

    fn label(&self, saved: &Saved) -> String {
        match self.purpose {
            Purpose::Namespace => format!("PVC {}", saved.claim.name()),
            Purpose::LostVolumes => format!("PVC {}", saved.key()),
        }
    }

    fn add_claim(&mut self, saved: &Saved, origin: &Origin<'_>) -> Result<(), String> {
        let label = self.label(saved);
        let volume = match *origin {
            Origin::Nothing => return Ok(()),
            Origin::Superseded if is_for_pod(&saved.claim) => {
                self.plan.report.lose(format!("{label} is left out: it belonged to a pod that was replaced"));
                return Ok(());
            }
            Origin::Superseded => {
                let remedy = "--namespace with --replace brings the old data back";
                return Err(format!("it was created again after the backup: {remedy}"));
            }
            Origin::Empty => {
                self.report_new_volume(saved);
                self.bindings.volume_names.insert(saved.key(), None);
                return Ok(());
            }
            Origin::Keep(volume) => volume.clone(),
            Origin::Move { claim, volume } => self.move_volume(saved, claim, volume)?,
            Origin::Rebind(volume) => {
                let owner = json!({"namespace": saved.claim.namespace(), "name": saved.claim.name(), "uid": null, "resourceVersion": null});
                let patch = json!({"metadata": {"uid": volume.uid()}, "spec": {"claimRef": owner}});
                let item = Item::new(VOLUMES, volume.clone());
                self.plan.push(saved.claim.uid(), Action::Patch { item, patch, purpose: "rebind" });
                volume.clone()
            }
            Origin::Adopt => self.create(saved, &saved.volume, None),
            Origin::Unpack => {
                // The old PV and its directory may still exist.
                let volume = self.relocated(saved, &saved.volume, &saved.copy_name(self.options.seed))?;
                let volume = self.create(saved, &volume, None);
                self.bindings.copies.insert(saved.key(), Item::new(VOLUMES, volume.clone()));
                volume
            }
        };

        self.bindings.volume_names.insert(saved.key(), Some(volume.name().to_owned()));
        if !self.withheld.contains(&saved.key()) {
            self.add_data(saved, origin, volume);
        }
        Ok(())
    }

    fn add_data(&mut self, saved: &Saved, origin: &Origin<'_>, volume: Value) {
        let label = self.label(saved);
        let missing = LocalVolume::of(&volume).filter(|local| !self.storage.has_directory(local));
        if let Some(local) = &missing
            && let Some(copy) = self.storage.find_copy(saved, local)
        {
            self.marked.remove(saved.claim.uid());
            return self.plan.report.fail(format!("{label}: {}", copy.advice(local, saved.taken)));
        }

        self.name_other_copies(saved, &volume);
        let note = match missing {
            Some(local) if saved.has_data => {
                let is_reachable = self.storage.disk(&local.node).is_ok();
                let is_stopped = self.options.is_replacing() || self.stopped.contains(&saved.key());
                if is_reachable && matches!(origin, Origin::Keep(_)) && !is_stopped {
                    let remedy = "delete its pods that are running, which still have the lost one mounted";
                    self.plan.report.note(format!("{label} has lost its directory: afterwards, {remedy}"));
                }
                if is_reachable && local_volume::has_move(&volume) {
                    self.end_move(saved, volume);
                }
                let transfer = match self.copy_sources.get(&saved.key()) {
                    Some(source) => Transfer::Copy { from: source.clone(), to: local },
                    None => Transfer::Claim { from: saved.volume.name().to_owned(), to: local },
                };
                return self.send(saved.claim.uid(), transfer);
            }
            Some(local) => format!("{label}: its data is not in the backup, so its pods wait for node {}", local.node),
            None if saved.has_data && self.options.is_replacing() => return,
            None if self.storage.claims.contains_key(&saved.key()) => {
                format!("{label} exists, so it keeps its present data")
            }
            None if self.options.is_replacing() && volume.name() != saved.volume.name() => {
                let gone = format!("{label}: its PersistentVolume {} is gone", saved.volume.name());
                return self.plan.report.lose(format!("{gone}, so it gets the data of {}", volume.name()));
            }
            None => format!("{label} gets the data that has survived in PersistentVolume {}", volume.name()),
        };
        self.plan.report.note(note);
    }

    fn send(&mut self, uid: &str, transfer: Transfer) {
        match self.storage.disk(transfer.node()) {
            Ok(_) => self.transfers.push((uid.to_owned(), transfer)),
            Err(reason) => {
                self.marked.remove(uid);
                self.plan.report.fail(format!("{}: {reason}", Action::Send(transfer)));
            }
        }
    }

    /// `--from` may have unpacked older data, while the node to which the volume had moved was out of reach.
    fn name_other_copies(&mut self, saved: &Saved, volume: &Value) {
        let Some(local) = LocalVolume::of(volume).filter(|_| !local_volume::has_move(volume)) else { return };
        for copy in self.storage.leftovers(&local) {
            let remedy = "see \"Restoring an earlier backup\" in the manual";
            let text = format!("{} also has the copy {}: {remedy}", self.label(saved), copy.describe(saved.taken));
            self.plan.report.note(text);
        }
    }

    fn report_new_volume(&mut self, saved: &Saved) {
        let source = &saved.claim["spec"]["dataSourceRef"];
        let volume = match source["name"].as_str() {
            Some(name) => format!("a new volume from {} {name}", source.kind()),
            None => "an empty volume".to_owned(),
        };

        let text = format!("{}: its data is not in the backup, so it gets {volume}", self.label(saved));
        let is_expected = self.contents.has_only_objects && source.kind() == "VolumeSnapshot";
        if is_expected { self.plan.report.note(text) } else { self.plan.report.lose(text) }
    }

    /// The move's other copy may be on a node that is down.
    fn end_move(&mut self, saved: &Saved, volume: Value) {
        let mut ended = volume.clone();
        local_volume::forget_move(&mut ended);

        let metadata = json!({"uid": volume.uid(), "annotations": {VOLUME_MOVE: null}, "finalizers": ended["metadata"]["finalizers"]});
        let spec = json!({"local": ended["spec"]["local"], "nodeAffinity": ended["spec"]["nodeAffinity"]});
        let patch = json!({"metadata": metadata, "spec": spec});
        let item = Item::new(VOLUMES, volume);
        self.plan.push(saved.claim.uid(), Action::Patch { item, patch, purpose: "end the move of" });
    }

    /// Replaces the PV of an existing PVC by one of the same name on another node: a PV's node cannot be changed.
    fn move_volume(&mut self, saved: &Saved, claim: &Value, old: Option<&Value>) -> Result<Value, String> {
        if self.purpose != Purpose::LostVolumes {
            return Err("its node or its PV is gone: --volumes gives it the backup's data on another".to_owned());
        }
        if let Some(obstacle) = self.choices.get(&saved.key()).and_then(|choice| choice.obstacle.as_ref()) {
            return Err(format!("its pod can run on no node ({obstacle}): add one"));
        }
        let volume = self.relocated(saved, old.unwrap_or(&saved.volume), claim.str_at(&["spec", "volumeName"]))?;

        // If their Node returned before they are garbage collected, they would stay on it without the volume.
        for &pod in self.storage.pods_of(&saved.key()) {
            let is_stranded = pod["spec"]["nodeName"].as_str().is_some_and(|it| !self.storage.disks.contains_key(it));
            if is_stranded && !has_finished(pod) && self.purged.insert(pod.uid()) {
                self.plan.push(saved.claim.uid(), Action::Purge(Item::new(PODS, pod.clone())));
            }
        }
        if let Some(old) = old {
            self.plan.push(saved.claim.uid(), Action::Purge(Item::new(VOLUMES, old.clone())));
        }
        Ok(self.create(saved, &volume, Some(claim.uid())))
    }

    /// Returns a PV like `model` with this name, on the node that was chosen.
    fn relocated(&mut self, saved: &Saved, model: &Value, name: &str) -> Result<Value, String> {
        let label = self.label(saved);
        let local = LocalVolume::of(model).ok_or("its PV is not of local-path")?;
        let choice = self.choices.get(&saved.key());
        if let Some(Err(reason)) = self.storage.disks.get(&local.node)
            && choice.is_none_or(|choice| choice.obstacle.is_some())
        {
            return Err(format!("its pod can run only on node {}: {reason}", local.node));
        }

        let Choice { node, obstacle } = choice.ok_or("no Ready node can take its volume")?;
        if *node != local.node {
            self.plan.report.note(format!("{label} moves from node {} to {node}", local.node));
        }
        if let Some(obstacle) = obstacle {
            let problem = format!("its pod can run on no node ({obstacle})");
            self.plan.report.fail(format!("{label} has its data on node {node}, but {problem}"));
        }

        let path = volume_dirs::path(&self.storage.disk(node)?.claims_dir, &local.dir.replacen(&local.name, name, 1));
        let mut volume = model.clone();
        volume.set_meta("name", name);
        local_volume::move_to(&mut volume, &path, node);
        Ok(volume)
    }

    fn create(&mut self, saved: &Saved, model: &Value, claim_uid: Option<&str>) -> Value {
        let mut volume = coracle_plan_recreate::prepare(VOLUMES, model);
        local_volume::forget_move(&mut volume);
        // Its owner could be the Node that it has left.
        owners::forget(&mut volume, &|_| true);
        if let Some(uid) = claim_uid {
            volume["spec"]["claimRef"]["uid"] = json!(uid);
        }

        let item = Item::new(VOLUMES, volume.clone());
        let uid = saved.volume.uid().to_owned();
        self.plan.push(saved.claim.uid(), Action::Create { item, uid, overwrite: None, copy: None });
        volume
    }

    /// Chooses the node of each volume: its own if that can take it.
    fn choose_nodes(&mut self, origins: &[(&Saved, Origin<'_>)]) {
        let destinations = local_volume::destinations(origins.iter().map(|(saved, _)| &saved.volume));
        let mut settled = BTreeMap::new();
        let mut unplaced = Vec::new();
        for (saved, origin) in origins {
            let (volume, can_move) = match *origin {
                Origin::Keep(volume) | Origin::Rebind(volume) => (volume, false),
                Origin::Adopt => (&saved.volume, false),
                Origin::Move { volume, .. } => (volume.unwrap_or(&saved.volume), true),
                Origin::Unpack => (&saved.volume, true),
                Origin::Nothing | Origin::Superseded | Origin::Empty => continue,
            };
            let Some(LocalVolume { node, .. }) = LocalVolume::of(volume) else { continue };
            let destination = destinations.get(volume.name()).filter(|_| matches!(origin, Origin::Unpack));
            let node = destination.cloned().unwrap_or(node);

            if can_move && self.storage.disk(&node).is_err() {
                unplaced.push(saved.key());
            } else {
                settled.insert(saved.key(), node);
            }
        }

        if !unplaced.is_empty() {
            let Storage { nodes, namespaces, pods, volumes, disks, .. } = &**self.storage;
            let present = [nodes, namespaces, pods, volumes].into_iter().flatten();
            let workloads = self.contents.items.iter().filter(|item| WORKLOADS.contains(&item.collection.as_str()));
            let placed = place(&Problem {
                cluster: &Vec::from_iter(present.chain(origins.iter().map(|(saved, _)| &saved.volume)).cloned()),
                candidates: &disks.iter().filter(|(_, disk)| disk.is_ok()).map(|(name, _)| name.clone()).collect(),
                workloads: &Vec::from_iter(workloads.map(|item| item.value.clone())),
                settled: &settled,
                unplaced: &unplaced,
            });
            match placed {
                Ok(choices) => self.choices = choices,
                Err(error) => self.plan.report.fail(format!("choose nodes for the volumes: {error:#}")),
            }
        }
        self.choices.extend(settled.into_iter().map(|(claim, node)| (claim, Choice { node, obstacle: None })));
    }
}
