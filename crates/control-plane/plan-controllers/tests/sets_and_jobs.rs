//! Stateful sets, daemon sets and jobs played through until nothing is left to do.

mod world;

use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_json::{Value, json};
use coracle_plan_controllers::{daemonset, job, statefulset};
use coracle_plan_core::Action;
use expect_test::expect;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use world::World;

const STEPS_MAX: usize = 200;

fn now() -> Timestamp {
    "2026-01-01T00:10:00Z".parse().expect("time")
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

/// One turn of every controller. Says whether anything was done.
fn turn(world: &mut World) -> bool {
    let mut busy = false;
    let (nodes, revisions, claims) =
        (world.list::<Node>(), world.list::<ControllerRevision>(), world.list::<PersistentVolumeClaim>());
    for set in world.list::<StatefulSet>() {
        let pods = world.list::<Pod>();
        let view =
            statefulset::View { set: &set, pods: &pods, revisions: &revisions, claims: &claims, name_taken: false };
        busy |= world.carry_out(&statefulset::plan(&view, now()));
    }
    for set in world.list::<DaemonSet>() {
        let pods = world.list::<Pod>();
        let view = daemonset::View {
            set: &set,
            nodes: &nodes,
            pods: &pods,
            revisions: &revisions,
            name_taken: false,
            failed_wait: &|_, _| None,
        };
        busy |= world.carry_out(&daemonset::plan(&view, now()));
    }
    for own in world.list::<Job>() {
        let pods = world.list::<Pod>();
        let mut plan = job::plan(&job::View { job: &own, pods: &pods }, now());
        // The world knows merge patches only.
        for action in &mut plan.actions {
            if let Action::Patch { patch, .. } = action {
                *patch = coracle_plan_core::PlannedPatch::Merge(json!({"metadata": {"finalizers": null}}));
            }
        }
        busy |= world.carry_out(&plan);
    }
    busy
}

/// Readies one pod at a time when nothing else is to do, or ends it when `end` says how.
fn settle(world: &mut World, end: impl Fn(&Pod) -> Option<&'static str>) {
    for _ in 0..STEPS_MAX {
        if turn(world) {
            continue;
        }
        let pods = world.list::<Pod>();
        let open = |pod: &&std::sync::Arc<Pod>| coracle_plan_core::pod::phase(pod).is_empty();
        let Some(pod) = pods.iter().find(open) else { return };
        let (phase, ready) = end(pod).map_or(("Running", "True"), |phase| (phase, "False"));
        world.edit::<Pod>(&key(pod.name()), |pod| {
            pod["status"] = json!({"phase": phase, "conditions": [
                {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:30Z"}]});
        });
    }
    panic!("no end after {STEPS_MAX} steps:\n{}", world.log);
}

fn calls(world: &World) -> String {
    let lines = world.log.lines().filter(|line| line.starts_with("create") || line.starts_with("delete"));
    lines.map(|line| format!("{line}\n")).collect()
}

fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn stateful(policy: &str) -> World {
    let mut world = World::default();
    world.put::<StatefulSet>(json!({
        "metadata": {"name": "ss", "namespace": "default"},
        "spec": {"serviceName": "ss", "replicas": 2, "podManagementPolicy": policy,
            "selector": {"matchLabels": {"app": "x"}}, "template": template("v1"),
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}},
    }));
    world
}

#[test]
fn a_stateful_set_goes_up_and_down_in_order() {
    let mut world = stateful("OrderedReady");
    settle(&mut world, |_| None);
    expect![[r"
        create controllerrevisions.apps default/ss-5c67c49c94
        create persistentvolumeclaims default/data-ss-0
        create pods default/ss-0
        create persistentvolumeclaims default/data-ss-1
        create pods default/ss-1
    "]]
    .assert_eq(&calls(&world));
    let status = world.get::<StatefulSet>(&key("ss")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.ready_replicas, status.updated_replicas), (Some(2), Some(2)));
    assert_eq!(status.current_revision, status.update_revision);
    world.log.clear();
    let first = status.current_revision;
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));
    settle(&mut world, |_| None);
    let order = calls(&world).replace("controllerrevisions.apps", "revision");
    let pods: Vec<&str> = order.lines().filter(|line| line.contains(" pods ")).collect();
    assert_eq!(
        pods,
        [
            "delete pods default/ss-1",
            "create pods default/ss-1",
            "delete pods default/ss-0",
            "create pods default/ss-0"
        ]
    );
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v1"));
    settle(&mut world, |_| None);
    let status = world.get::<StatefulSet>(&key("ss")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!(status.current_revision, first, "an earlier template takes up its revision again");
    world.log.clear();
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(0));
    settle(&mut world, |_| None);
    assert_eq!(calls(&world), "delete pods default/ss-1\ndelete pods default/ss-0\n");
}

#[test]
fn an_ordered_set_waits_for_each_pod_and_a_parallel_one_does_not() {
    let count = |policy: &str| {
        let mut world = stateful(policy);
        while turn(&mut world) {}
        world.list::<Pod>().len()
    };
    assert_eq!((count("OrderedReady"), count("Parallel")), (1, 2));
}

#[test]
fn a_set_of_any_size_is_made_in_steps_and_tells_its_status_first() {
    let mut world = stateful("Parallel");
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(i32::MAX));
    turn(&mut world);
    turn(&mut world);
    assert_eq!(world.list::<Pod>().len(), 500);
    assert!(world.log.find("status of ss") < world.log.find("create pods"), "{}", world.log);
}

#[test]
fn the_largest_partition_holds_every_pod() {
    let mut world = stateful("OrderedReady");
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| {
        spec["ordinals"] = json!({"start": 1});
        spec["updateStrategy"]["rollingUpdate"]["partition"] = json!(i32::MAX);
    });
    settle(&mut world, |_| None);
    world.log.clear();
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));
    settle(&mut world, |_| None);
    assert!(!world.log.contains("delete pods"), "{}", world.log);
}

/// Kinds of the owners of each claim.
fn claim_owners(world: &World) -> Vec<String> {
    let claims = world.list::<PersistentVolumeClaim>();
    let owners = claims.iter().map(|claim| claim.metadata.owner_references.iter().flatten());
    owners.map(|owners| owners.map(|owner| owner.kind.as_str()).collect()).collect()
}

#[test]
fn claims_go_with_whom_the_policy_names_now() {
    let mut world = stateful("OrderedReady");
    for (when_deleted, when_scaled, replicas, expected) in [
        ("Delete", "Retain", 2, ["StatefulSet", "StatefulSet"]),
        ("Retain", "Retain", 2, ["", ""]),
        ("Delete", "Delete", 1, ["StatefulSet", "Pod"]),
    ] {
        world.edit_spec::<StatefulSet>(&key("ss"), |spec| {
            spec["replicas"] = json!(replicas);
            spec["persistentVolumeClaimRetentionPolicy"] =
                json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
        });
        settle(&mut world, |_| None);
        assert_eq!(claim_owners(&world), expected);
    }
    world.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(2));
    for _ in 0..3 {
        turn(&mut world);
    }
    assert_eq!(world.list::<Pod>().len(), 1, "a new pod does not write to a claim that goes with the old one");
    let claim = world.get::<PersistentVolumeClaim>(&key("data-ss-1")).expect("claim");
    world.carry_out(&coracle_plan_core::Plan::from(vec![Action::delete(&*claim)]));
    settle(&mut world, |_| None);
    assert_eq!(claim_owners(&world), ["StatefulSet", "StatefulSet"]);
}

#[test]
fn a_daemon_set_follows_nodes_and_templates() {
    let mut world = World::default();
    for name in ["a", "b"] {
        world.put::<Node>(json!({"metadata": {"name": name}}));
    }
    world.put::<Node>(json!({"metadata": {"name": "c"}, "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}}));
    world.put::<DaemonSet>(json!({
        "metadata": {"name": "ds", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "x"}}, "template": template("v1"), "revisionHistoryLimit": 1},
    }));
    settle(&mut world, |_| None);
    let status = world.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.desired_number_scheduled, status.number_ready), (2, 2));
    world.log.clear();
    world.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template("v2"));
    settle(&mut world, |_| None);
    let kinds: Vec<&str> = world
        .log
        .lines()
        .filter_map(|line| line.split(' ').next())
        .filter(|word| *word == "create" || *word == "delete")
        .collect();
    assert_eq!(kinds, ["create", "delete", "create", "delete", "create"], "{}", world.log);
    let status = world.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.updated_number_scheduled, status.number_available), (Some(2), Some(2)));
}

#[test]
fn a_refused_claim_is_told_of_the_pod_too() {
    let mut world = stateful("OrderedReady");
    turn(&mut world);
    let set = world.get::<StatefulSet>(&key("ss")).expect("set");
    let view = statefulset::View {
        set: &set,
        pods: &[],
        revisions: &world.list::<ControllerRevision>(),
        claims: &[],
        name_taken: false,
    };
    let plan = statefulset::plan(&view, now());
    let report = plan.actions.iter().find_map(|action| match action {
        Action::Create { gvr, report, .. } if gvr.resource == "persistentvolumeclaims" => report.as_ref(),
        _ => None,
    });
    let events = report.expect("a claim").failed("data-ss-0", "exceeded quota");
    let told: Vec<String> = events.map(|event| format!("{}: {}", event.reason, event.message)).collect();
    assert_eq!(
        told,
        [
            "FailedCreate: Create Claim data-ss-0 for Pod ss-0 in StatefulSet ss failed error: exceeded quota",
            "FailedCreate: Create Pod ss-0 in StatefulSet ss failed error: failed to create PVC data-ss-0: exceeded quota",
        ]
    );
}

#[test]
fn a_new_pod_waits_for_an_old_claim_to_go() {
    let mut world = stateful("OrderedReady");
    world.put::<PersistentVolumeClaim>(json!({"spec": {},
        "metadata": {"name": "data-ss-0", "namespace": "default", "deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    for _ in 0..3 {
        turn(&mut world);
    }
    let set = world.get::<StatefulSet>(&key("ss")).expect("set");
    let view = statefulset::View {
        set: &set,
        pods: &world.list::<Pod>(),
        revisions: &world.list::<ControllerRevision>(),
        claims: &world.list::<PersistentVolumeClaim>(),
        name_taken: false,
    };
    let text = statefulset::plan(&view, now()).to_string();
    assert!(text.contains("pvc data-ss-0 is being deleted") && text.contains("again after 30s"), "{text}");
    assert!(world.list::<Pod>().is_empty());
}

#[test]
fn a_surging_daemon_set_is_updated_when_the_old_pods_are_gone() {
    let mut world = World::default();
    world.put::<Node>(json!({"metadata": {"name": "a"}}));
    world.put::<DaemonSet>(json!({
        "metadata": {"name": "ds", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "x"}}, "template": template("v1"),
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}},
    }));
    settle(&mut world, |_| None);
    world.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template("v2"));
    while turn(&mut world) {}
    let updated = |world: &World| {
        let status = world.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
        (world.list::<Pod>().len(), status.updated_number_scheduled, status.number_available)
    };
    assert_eq!(updated(&world), (2, None, Some(1)), "the new pod does not serve yet");
    settle(&mut world, |_| None);
    assert_eq!(updated(&world), (1, Some(1), Some(1)));
    let name = world.list::<Pod>()[0].name().to_owned();
    world.edit::<Pod>(&key(&name), |pod| pod["status"] = json!({"phase": "Failed"}));
    let set = world.get::<DaemonSet>(&key("ds")).expect("set");
    let view = daemonset::View {
        set: &set,
        nodes: &world.list::<Node>(),
        pods: &world.list::<Pod>(),
        revisions: &world.list::<ControllerRevision>(),
        name_taken: false,
        failed_wait: &|_, _| Some(std::time::Duration::from_secs(1)),
    };
    let text = daemonset::plan(&view, now()).to_string();
    assert!(!text.contains("create pods") && text.contains("again after 1s"), "{text}");
}

fn job_world(spec: &Value) -> World {
    let mut world = World::default();
    let mut full = json!({
        "selector": {"matchLabels": {"app": "x"}},
        "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}},
    });
    world::merge(&mut full, spec);
    world.put::<Job>(json!({"metadata": {"name": "j", "namespace": "default"}, "spec": full}));
    world
}

fn job_summary(world: &World) -> String {
    let status = world.get::<Job>(&key("j")).and_then(|job| job.status.clone()).expect("status");
    let conditions: Vec<String> = status
        .conditions
        .iter()
        .flatten()
        .map(|own| {
            format!(
                "{} {}: {}",
                own.type_,
                own.reason.clone().unwrap_or_default(),
                own.message.clone().unwrap_or_default()
            )
        })
        .collect();
    format!(
        "succeeded {:?} failed {:?} active {:?} completed {:?} failed indexes {:?}\n{}\n",
        status.succeeded,
        status.failed,
        status.active,
        status.completed_indexes,
        status.failed_indexes,
        conditions.join("\n")
    )
}

#[test]
fn a_job_counts_each_success_once() {
    let mut world = job_world(&json!({"completions": 3, "parallelism": 2}));
    settle(&mut world, |_| Some("Succeeded"));
    expect![[r"
        succeeded Some(3) failed None active None completed None failed indexes None
        SuccessCriteriaMet CompletionsReached: Reached expected number of succeeded pods
        Complete CompletionsReached: Reached expected number of succeeded pods
    "]]
    .assert_eq(&job_summary(&world));
}

#[test]
fn a_job_gives_up_at_its_limit() {
    let mut world = job_world(&json!({"completions": 1, "parallelism": 1, "backoffLimit": 0}));
    settle(&mut world, |_| Some("Failed"));
    expect![[r"
        succeeded None failed Some(1) active None completed None failed indexes None
        FailureTarget BackoffLimitExceeded: Job has reached the specified backoff limit
        Failed BackoffLimitExceeded: Job has reached the specified backoff limit
    "]]
    .assert_eq(&job_summary(&world));
}

#[test]
fn an_indexed_job_knows_its_indexes() {
    let index = |pod: &Pod| pod.annotation("batch.kubernetes.io/job-completion-index").map(str::to_owned);
    let mut world = job_world(&json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed",
        "backoffLimitPerIndex": 0}));
    settle(&mut world, |pod| Some(if index(pod).as_deref() == Some("1") { "Failed" } else { "Succeeded" }));
    expect![[r#"
        succeeded Some(3) failed Some(1) active None completed Some("0,2,3") failed indexes Some("1")
        FailureTarget FailedIndexes: Job has failed indexes
        Failed FailedIndexes: Job has failed indexes
    "#]]
    .assert_eq(&job_summary(&world));
    let mut world = job_world(&json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]}}));
    settle(&mut world, |pod| (index(pod).as_deref() == Some("0")).then_some("Succeeded"));
    expect![[r#"
        succeeded Some(1) failed None active None completed Some("0") failed indexes None
        SuccessCriteriaMet SuccessPolicy: Matched rules at index 0
        Complete SuccessPolicy: Matched rules at index 0
    "#]]
    .assert_eq(&job_summary(&world));
}

fn job_plan(world: &World) -> String {
    let (own, pods) = (world.get::<Job>(&key("j")).expect("job"), world.list::<Pod>());
    job::plan(&job::View { job: &own, pods: &pods }, now()).to_string()
}

#[test]
fn pods_of_a_suspended_job_do_not_count_as_failed() {
    let mut world = job_world(&json!({"completions": 1, "parallelism": 1}));
    turn(&mut world);
    world.edit_spec::<Job>(&key("j"), |spec| spec["suspend"] = json!(true));
    let plan = job_plan(&world);
    let (patch, delete) = (plan.find("deleteFromPrimitiveList"), plan.find("delete pods"));
    assert!(patch.is_some() && patch < delete, "{plan}");
    world.edit_spec::<Job>(&key("j"), |spec| spec["managedBy"] = json!("example.com/other"));
    assert_eq!(job_plan(&world), "", "it is somebody else's");
}

#[test]
fn successes_among_many_running_pods_are_not_made_up_for() {
    let mut world = job_world(&json!({"completions": 600, "parallelism": 600}));
    turn(&mut world);
    turn(&mut world);
    let pods = world.list::<Pod>();
    assert_eq!(pods.len(), 600);
    for pod in &pods[500..] {
        world.edit::<Pod>(&key(pod.name()), |pod| pod["status"] = json!({"phase": "Succeeded"}));
    }
    let plan = job_plan(&world);
    assert!(!plan.contains("create pods"), "{plan}");
}

#[test]
fn a_success_policy_about_indexes_that_are_gone_is_not_met() {
    let mut world = job_world(&json!({"completions": 1, "parallelism": 1, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "3"}]}}));
    turn(&mut world);
    assert_eq!(world.list::<Pod>().len(), 1);
}
