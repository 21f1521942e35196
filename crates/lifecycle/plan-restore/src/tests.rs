//! Generates clusters and changes since their backup, and checks each kind of plan against the four rules.
//!
//! It uses none of the planner's notions: the generator knows which application each volume belongs to, and what that
//! application's controller would delete. `cargo xtask judge restore-plans 17` replays a seed, and a range searches for more.

#![allow(clippy::print_stdout, clippy::print_stderr)]

mod world;

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use jiff::Timestamp;

use self::world::{Objects, World, of};
use crate::item::{CLAIMS, Key, NODES, PODS, VOLUMES};
use crate::replace::{self, Change, Replacement};
use crate::volumes::Options;
use crate::{Action, Item, Plan, Report, Selection, Transfer, namespace, volumes};

const SEED_COUNT: u64 = 200;

/// What a restore has done.
#[derive(Default)]
struct Outcome {
    objects: Objects,
    /// The names of the PVCs that have got the backup's data.
    filled: BTreeSet<String>,
    /// The UIDs of the pods that were deleted through the API with their grace period.
    stopped: BTreeSet<String>,
    output: String,
}

#[test]
fn a_replacement_obeys_the_rules() {
    for_each_world(|world| {
        let plan = replace::plan(&world.backup.items, &Vec::from_iter(world.present.values().cloned()), Timestamp::MAX);
        let outcome = Outcome::of_replacement(world, &plan);

        no_data_is_deleted(world, &outcome);
        each_object_is_equal_or_named(&world.backup.items, &outcome);
        no_claim_returns_to_older_data(world, &outcome);
        pods_are_left_to_their_controllers(world, &outcome);
        pods_stop_gracefully(world, &outcome);
    });
}

#[test]
fn a_replacement_of_a_lost_store_obeys_the_rules() {
    for_each_world(|world| {
        let lost = Vec::from_iter(
            world.backup.items.iter().filter(|it| it.collection == VOLUMES && !world.has_data(&it.value)),
        );
        let unpacked = lost.iter().map(|volume| volume.value.name()).collect();
        let plan = replace::plan_without_present(&world.backup.items, &unpacked, &BTreeMap::new(), Timestamp::MAX);
        let mut outcome = Outcome::of_replacement(world, &plan);
        let filled = lost.iter().filter(|volume| !plan.withheld.contains(volume.value.name()));
        outcome.filled = filled.map(|volume| claim_of(&volume.value).to_owned()).collect();

        no_data_is_deleted(world, &outcome);
        each_object_is_equal_or_named(&world.backup.items, &outcome);
        older_data_needs_a_choice(world, &outcome);
        pods_stop_gracefully(world, &outcome);
    });
}

#[test]
fn a_restore_into_a_running_cluster_obeys_the_rules() {
    for_each_world(|world| {
        let present = world.observe();
        let selection = Selection::new(&world.backup, "shop").expect("the namespace");
        let of_namespace = Outcome::of_plan(world, namespace::plan(&selection, &present, Options::default()));
        let of_volumes = Outcome::of_plan(world, volumes::plan(&world.backup, &present.storage, Options::default()));

        let own = world.backup.items.iter().filter(|item| item.value.namespace() == "shop");
        each_object_is_equal_or_named(&Vec::from_iter(own.cloned()), &of_namespace);
        for outcome in [of_namespace, of_volumes] {
            no_data_is_deleted(world, &outcome);
            older_data_needs_a_choice(world, &outcome);
            pods_are_left_to_their_controllers(world, &outcome);
            pods_stop_gracefully(world, &outcome);
        }
    });
}

fn for_each_world(check: impl Fn(&World)) {
    let number = |text: &str| text.parse::<u64>().expect("a seed");
    let first = std::env::var("CORACLE_TEST_SEED").map_or(0, |seed| number(&seed));
    let chosen = std::env::var("CORACLE_SEEDS").unwrap_or_default();
    for seed in chosen.split_once("..").map_or(first..first + SEED_COUNT, |(first, end)| number(first)..number(end)) {
        println!("replay it with `cargo xtask judge restore-plans {seed}`");
        check(&World::generate(seed));
    }
}

/// Rule 1. A directory whose PV is unknown stays on its disk.
fn no_data_is_deleted(world: &World, outcome: &Outcome) {
    let policy = |volume: &Value| volume.str_at(&["spec", "persistentVolumeReclaimPolicy"]).to_owned();
    for before in of(&world.present, VOLUMES).filter(|volume| world.has_data(volume)) {
        let Some(after) = outcome.objects.get(&Key::new(VOLUMES, before.name())) else { continue };
        if policy(&after.value) == "Delete" {
            let claim = outcome.claim_with(&after.value);
            let stays = claim.is_some_and(|claim| !world.is_deleted_by_controller(claim, &outcome.objects));
            assert!(stays, "{} is deleted\n{}", before.name(), outcome.output);
        } else if policy(before) == "Delete" {
            assert!(outcome.names("PersistentVolume", before.name()), "{} is retained silently", before.name());
            assert!(crate::Retained::of(&after.value).is_some(), "{} is retained without a mark", before.name());
        }
    }
}

/// Rule 2.
fn each_object_is_equal_or_named(saved: &[Item], outcome: &Outcome) {
    for item in saved {
        let paths: [&[&str]; 4] = [&["data"], &["spec", "replicas"], &["spec", "template"], &["metadata", "labels"]];
        let is_equal = |now: &Item| paths.iter().all(|path| now.value.at(path) == item.value.at(path));
        let is_restored = outcome.objects.get(&item.key()).is_some_and(is_equal);
        let is_named = outcome.names(item.value.kind(), item.value.name());
        assert!(is_restored || is_named, "{} is skipped\n{}", item.label(), outcome.output);
    }
}

/// Rule 3, and that it holds up no other application.
fn older_data_needs_a_choice(world: &World, outcome: &Outcome) {
    let in_use = of(&outcome.objects, VOLUMES).filter(|volume| outcome.claim_with(volume).is_some());
    let (surviving, lost): (Vec<_>, Vec<_>) = in_use.partition(|volume| world.has_data(volume));
    let newer = BTreeSet::from_iter(surviving.iter().map(|volume| world.application_of(claim_of(volume))));

    let is_in_backup = |it: &&Value| {
        world.backup.volumes.contains(it.name()) || !world.present.contains_key(&Key::new(VOLUMES, it.name()))
    };
    for claim in lost.into_iter().filter(is_in_backup).map(claim_of) {
        let must_wait = newer.contains(&world.application_of(claim));
        assert_eq!(outcome.filled.contains(claim), !must_wait, "{claim}\n{}", outcome.output);

        let choices = [format!("pvc/{claim}"), format!("--prefer-backup=shop/{claim}")];
        assert_eq!(choices.iter().all(|command| outcome.output.contains(command)), must_wait, "{claim}");
    }
}

/// Rule 3 for the older data in a retained volume.
fn no_claim_returns_to_older_data(world: &World, outcome: &Outcome) {
    let mut ages = BTreeMap::new();
    for volume in of(&outcome.objects, VOLUMES).filter(|it| world.has_data(it) && outcome.claim_with(it).is_some()) {
        let Some(before) = world.present.get(&claim_key(volume)) else { continue };
        let is_older = before.value["spec"]["volumeName"] != volume.name();
        let other = ages.insert(world.application_of(claim_of(volume)), is_older);
        assert_ne!(other, Some(!is_older), "{}\n{}", volume.name(), outcome.output);
    }
}

/// The first half of rule 4. The garbage collector would delete a pod that has lost any owner above it.
fn pods_are_left_to_their_controllers(world: &World, outcome: &Outcome) {
    let by_uid = BTreeMap::from_iter(world.present.values().map(|item| (item.value.uid(), item)));
    let owner = |item: &&Item| by_uid.get(item.value["metadata"]["ownerReferences"][0].str_at(&["uid"])).copied();

    for pod in world.present.values().filter(|item| item.collection == PODS) {
        let chain = Vec::from_iter(std::iter::successors(Some(pod), owner));
        if chain.len() > 1 && chain.last().is_some_and(|root| outcome.has(root)) {
            assert!(chain.iter().all(|item| outcome.has(item)), "{} is stopped\n{}", pod.label(), outcome.output);
        }
    }
}

/// The second half of rule 4.
fn pods_stop_gracefully(world: &World, outcome: &Outcome) {
    let node = of(&outcome.objects, NODES).next().expect("the Node");
    let record = node["metadata"]["annotations"]["coracle.local/restored-pods"].as_str();
    for pod in world.present.values().filter(|item| item.collection == PODS) {
        let is_graceful =
            outcome.stopped.contains(pod.value.uid()) || record.is_some_and(|it| !it.contains(pod.value.uid()));
        assert_ne!(outcome.has(pod), is_graceful, "{}\n{}", pod.label(), outcome.output);
    }
}

impl Outcome {
    fn of_replacement(world: &World, plan: &Replacement) -> Self {
        let mut objects = Objects::from_iter(world.backup.items.iter().map(|item| (item.key(), item.clone())));
        for (key, change) in &plan.changes {
            let saved = objects.remove(key);
            let value = match change {
                Change::Keep => world.present.get(key).map(|item| &item.value),
                Change::Drop => None,
                Change::Edit(value) => saved.and(Some(value)),
                Change::Amend(value) => world.present.get(key).and(Some(value)),
            };
            objects.extend(value.map(|value| (key.clone(), Item::new(&key.collection, value.clone()))));
        }
        Self { objects, output: text_of(&plan.report), ..Self::default() }
    }

    fn of_plan(world: &World, mut plan: Plan) -> Self {
        let mut outcome = Self { objects: world.present.clone(), ..Self::default() };
        for step in std::mem::take(&mut plan.steps) {
            if !plan.admits(&step) {
                continue;
            }
            plan.report.notes.extend(step.note);
            match step.action {
                Action::Create { mut item, uid, .. } => {
                    item.value.set_meta("uid", uid);
                    outcome.objects.insert(item.key(), item);
                }
                Action::Patch { item, patch, .. } => {
                    let object = &mut outcome.objects.get_mut(&item.key()).expect("it exists").value;
                    for (field, value) in patch["spec"].as_object().into_iter().flatten() {
                        object["spec"][field.as_str()] = value.clone();
                    }
                    for (label, value) in patch["metadata"]["labels"].as_object().into_iter().flatten() {
                        object["metadata"]["labels"][label.as_str()] = value.clone();
                    }
                }
                Action::Stop(pod) => {
                    outcome.objects.remove(&pod.key());
                    outcome.stopped.insert(pod.value.uid().to_owned());
                }
                Action::Purge(item) => _ = outcome.objects.remove(&item.key()),
                Action::Send(Transfer::Claim { to, .. }) => _ = outcome.filled.insert(to.claim.replace("shop/", "")),
                _ => {}
            }
        }
        Self { output: text_of(&plan.report), ..outcome }
    }

    fn has(&self, item: &Item) -> bool {
        self.objects.get(&item.key()).is_some_and(|now| now.value.uid() == item.value.uid())
    }

    /// Returns the PVC that is bound to a PV.
    fn claim_with(&self, volume: &Value) -> Option<&Value> {
        let claim = &self.objects.get(&claim_key(volume))?.value;
        let is_reserved = ["", claim.uid()].contains(&volume.str_at(&["spec", "claimRef", "uid"]));
        (is_reserved && claim["spec"]["volumeName"] == volume.name()).then_some(claim)
    }

    fn names(&self, kind: &str, name: &str) -> bool {
        let text = self.output.replace("shop/", "").replace("PVC", "PersistentVolumeClaim");
        [" ", ",", ":", "\n"].iter().any(|end| text.contains(&format!("{kind} {name}{end}")))
    }
}

fn claim_of(volume: &Value) -> &str {
    volume.str_at(&["spec", "claimRef", "name"])
}

fn claim_key(volume: &Value) -> Key {
    Key::new(CLAIMS, &format!("shop/{}", claim_of(volume)))
}

fn text_of(report: &Report) -> String {
    [&report.notes[..], &report.losses, &report.failures].concat().join("\n") + "\n"
}
