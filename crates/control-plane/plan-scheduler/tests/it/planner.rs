//! The planner as a state machine: sources, failed bindings, nominations, sampling and extenders.

use coracle_plan_scheduler::{Binding, ExtenderVerdict, Nomination, Planner, Rejection, Source, Step};

use super::*;

pub fn planner(config: Config, objects: &[ApiObject]) -> Planner {
    let mut planner = Planner::new(Arc::new(config), 1);
    Source::ALL.into_iter().for_each(|source| planner.source_synced(source));
    objects.iter().for_each(|object| planner.set(object, at(0)));
    planner
}

pub fn bound(step: Option<Step>) -> Binding {
    match step {
        Some(Step::Bind(binding)) => binding,
        other => panic!("{other:?}"),
    }
}

pub fn failed(step: Option<Step>) -> coracle_plan_scheduler::Failure {
    match step {
        Some(Step::Fail(failure)) => failure,
        other => panic!("{other:?}"),
    }
}

#[test]
fn asks_for_a_source_only_when_a_pod_needs_it() {
    let mut planner = Planner::new(Arc::default(), 1);
    let pods = [pod("bare", &json!({"metadata": {"labels": null}})), pod("labeled", &json!({}))];
    objects(&[node("a", &json!({}))], &pods).iter().for_each(|object| planner.set(object, at(0)));
    assert_eq!(bound(planner.next(at(0))).pod.uid(), "bare");
    assert!(planner.wanted_sources().is_empty());
    assert!(planner.next(at(0)).is_none());
    assert_eq!(*planner.wanted_sources(), [Source::Workloads].into());
    planner.source_synced(Source::Workloads);
    assert_eq!(bound(planner.next(at(0))).pod.uid(), "labeled");
}

#[test]
fn failed_binding_frees_the_node_for_others() {
    let pods = [pod("first", &cpu("2")), pod("second", &cpu("2"))];
    let mut planner = planner(Config::default(), &objects(&[node("a", &json!({}))], &pods));
    let first = bound(planner.next(at(0)));
    assert!(failed(planner.next(at(0))).message.contains("Insufficient cpu"));
    planner.set(&pods[0].clone().into(), at(1));
    assert!(planner.next(at(5)).is_none(), "a late event does not requeue a pod that is being bound");
    assert_eq!(planner.binding_failed(&first, "refused".to_owned(), at(5)).expect("pending").reason, "SchedulerError");
    assert_eq!(bound(planner.next(at(5))).pod.uid(), "second");
    planner.set(&pod("second", &on("a", &cpu("2"))).into(), at(5));
    assert_eq!(planner.queue().len(), 1);
    assert_eq!(failed(planner.next(at(6))).pod.uid(), "first");
}

#[test]
fn nomination_keeps_the_freed_room() {
    let [first, second] = ["first", "second"].map(|name| pod(name, &on("a", &cpu("1"))));
    let mut high = cpu("2");
    high["spec"]["priority"] = json!(9);
    let existing = objects(&[node("a", &json!({}))], &[first.clone(), second.clone(), pod("high", &high)]);
    let mut planner = planner(Config::default(), &existing);
    assert!(matches!(failed(planner.next(at(0))).nomination, Nomination::Preempt(_)));
    planner.remove(&first.into(), at(0));
    planner.set(&pod("low", &cpu("1")).into(), at(0));
    assert_eq!(failed(planner.next(at(0))).pod.uid(), "low");
    planner.remove(&second.into(), at(0));
    assert_eq!(bound(planner.next(at(0))).pod.uid(), "high");
}

#[test]
fn unused_nomination_wakes_other_pods() {
    let mut high = cpu("2");
    (high["spec"]["priority"], high["status"]) = (json!(9), json!({"nominatedNodeName": "a"}));
    let mut low = cpu("1");
    low["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "a"});
    let mut leaving = on("a", &cpu("1"));
    leaving["metadata"] = json!({"deletionTimestamp": "2030-01-01T00:00:00Z"});
    leaving["status"] =
        json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]});
    let other = pod("other", &on("b", &cpu("2")));
    let pods = [pod("leaving", &leaving), other.clone(), pod("high", &high), pod("low", &low)];
    let mut planner = planner(Config::default(), &objects(&["a", "b"].map(|name| node(name, &json!({}))), &pods));
    assert!(failed(planner.next(at(0))).message.ends_with("a terminating pod on the nominated node."));
    planner.remove(&other.into(), at(0));
    assert_eq!(failed(planner.next(at(0))).pod.uid(), "low");
    assert_eq!([(); 2].map(|()| bound(planner.next(at(1))).node), ["b", "a"]);
}

#[test]
fn a_nomination_from_outside_keeps_room_until_it_is_withdrawn() {
    let queued = |node: Option<&str>| {
        let mut extra = cpu("2");
        merge(
            &mut extra,
            &json!({"spec": {"schedulingGates": [{"name": "queue"}]}, "status": {"nominatedNodeName": node}}),
        );
        ApiObject::from(pod("queued", &extra))
    };
    // An autoscaler names a node before it exists.
    for is_early in [false, true] {
        let mut changes = [node("a", &json!({})).into(), queued(Some("a"))];
        if is_early {
            changes.reverse();
        }
        let mut planner = planner(Config::default(), &[&[queued(None)][..], &changes].concat());
        planner.set(&pod("later", &cpu("1")).into(), at(0));
        assert!(failed(planner.next(at(0))).message.contains("Insufficient cpu"));

        planner.set(&queued(None), at(5));
        assert_eq!(bound(planner.next(at(5))).pod.uid(), "later");
    }
}

#[test]
fn messages_follow_the_kubernetes_version() {
    let message = |version: &str, priority: i32| {
        let mut extra = cpu("2");
        extra["spec"]["priority"] = json!(priority);
        let pods = [pod("low", &on("a", &cpu("1"))), pod("p", &extra)];
        let mut planner = planner(Config::default(), &objects(&[node("a", &json!({}))], &pods));
        planner.set_version(version.parse().expect("a version"));
        failed(planner.next(at(0))).message
    };
    assert_eq!(message("1.36", 9), "0/1 nodes are available: 1 Insufficient cpu.");
    assert!(
        message("1.37", 9)
            .ends_with("cpu. preemption: found a potential placement for pod on node a, preempting 1 victims")
    );
    assert!(message("1.36", 0).contains("cpu. no new claims to deallocate, preemption: 0/1"));
    assert!(message("1.37", 0).contains("cpu. preemption: 0/1"));
}

#[test]
fn sampling_reaches_all_nodes_and_finds_the_only_one() {
    let one_pod = json!({"status": {"allocatable": {"pods": "1"}}});
    let nodes: Vec<_> = (0..400).map(|index| node(&format!("n{index}"), &one_pod)).collect();
    let pods: Vec<_> = (0..401).map(|index| pod(&format!("p-{index}"), &json!({}))).collect();
    let mut planner = planner(Config::default(), &objects(&nodes, &pods));
    let used: std::collections::BTreeSet<String> = (0..400).map(|_| bound(planner.next(at(0))).node).collect();
    assert_eq!(used.len(), 400);
    assert!(failed(planner.next(at(0))).message.starts_with("0/400 nodes are available: 400 Too many pods."));
}

#[test]
fn extender_verdicts_filter_score_and_fail() {
    let config = json!({"extenders": [{"urlPrefix": "http://extender.invalid", "filterVerb": "filter"}]});
    let nodes = ["a", "b", "c"].map(|name| node(name, &json!({})));
    let mut planner = planner(Config::parse(&config).expect("valid"), &objects(&nodes, &[pod("p", &json!({}))]));
    let mut answer = |second: i64, verdict: Result<ExtenderVerdict, String>| {
        let Some(Step::Extend(shortlist)) = planner.next(at(second)) else { panic!("no call at {second}") };
        Some(planner.resume(shortlist, verdict, at(second)))
    };
    assert_eq!(failed(answer(0, Err("down".to_owned()))).reason, "SchedulerError");
    let rejections = ["a", "b", "c"].map(|name| (name.to_owned(), Rejection::unresolvable("Extender", "too warm")));
    let none = ExtenderVerdict { rejections: rejections.into(), ..ExtenderVerdict::default() };
    assert!(failed(answer(1, Ok(none))).message.starts_with("0/3 nodes are available: 3 too warm."));
    let scores = [("a".to_owned(), 0), ("c".to_owned(), 10)].into();
    assert_eq!(bound(answer(3, Ok(ExtenderVerdict { scores, ..ExtenderVerdict::default() }))).node, "c");
}

#[test]
fn pods_on_nodes_are_not_kept_and_only_loaded_for_their_disks() {
    let mut planner = planner(Config::default(), &objects(&["a", "b"].map(|name| node(name, &json!({}))), &[]));
    let disk = json!({"spec": {"volumes": [{"name": "v", "iscsi": {"iqn": "i", "lun": 0, "targetPortal": "t"}}]}});
    let loaded = Arc::new(std::sync::Mutex::new(Vec::new()));
    for (name, extra) in [("web-1", on("a", &cpu("1"))), ("db-1", on("b", &disk))] {
        let assigned = pod(name, &extra);
        let loaded = loaded.clone();
        let load = move || {
            loaded.lock().expect("lock").push(name);
            pod(name, &extra)
        };
        planner.set_loadable(&assigned, Arc::new(load), at(0));
        assert_eq!(Arc::strong_count(&assigned), 1);
    }
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}});
    let apart = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    let mut high = cpu("2");
    (high["spec"]["priority"], high["spec"]["affinity"]) = (json!(9), apart);
    planner.set(&pod("high", &high).into(), at(0));
    assert!(matches!(failed(planner.next(at(0))).nomination, Nomination::Preempt(_)));
    assert!(loaded.lock().expect("lock").is_empty());

    planner.remove(&pod("high", &high).into(), at(0));
    planner.set(&pod("db-2", &disk).into(), at(0));
    assert_eq!(bound(planner.next(at(0))).node, "a");
    assert_eq!(*loaded.lock().expect("lock"), ["db-1"]);
}
