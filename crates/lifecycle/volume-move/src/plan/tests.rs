//! Runs the planner against a model, through every order of its steps with kills, writes and cancellations.

use std::collections::{BTreeMap, HashSet};

use super::*;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    /// What the PV names.
    volume: Place,
    record: Option<Record>,
    /// The directories, and whether each has all that the pod has written.
    dirs: BTreeMap<Place, bool>,
    /// The directory that the pod has mounted.
    pod: Option<Place>,
    was_used_on_target: bool,
    progress: Progress,
    /// Whether both nodes still have their ends of the transfer.
    has_sessions: bool,
    is_going: bool,
    is_overdue: bool,
    /// Whether the attempt only compares, as on the way back.
    only_compares: bool,
    has_turned_back: bool,
}

const EVENTS: [fn(&mut World); 10] = [
    // A deadline passes.
    |world| {
        world.is_overdue = true;
        world.step();
        world.is_overdue = false;
    },
    World::step,
    World::start_pod,
    World::write,
    World::kill_during_a_step,
    // The control plane is killed.
    |world| world.progress = Progress::Unknown,
    // Either node is killed.
    |world| world.has_sessions = false,
    // The pod is deleted.
    |world| world.pod = None,
    |world| world.record.iter_mut().for_each(|record| record.is_canceled = true),
    // A step has its effect, and its response is lost.
    |world| {
        let before = world.progress;
        world.step();
        world.progress = if before == Progress::Removed { Progress::Unknown } else { before };
    },
];

impl World {
    fn new() -> Self {
        let volume = Place { node: "source".to_owned(), dir: "first".to_owned() };
        Self {
            record: Some(Record { health: Health { running: 1, ready: 1 }, ..Record::new("target", Vec::new()) }),
            dirs: [(volume.clone(), true)].into(),
            pod: Some(volume.clone()),
            volume,
            was_used_on_target: false,
            progress: Progress::Unknown,
            has_sessions: false,
            is_going: false,
            is_overdue: false,
            only_compares: false,
            has_turned_back: false,
        }
    }

    fn action(&self) -> Action {
        let Some(record) = &self.record else { return Action::Nothing };
        let pods = self
            .pod
            .as_ref()
            .map_or(Pods::Starting, |at| if at.node != record.to { Pods::AtSource } else { Pods::Settled });
        let is_lost = !self.dirs.contains_key(&self.volume);
        plan(&View {
            record,
            progress: self.progress,
            is_clone: false,
            pods,
            peers: Peers::Arrived,
            is_lost,
            is_going: self.is_going,
            is_overdue: self.is_overdue,
        })
    }

    fn step(&mut self) {
        let action = self.action();
        let Some(record) = &mut self.record else { return };
        match action {
            Action::Begin => {
                record.begin(format!("{}-{}", record.to, record.attempts));
                self.progress = Progress::Begun;
                self.has_sessions = true;
                self.only_compares = false;
            }
            Action::GiveUp => record.give_up("late"),
            Action::TurnBack => {
                record.turn_back("late", true);
                self.has_turned_back = true;
                self.progress = Progress::CaughtUp;
                self.only_compares = true;
            }
            Action::Complete if self.only_compares => {
                let is_same = self.dirs.get(record.spare.as_ref().expect("recorded")) == Some(&true);
                self.progress = if is_same { Progress::Verified } else { Progress::Unknown };
            }
            Action::Copy(_) | Action::Complete if !self.has_sessions => self.progress = Progress::Unknown,
            Action::Copy(next) => {
                self.dirs.insert(record.spare.clone().expect("recorded"), false);
                self.progress = next;
            }
            Action::Complete => {
                self.dirs.insert(record.spare.clone().expect("recorded"), true);
                self.progress = Progress::Verified;
            }
            Action::Finish => record.is_done = true,
            Action::Evict => self.pod = None,
            Action::Switch => self.volume = record.switch(self.volume.clone()).expect("recorded"),
            Action::Enter(phase) => record.enter(phase),
            Action::Undo(_) => record.enter(Phase::Undoing),
            Action::RemoveSpare => {
                let spare = record.spare.as_ref().expect("recorded");
                assert!(
                    spare.node == "target" || self.was_used_on_target || record.is_canceled || record.is_returning,
                    "the copy is not in use"
                );
                record.removable(&self.volume).into_iter().for_each(|place| _ = self.dirs.remove(place));
                self.progress = Progress::Removed;
            }
            Action::Forget | Action::KeepSpare => self.record = None,
            Action::Wait(_) | Action::Nothing => {}
        }
    }

    /// Leaves half of a copy, or half of what was being removed.
    fn kill_during_a_step(&mut self) {
        if matches!(self.action(), Action::Copy(_) | Action::Complete | Action::RemoveSpare) {
            self.dirs.extend(self.spare().cloned().map(|spare| (spare, false)));
            self.progress = Progress::Unknown;
        }
    }

    fn start_pod(&mut self) {
        if self.pod.is_none() && self.record.as_ref().is_none_or(|record| record.phase != Phase::Stopping) {
            self.pod = Some(self.volume.clone());
            self.was_used_on_target |= self.volume.node == "target";
        }
    }

    fn write(&mut self) {
        let Some(mounted) = &self.pod else { return };
        self.dirs.iter_mut().for_each(|(place, is_whole)| *is_whole &= place == mounted);
    }

    fn spare(&self) -> Option<&Place> {
        self.record.as_ref()?.spare.as_ref()
    }

    /// Returns the state after the last fault.
    fn settled(mut self) -> Self {
        for _ in 0..30 {
            self.step();
            self.start_pod();
        }
        self
    }
}

#[test]
fn every_order_of_kills_leaves_exactly_one_good_volume() {
    let mut seen = HashSet::from([World::new()]);
    let mut unvisited = vec![World::new()];
    while let Some(world) = unvisited.pop() {
        assert_eq!(world.dirs.get(&world.volume), Some(&true), "data is lost: {world:#?}");
        assert!(world.pod.iter().all(|at| *at == world.volume), "the pod has another copy: {world:#?}");
        let is_named = |at: &Place| {
            *at == world.volume || Some(at) == world.spare() || (world.has_turned_back && at.dir == "first")
        };
        assert!(world.dirs.keys().all(is_named), "a leak: {world:#?}");

        let end = world.clone().settled();
        // The original stays if the way back has failed.
        let copies = 1 + usize::from(end.has_turned_back && end.volume.node == "target");
        assert!(end.action() == Action::Nothing && end.dirs.len() <= copies && end.pod.is_some(), "stuck: {end:#?}");
        if let Some(record) = world.record.as_ref().filter(|it| !it.is_canceled && it.attempts < ATTEMPTS_MAX) {
            assert_eq!(end.volume.node, record.to, "{world:#?}");
        }

        for event in EVENTS {
            let mut next = world.clone();
            event(&mut next);
            unvisited.extend(seen.insert(next.clone()).then_some(next));
        }
    }

    let phases: HashSet<Phase> = seen.iter().filter_map(|world| Some(world.record.as_ref()?.phase)).collect();
    assert_eq!(phases.len(), 7);
}

#[test]
fn objects_that_are_restored_from_any_step_do_not_cost_the_only_copy() {
    let mut saved = World::new();
    let dirs = World::new().settled().dirs;
    while saved.volume.node == "source" {
        saved.step();
        let restored = World { dirs: dirs.clone(), progress: Progress::Unknown, ..saved.clone() };
        assert_eq!(restored.settled().dirs, dirs, "{saved:#?}");
    }
}

#[test]
fn a_retained_volume_that_is_deleted_keeps_its_only_copy() {
    let mut world = World::new();
    while world.volume.node == "source" {
        world.step();
    }
    world.dirs.remove(&world.volume);
    world.is_going = true;

    let end = world.settled();
    assert_eq!((end.record, end.dirs), (None, World::new().dirs));
}

#[test]
fn format_1_is_read_and_written() {
    let text = r#"{"version":1,"to":"b","with":["pvc-2"],"phase":"Switched","spare":{"node":"a","dir":"pvc-1_shop_data"},"attempts":1,"hadPods":true,"isCanceled":false,"message":""}"#;
    let record: Record = coracle_json::from_str(text).expect("valid");
    assert_eq!(coracle_json::to_string(&record).expect("valid"), text);
}

#[test]
fn format_1_has_optional_fields() {
    let text = r#"{"version":1,"to":"a","with":[],"phase":"Failed","spare":null,"attempts":0,"hadPods":true,"isCanceled":false,"message":"late","options":{"leavesHostPaths":true,"leavesImages":false,"leavesAttributes":true,"stepSecondsMax":30},"health":{"running":2,"ready":1},"hasStoppedPods":true,"failure":"late","isReturning":true,"original":{"node":"a","dir":"pvc-1_shop_data"},"evicted":[{"pod":"db-0","apiVersion":"apps/v1","kind":"StatefulSet","owner":"db"}],"isDone":true}"#;
    let record: Record = coracle_json::from_str(text).expect("valid");
    assert_eq!(coracle_json::to_string(&record).expect("valid"), text);
}

#[test]
fn after_a_missed_deadline_the_pod_runs_where_it_did() {
    for phase in [Phase::Stopping, Phase::Switched] {
        let mut world = World::new();
        while world.record.as_ref().is_some_and(|record| record.phase != phase) {
            world.step();
        }
        EVENTS[0](&mut world);

        let end = world.settled();
        assert_eq!((end.pod, end.dirs), (World::new().pod, World::new().dirs));
        assert_eq!(end.record.map(|record| (record.phase, record.message)), Some((Phase::Failed, "late".to_owned())));
    }
}

#[test]
fn a_volume_that_has_switched_follows_the_others_of_its_pod_even_if_it_is_canceled() {
    let record = &Record { phase: Phase::Switched, is_canceled: true, ..Record::default() };
    let action = |peers| {
        plan(&View {
            record,
            progress: Progress::Unknown,
            is_clone: false,
            pods: Pods::Settled,
            peers,
            is_lost: false,
            is_going: false,
            is_overdue: false,
        })
    };
    assert!(matches!(action(Peers::Ready), Action::Wait(_)));
    assert_eq!([Peers::Arrived, Peers::Staying].map(action), [Action::Finish, Action::TurnBack]);
}

#[test]
fn a_move_that_is_done_does_not_turn_back_while_its_original_cannot_be_removed() {
    let mut world = World::new();
    while world.action() != Action::RemoveSpare {
        world.step();
        world.start_pod();
    }

    world.pod = None;
    world.is_overdue = true;
    assert_eq!(world.action(), Action::RemoveSpare);
}
