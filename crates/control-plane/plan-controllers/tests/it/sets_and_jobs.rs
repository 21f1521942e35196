//! Runs the StatefulSet, DaemonSet and Job controllers against a fake cluster until they converge.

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

use crate::cluster;
use crate::cluster::FakeCluster;

const STEPS_MAX: usize = 200;

fn now() -> Timestamp {
    "2026-01-01T00:10:00Z".parse().expect("time")
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

/// Reconciles every object once. Returns whether anything was done.
fn reconcile_all(cluster: &mut FakeCluster) -> bool {
    let mut busy = false;
    let nodes = cluster.list::<Node>();
    let revisions = cluster.list::<ControllerRevision>();
    let claims = cluster.list::<PersistentVolumeClaim>();
    for set in cluster.list::<StatefulSet>() {
        let pods = cluster.list::<Pod>();
        let view = statefulset::View {
            set: &set,
            pods: &pods,
            revisions: &revisions,
            claims: &claims,

            failed_wait: &|_, _| None,
        };
        busy |= cluster.execute(&statefulset::plan(&view, now()));
    }
    for set in cluster.list::<DaemonSet>() {
        let pods = cluster.list::<Pod>();
        let view =
            daemonset::View { set: &set, nodes: &nodes, pods: &pods, revisions: &revisions, failed_wait: &|_, _| None };
        busy |= cluster.execute(&daemonset::plan(&view, now()));
    }
    for item in cluster.list::<Job>() {
        let pods = cluster.list::<Pod>();
        busy |=
            cluster.execute(&job::plan(&job::View { job: &item, pods: &pods, failures: &Default::default() }, now()));
    }
    busy
}

/// Reconciles until nothing changes. Whenever the controllers are idle, one pod becomes ready or gets the phase from
/// `final_phase`.
fn run_until_stable(cluster: &mut FakeCluster, final_phase: impl Fn(&Pod) -> Option<&'static str>) {
    for _ in 0..STEPS_MAX {
        if reconcile_all(cluster) {
            continue;
        }
        let pods = cluster.list::<Pod>();
        let open = |pod: &&std::sync::Arc<Pod>| coracle_plan_core::pod::phase(pod).is_empty();
        let Some(pod) = pods.iter().find(open) else { return };
        let (phase, ready) = final_phase(pod).map_or(("Running", "True"), |phase| (phase, "False"));
        cluster.edit::<Pod>(&key(pod.name()), |pod| {
            pod["status"] = json!({"phase": phase, "conditions": [
                {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:30Z"}]});
        });
    }
    panic!("did not converge after {STEPS_MAX} steps:\n{}", cluster.log);
}

fn calls(cluster: &FakeCluster) -> String {
    let lines = cluster.log.lines().filter(|line| line.starts_with("create") || line.starts_with("delete"));
    lines.map(|line| format!("{line}\n")).collect()
}

fn template(image: &str) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}})
}

fn stateful(policy: &str) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put::<StatefulSet>(json!({
        "metadata": {"name": "ss", "namespace": "default"},
        "spec": {"serviceName": "ss", "replicas": 2, "podManagementPolicy": policy,
            "selector": {"matchLabels": {"app": "x"}}, "template": template("v1"),
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}},
    }));
    cluster
}

#[test]
fn an_update_on_delete_ends_with_the_last_old_pod() {
    let mut cluster = stateful("OrderedReady");
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["updateStrategy"] = json!({"type": "OnDelete"}));
    run_until_stable(&mut cluster, |_| None);
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));

    for (name, has_ended) in [("ss-0", false), ("ss-1", true)] {
        let pod = cluster.get::<Pod>(&key(name)).expect("a pod");
        let mut deletion = coracle_plan_core::Plan::default();
        deletion.push(Action::delete(&*pod));
        cluster.execute(&deletion);
        run_until_stable(&mut cluster, |_| None);

        let status = cluster.get::<StatefulSet>(&key("ss")).and_then(|set| set.status.clone()).expect("status");
        assert_eq!(status.current_revision == status.update_revision, has_ended, "after {name}");
    }
}

#[test]
fn a_stateful_set_goes_up_and_down_in_order() {
    let mut cluster = stateful("OrderedReady");
    run_until_stable(&mut cluster, |_| None);
    expect![[r"
        create controllerrevisions.apps default/ss-5c67c49c94
        create persistentvolumeclaims default/data-ss-0
        create pods default/ss-0
        create persistentvolumeclaims default/data-ss-1
        create pods default/ss-1
    "]]
    .assert_eq(&calls(&cluster));
    let status = cluster.get::<StatefulSet>(&key("ss")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.ready_replicas, status.updated_replicas), (Some(2), Some(2)));
    assert_eq!(status.current_revision, status.update_revision);
    cluster.log.clear();
    let first = status.current_revision;
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));
    run_until_stable(&mut cluster, |_| None);
    let order = calls(&cluster).replace("controllerrevisions.apps", "revision");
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
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v1"));
    run_until_stable(&mut cluster, |_| None);
    let status = cluster.get::<StatefulSet>(&key("ss")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!(status.current_revision, first, "an earlier template takes up its revision again");
    cluster.log.clear();
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(0));
    run_until_stable(&mut cluster, |_| None);
    assert_eq!(calls(&cluster), "delete pods default/ss-1\ndelete pods default/ss-0\n");
}

#[test]
fn an_ordered_set_waits_for_each_pod_and_a_parallel_one_does_not() {
    let count = |policy: &str| {
        let mut cluster = stateful(policy);
        while reconcile_all(&mut cluster) {}
        cluster.list::<Pod>().len()
    };
    assert_eq!((count("OrderedReady"), count("Parallel")), (1, 2));
}

#[test]
fn large_set_is_created_in_bursts_with_status_first() {
    let mut cluster = stateful("Parallel");
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(i32::MAX));
    reconcile_all(&mut cluster);
    reconcile_all(&mut cluster);
    assert_eq!(cluster.list::<Pod>().len(), 500);
    assert!(cluster.log.find("status of ss") < cluster.log.find("create pods"), "{}", cluster.log);
}

#[test]
fn the_largest_partition_holds_every_pod() {
    let mut cluster = stateful("OrderedReady");
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| {
        spec["ordinals"] = json!({"start": 1});
        spec["updateStrategy"]["rollingUpdate"]["partition"] = json!(i32::MAX);
    });
    run_until_stable(&mut cluster, |_| None);
    cluster.log.clear();
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));
    run_until_stable(&mut cluster, |_| None);
    assert!(!cluster.log.contains("delete pods"), "{}", cluster.log);
}

/// Kinds of the owners of each claim.
fn claim_owners(cluster: &FakeCluster) -> Vec<String> {
    let claims = cluster.list::<PersistentVolumeClaim>();
    let owners = claims.iter().map(|claim| claim.metadata.owner_references.iter().flatten());
    owners.map(|owners| owners.map(|owner| owner.kind.as_str()).collect()).collect()
}

#[test]
fn claim_owners_follow_retention_policy() {
    let mut cluster = stateful("OrderedReady");
    for (when_deleted, when_scaled, replicas, expected) in [
        ("Delete", "Retain", 2, ["StatefulSet", "StatefulSet"]),
        ("Retain", "Retain", 2, ["", ""]),
        ("Delete", "Delete", 1, ["StatefulSet", "Pod"]),
    ] {
        cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| {
            spec["replicas"] = json!(replicas);
            spec["persistentVolumeClaimRetentionPolicy"] =
                json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
        });
        run_until_stable(&mut cluster, |_| None);
        assert_eq!(claim_owners(&cluster), expected);
    }
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(2));
    for _ in 0..3 {
        reconcile_all(&mut cluster);
    }
    assert_eq!(cluster.list::<Pod>().len(), 1, "a new pod does not write to a claim that goes with the old one");
    let claim = cluster.get::<PersistentVolumeClaim>(&key("data-ss-1")).expect("claim");
    cluster.execute(&coracle_plan_core::Plan::from(vec![Action::delete(&*claim)]));
    run_until_stable(&mut cluster, |_| None);
    assert_eq!(claim_owners(&cluster), ["StatefulSet", "StatefulSet"]);
}

#[test]
fn a_daemon_set_follows_nodes_and_templates() {
    let mut cluster = FakeCluster::default();
    for name in ["a", "b"] {
        cluster.put::<Node>(json!({"metadata": {"name": name}}));
    }
    cluster.put::<Node>(json!({"metadata": {"name": "c"}, "spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}}));
    cluster.put::<DaemonSet>(json!({
        "metadata": {"name": "ds", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "x"}}, "template": template("v1"), "revisionHistoryLimit": 1},
    }));
    run_until_stable(&mut cluster, |_| None);
    let status = cluster.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.desired_number_scheduled, status.number_ready), (2, 2));
    cluster.log.clear();
    cluster.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template("v2"));
    run_until_stable(&mut cluster, |_| None);
    let kinds: Vec<&str> = cluster
        .log
        .lines()
        .filter_map(|line| line.split(' ').next())
        .filter(|word| *word == "create" || *word == "delete")
        .collect();
    assert_eq!(kinds, ["create", "delete", "create", "delete", "create"], "{}", cluster.log);
    let status = cluster.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
    assert_eq!((status.updated_number_scheduled, status.number_available), (Some(2), Some(2)));
}

#[test]
fn failed_claim_also_reports_failed_pod() {
    let mut cluster = stateful("OrderedReady");
    reconcile_all(&mut cluster);
    let set = cluster.get::<StatefulSet>(&key("ss")).expect("set");
    let view = statefulset::View {
        set: &set,
        pods: &[],
        revisions: &cluster.list::<ControllerRevision>(),
        claims: &[],

        failed_wait: &|_, _| None,
    };
    let plan = statefulset::plan(&view, now());
    let report = plan.actions().iter().find_map(|action| match action {
        Action::Create { gvr, report, .. } if gvr.resource == "persistentvolumeclaims" => report.as_ref(),
        _ => None,
    });
    let events = report.expect("a claim").failed("data-ss-0", "exceeded quota");
    let messages: Vec<String> = events.map(|event| format!("{}: {}", event.reason, event.message)).collect();
    assert_eq!(
        messages,
        [
            "FailedCreate: Create Claim data-ss-0 for Pod ss-0 in StatefulSet ss failed error: exceeded quota",
            "FailedCreate: Create Pod ss-0 in StatefulSet ss failed error: failed to create PVC data-ss-0: exceeded quota",
        ]
    );
}

#[test]
fn new_pod_waits_for_old_claim_deletion() {
    let mut cluster = stateful("OrderedReady");
    cluster.put::<PersistentVolumeClaim>(json!({"spec": {},
        "metadata": {"name": "data-ss-0", "namespace": "default", "deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    for _ in 0..3 {
        reconcile_all(&mut cluster);
    }
    let set = cluster.get::<StatefulSet>(&key("ss")).expect("set");
    let view = statefulset::View {
        set: &set,
        pods: &cluster.list::<Pod>(),
        revisions: &cluster.list::<ControllerRevision>(),
        claims: &cluster.list::<PersistentVolumeClaim>(),

        failed_wait: &|_, _| None,
    };
    let text = statefulset::plan(&view, now()).to_string();
    assert!(text.contains("pvc data-ss-0 is being deleted") && text.contains("again after 30s"), "{text}");
    assert!(cluster.list::<Pod>().is_empty());
}

#[test]
fn a_surging_daemon_set_is_updated_when_the_old_pods_are_gone() {
    let mut cluster = FakeCluster::default();
    cluster.put::<Node>(json!({"metadata": {"name": "a"}}));
    cluster.put::<DaemonSet>(json!({
        "metadata": {"name": "ds", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "x"}}, "template": template("v1"),
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}},
    }));
    run_until_stable(&mut cluster, |_| None);
    cluster.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template("v2"));
    while reconcile_all(&mut cluster) {}
    let updated = |cluster: &FakeCluster| {
        let status = cluster.get::<DaemonSet>(&key("ds")).and_then(|set| set.status.clone()).expect("status");
        (cluster.list::<Pod>().len(), status.updated_number_scheduled, status.number_available)
    };
    assert_eq!(updated(&cluster), (2, None, Some(1)), "the new pod does not serve yet");
    run_until_stable(&mut cluster, |_| None);
    assert_eq!(updated(&cluster), (1, Some(1), Some(1)));
    let name = cluster.list::<Pod>()[0].name().to_owned();
    cluster.edit::<Pod>(&key(&name), |pod| pod["status"] = json!({"phase": "Failed"}));
    let set = cluster.get::<DaemonSet>(&key("ds")).expect("set");
    let view = daemonset::View {
        set: &set,
        nodes: &cluster.list::<Node>(),
        pods: &cluster.list::<Pod>(),
        revisions: &cluster.list::<ControllerRevision>(),

        failed_wait: &|_, _| Some(std::time::Duration::from_secs(1)),
    };
    let text = daemonset::plan(&view, now()).to_string();
    assert!(!text.contains("create pods") && text.contains("again after 1s"), "{text}");
}

fn job_cluster(spec: &Value) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    let mut full = json!({
        "selector": {"matchLabels": {"app": "x"}},
        "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}},
    });
    cluster::merge(&mut full, spec);
    cluster.put::<Job>(json!({"metadata": {"name": "j", "namespace": "default"}, "spec": full}));
    cluster
}

fn job_summary(cluster: &FakeCluster) -> String {
    let status = cluster.get::<Job>(&key("j")).and_then(|job| job.status.clone()).expect("status");
    let conditions: Vec<String> = status
        .conditions
        .iter()
        .flatten()
        .map(|item| {
            format!(
                "{} {}: {}",
                item.type_,
                item.reason.clone().unwrap_or_default(),
                item.message.clone().unwrap_or_default()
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
    let mut cluster = job_cluster(&json!({"completions": 3, "parallelism": 2}));
    run_until_stable(&mut cluster, |_| Some("Succeeded"));
    expect![[r"
        succeeded Some(3) failed None active None completed None failed indexes None
        SuccessCriteriaMet CompletionsReached: Reached expected number of succeeded pods
        Complete CompletionsReached: Reached expected number of succeeded pods
    "]]
    .assert_eq(&job_summary(&cluster));
}

#[test]
fn a_job_gives_up_at_its_limit() {
    let mut cluster = job_cluster(&json!({"completions": 1, "parallelism": 1, "backoffLimit": 0}));
    run_until_stable(&mut cluster, |_| Some("Failed"));
    expect![[r"
        succeeded None failed Some(1) active None completed None failed indexes None
        FailureTarget BackoffLimitExceeded: Job has reached the specified backoff limit
        Failed BackoffLimitExceeded: Job has reached the specified backoff limit
    "]]
    .assert_eq(&job_summary(&cluster));
}

#[test]
fn an_indexed_job_knows_its_indexes() {
    let mut cluster = job_cluster(&json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed",
        "backoffLimitPerIndex": 0}));
    run_until_stable(&mut cluster, |pod| Some(if index(pod).as_deref() == Some("1") { "Failed" } else { "Succeeded" }));
    expect![[r#"
        succeeded Some(3) failed Some(1) active None completed Some("0,2,3") failed indexes Some("1")
        FailureTarget FailedIndexes: Job has failed indexes
        Failed FailedIndexes: Job has failed indexes
    "#]]
    .assert_eq(&job_summary(&cluster));
    let mut cluster = job_cluster(&json!({"completions": 4, "parallelism": 4, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]}}));
    run_until_stable(&mut cluster, |pod| (index(pod).as_deref() == Some("0")).then_some("Succeeded"));
    expect![[r#"
        succeeded Some(1) failed None active None completed Some("0") failed indexes None
        SuccessCriteriaMet SuccessPolicy: Matched rules at index 0
        Complete SuccessPolicy: Matched rules at index 0
    "#]]
    .assert_eq(&job_summary(&cluster));
}

#[test]
fn pods_that_a_successful_job_stops_are_no_failures() {
    let mut cluster = job_cluster(&json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededCount": 1}]}}));
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    cluster.edit::<Pod>(&key(pods[0].name()), |pod| pod["status"] = json!({"phase": "Succeeded"}));
    cluster.edit::<Job>(&key("j"), |job| {
        job["status"]["conditions"] = json!([{"type": "SuccessCriteriaMet", "status": "True"}]);
    });
    cluster.edit::<Pod>(&key(pods[1].name()), |pod| {
        pod["metadata"]["deletionTimestamp"] = json!("2000-01-01T00:00:00Z");
        pod["status"] = json!({"phase": "Failed"});
    });

    run_until_stable(&mut cluster, |_| None);
    assert!(job_summary(&cluster).starts_with("succeeded Some(1) failed None"), "{}", job_summary(&cluster));
}

#[test]
fn the_backoff_limit_counts_a_failure_before_its_index_is_retried() {
    let mut cluster = job_cluster(&json!({"completions": 1, "parallelism": 1, "completionMode": "Indexed",
        "backoffLimitPerIndex": 5, "backoffLimit": 0}));
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    cluster.edit::<Pod>(&key(pods[0].name()), |pod| pod["status"] = json!({"phase": "Failed"}));

    reconcile_all(&mut cluster);
    assert!(job_summary(&cluster).contains("BackoffLimitExceeded"), "{}", job_summary(&cluster));
}

#[test]
fn an_index_in_backoff_keeps_its_place() {
    let mut cluster = job_cluster(&json!({"completions": 2, "parallelism": 1, "completionMode": "Indexed",
        "backoffLimitPerIndex": 1, "backoffLimit": 9}));
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    let ended = json!([{"name": "c", "state": {"terminated": {"exitCode": 1, "finishedAt": now().to_string()}}}]);
    cluster.edit::<Pod>(&key(pods[0].name()), |pod| {
        pod["status"] = json!({"phase": "Failed", "containerStatuses": ended})
    });

    reconcile_all(&mut cluster);
    assert_eq!(cluster.list::<Pod>().len(), 1);
}

#[test]
fn less_parallelism_stops_the_lowest_index_among_equal_pods() {
    let mut cluster = job_cluster(&json!({"completions": 2, "parallelism": 2, "completionMode": "Indexed"}));
    reconcile_all(&mut cluster);
    for pod in cluster.list::<Pod>() {
        cluster.edit::<Pod>(&key(pod.name()), |pod| pod["metadata"]["creationTimestamp"] = json!(now().to_string()));
    }
    cluster.edit_spec::<Job>(&key("j"), |spec| spec["parallelism"] = json!(1));

    run_until_stable(&mut cluster, |_| None);
    let left: Vec<_> = cluster.list::<Pod>().iter().filter(|pod| !pod.is_deleting()).map(|pod| index(pod)).collect();
    assert_eq!(left, [Some("1".to_owned())]);
}

#[test]
fn a_pod_that_a_failed_job_stops_does_not_fail_its_index() {
    let mut cluster = job_cluster(&json!({"completions": 1, "parallelism": 1, "completionMode": "Indexed",
        "backoffLimitPerIndex": 0}));
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    cluster.edit::<Job>(&key("j"), |job| {
        job["status"]["conditions"] = json!([{"type": "FailureTarget", "status": "True"}])
    });
    cluster
        .edit::<Pod>(&key(pods[0].name()), |pod| pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));

    reconcile_all(&mut cluster);
    assert!(job_summary(&cluster).contains(r#"failed indexes Some("")"#), "{}", job_summary(&cluster));
}

fn index(pod: &Pod) -> Option<String> {
    pod.annotation("batch.kubernetes.io/job-completion-index").map(str::to_owned)
}

fn job_plan(cluster: &FakeCluster) -> String {
    let item = cluster.get::<Job>(&key("j")).expect("job");
    let pods = cluster.list::<Pod>();
    job::plan(&job::View { job: &item, pods: &pods, failures: &Default::default() }, now()).to_string()
}

#[test]
fn pods_of_a_suspended_job_do_not_count_as_failed() {
    let mut cluster = job_cluster(&json!({"completions": 1, "parallelism": 1}));
    reconcile_all(&mut cluster);
    cluster.edit_spec::<Job>(&key("j"), |spec| spec["suspend"] = json!(true));
    let plan = job_plan(&cluster);
    let patch = plan.find("deleteFromPrimitiveList");
    let delete = plan.find("delete pods");
    assert!(patch.is_some() && patch < delete, "{plan}");
    cluster.edit_spec::<Job>(&key("j"), |spec| spec["managedBy"] = json!("example.com/other"));
    assert_eq!(job_plan(&cluster), "", "it is managed by another controller");
}

#[test]
fn suspending_a_work_queue_after_its_first_success_completes_it() {
    let mut cluster = job_cluster(&json!({"parallelism": 2}));
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    cluster.edit::<Pod>(&key(pods[0].name()), |pod| pod["status"] = json!({"phase": "Succeeded"}));
    cluster.edit_spec::<Job>(&key("j"), |spec| spec["suspend"] = json!(true));

    reconcile_all(&mut cluster);
    let summary = job_summary(&cluster);
    assert!(summary.contains("SuccessCriteriaMet") && !summary.contains("Suspended"), "{summary}");
}

#[test]
fn succeeded_pods_are_not_replaced() {
    let mut cluster = job_cluster(&json!({"completions": 600, "parallelism": 600}));
    reconcile_all(&mut cluster);
    reconcile_all(&mut cluster);
    let pods = cluster.list::<Pod>();
    assert_eq!(pods.len(), 600);
    for pod in &pods[500..] {
        cluster.edit::<Pod>(&key(pod.name()), |pod| pod["status"] = json!({"phase": "Succeeded"}));
    }
    let plan = job_plan(&cluster);
    assert!(!plan.contains("create pods"), "{plan}");
}

#[test]
fn a_success_policy_about_indexes_that_are_gone_is_not_met() {
    let mut cluster = job_cluster(&json!({"completions": 1, "parallelism": 1, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "3"}]}}));
    reconcile_all(&mut cluster);
    assert_eq!(cluster.list::<Pod>().len(), 1);
}

#[test]
fn a_failed_stateful_pod_is_replaced_after_its_backoff() {
    let mut cluster = stateful("OrderedReady");
    reconcile_all(&mut cluster);
    reconcile_all(&mut cluster);
    let mut pods = cluster.list::<Pod>();
    std::sync::Arc::make_mut(&mut pods[0]).status.get_or_insert_default().phase = Some("Failed".to_owned());

    for wait in [Some(std::time::Duration::from_secs(8)), None] {
        let view = statefulset::View {
            set: &cluster.get::<StatefulSet>(&key("ss")).expect("set"),
            pods: &pods,
            revisions: &cluster.list::<ControllerRevision>(),
            claims: &[],

            failed_wait: &|_, _| wait,
        };
        let plan = statefulset::plan(&view, now());
        assert_eq!((plan.to_string().contains("delete pods"), plan.requeue_after), (wait.is_none(), wait));
    }
}

#[test]
fn max_unavailable_counts_all_pods_and_replaces_broken_ones_first() {
    // Returns the ordinals that a new template replaces at once.
    let replaced = |max: Value, partition: i32, unready: &[&str]| {
        let mut cluster = FakeCluster::default();
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c"}]}});
        let rolling = json!({"maxUnavailable": max, "partition": partition});
        cluster.put::<StatefulSet>(json!({"metadata": {"name": "s", "namespace": "default"},
            "spec": {"replicas": 5, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"a": "b"}},
                "template": template, "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling}}}));
        while reconcile_all(&mut cluster) {}
        for pod in cluster.list::<Pod>().iter().filter(|pod| !unready.contains(&pod.name())) {
            let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            cluster.edit::<Pod>(&key(pod.name()), |pod| pod["status"] = ready);
        }

        let old = cluster.list::<Pod>();
        cluster.edit_spec::<StatefulSet>(&key("s"), |spec| spec["template"]["metadata"]["labels"]["new"] = "1".into());
        while reconcile_all(&mut cluster) {}
        let is_replaced = |old: &Pod| cluster.get::<Pod>(&key(old.name())).is_none_or(|new| new.uid() != old.uid());
        old.iter().filter(|pod| is_replaced(pod)).map(|pod| &pod.name()[2..]).collect::<String>()
    };

    assert_eq!(replaced(json!(null), 0, &["s-0"]), "4");
    assert_eq!(replaced(json!("50%"), 0, &[]), "34");
    assert_eq!(replaced(json!(2), 0, &["s-0"]), "04");
    assert_eq!(replaced(json!(2), 1, &["s-0"]), "4");
    assert_eq!(replaced(json!(1), 1, &["s-0"]), "");
}

const DELETED: &str = "2026-01-01T00:09:59Z";

fn edit_pod(cluster: &mut FakeCluster, position: usize, patch: &Value) {
    let pods = cluster.list::<Pod>();
    cluster.edit::<Pod>(&key(pods[position].name()), |pod| cluster::merge(pod, patch));
}

#[test]
fn a_job_counts_and_frees_finished_pods_while_new_ones_are_refused() {
    let mut cluster = job_cluster(&json!({"completions": 3}));
    reconcile_all(&mut cluster);
    cluster.refused = Some("create pods");
    run_until_stable(&mut cluster, |_| Some("Succeeded"));

    assert!(job_summary(&cluster).starts_with("succeeded Some(1)"), "{}", job_summary(&cluster));
    assert!(!job::is_tracked(&cluster.list::<Pod>()[0]));
}

#[test]
fn a_job_that_a_finalizer_holds_counts_its_pods_and_starts_none() {
    let mut cluster = job_cluster(&json!({"completions": 5, "parallelism": 2}));
    reconcile_all(&mut cluster);
    edit_pod(&mut cluster, 0, &json!({"status": {"phase": "Succeeded"}}));
    cluster.edit::<Job>(&key("j"), |job| job["metadata"]["deletionTimestamp"] = DELETED.into());
    run_until_stable(&mut cluster, |_| None);

    assert!(
        job_summary(&cluster).starts_with("succeeded Some(1) failed None active Some(1)"),
        "{}",
        job_summary(&cluster)
    );
    assert_eq!(cluster.list::<Pod>().iter().map(|pod| job::is_tracked(pod)).collect::<Vec<_>>(), [false, false]);
}

#[test]
fn an_evicted_job_pod_is_replaced_after_a_growing_backoff() {
    let mut cluster = job_cluster(&json!({}));
    let mut failures = job::Failures::default();
    let mut time = now();
    for expected in [10, 20, 40] {
        let mut reconcile = |cluster: &mut FakeCluster, time| {
            let job = cluster.get::<Job>(&key("j")).expect("job");
            let pods = cluster.list::<Pod>();
            failures.observe(&job, &pods, time, time);
            let plan = job::plan(&job::View { job: &job, pods: &pods, failures: &failures }, time);
            cluster.execute(&plan);
            plan.requeue_after
        };
        reconcile(&mut cluster, time);
        edit_pod(&mut cluster, 0, &json!({"metadata": {"deletionTimestamp": DELETED}}));
        reconcile(&mut cluster, time);
        cluster.execute(&vec![Action::delete(&*cluster.list::<Pod>()[0])].into());

        let wait = reconcile(&mut cluster, time).expect("a backoff");
        assert_eq!((wait.as_secs(), cluster.list::<Pod>().len()), (expected, 0));
        time += wait;
    }
}

#[test]
fn the_pod_of_an_index_keeps_it_in_its_name_and_counts_ignored_failures() {
    let rule = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    let mut cluster = job_cluster(&json!({"completions": 1, "completionMode": "Indexed", "backoffLimitPerIndex": 0,
    "podFailurePolicy": {"rules": [rule]}}));
    reconcile_all(&mut cluster);
    let conditions = json!([{"type": "DisruptionTarget", "status": "True"}]);
    edit_pod(&mut cluster, 0, &json!({"status": {"phase": "Failed", "conditions": conditions}}));
    let plan = |job: &Job| {
        let plan = job::plan(&job::View { job, pods: &cluster.list::<Pod>(), failures: &Default::default() }, now());
        let Some(Action::Create { object, .. }) = plan.actions().last() else { panic!("{plan}") };
        object["metadata"].clone()
    };

    let mut job = Job::clone(&cluster.get(&key("j")).expect("job"));
    assert_eq!(plan(&job)["annotations"]["batch.kubernetes.io/job-index-ignored-failure-count"], "1");
    job.metadata.name = Some("j".repeat(60));
    assert_eq!(plan(&job)["generateName"], format!("{}-0-", "j".repeat(55)).as_str());
}

#[test]
fn a_stateful_set_that_is_being_deleted_adds_no_revision_beside_its_orphan() {
    let mut cluster = stateful("OrderedReady");
    run_until_stable(&mut cluster, |_| None);
    assert_eq!(cluster.list::<Pod>()[0].metadata.generate_name.as_deref(), Some("ss-"));
    let revision = key(cluster.list::<ControllerRevision>()[0].name());
    cluster.edit::<StatefulSet>(&key("ss"), |set| set["metadata"]["deletionTimestamp"] = DELETED.into());
    cluster.edit::<ControllerRevision>(&revision, |revision| revision["metadata"]["ownerReferences"] = json!([]));
    cluster.log.clear();

    run_until_stable(&mut cluster, |_| None);
    assert_eq!(cluster.log, "");
}

#[test]
fn a_refused_ordinal_of_a_parallel_set_holds_back_only_an_update() {
    let mut cluster = stateful("Parallel");
    cluster.refused = Some("create pods default/ss-0");
    run_until_stable(&mut cluster, |_| None);
    assert!(cluster.get::<Pod>(&key("ss-1")).is_some());

    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["template"] = template("v2"));
    run_until_stable(&mut cluster, |_| None);
    assert!(!cluster.log.contains("delete pods"), "{}", cluster.log);
    cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| spec["replicas"] = json!(1));
    run_until_stable(&mut cluster, |_| None);
    assert!(cluster.list::<Pod>().is_empty());
}

#[test]
fn a_negative_history_limit_keeps_all_revisions() {
    let mut cluster = stateful("Parallel");
    for version in 0..13 {
        cluster.edit_spec::<StatefulSet>(&key("ss"), |spec| {
            cluster::merge(spec, &json!({"revisionHistoryLimit": -1, "template": template(&version.to_string())}));
        });
        run_until_stable(&mut cluster, |_| None);
    }
    assert_eq!(cluster.list::<ControllerRevision>().len(), 13);
}

/// Returns a cluster of one node, on which a DaemonSet runs.
fn daemon_cluster(more: &Value) -> FakeCluster {
    let mut cluster = FakeCluster::default();
    cluster.put::<Node>(json!({"metadata": {"name": "a"}}));
    let mut spec = json!({"selector": {"matchLabels": {"app": "x"}}, "template": template("v1")});
    cluster::merge(&mut spec, more);
    cluster.put::<DaemonSet>(json!({"metadata": {"name": "ds", "namespace": "default"}, "spec": spec}));
    run_until_stable(&mut cluster, |_| None);
    cluster
}

#[test]
fn a_daemon_sets_history_limit_counts_revisions_in_use() {
    let mut cluster = daemon_cluster(&json!({"revisionHistoryLimit": 1, "updateStrategy": {"type": "OnDelete"}}));
    // A finalizer holds the finished pod of the first revision.
    edit_pod(&mut cluster, 0, &json!({"metadata": {"deletionTimestamp": DELETED}, "status": {"phase": "Failed"}}));
    let first = cluster.list::<ControllerRevision>();
    for version in ["v2", "v3", "v4"] {
        cluster.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template(version));
        run_until_stable(&mut cluster, |_| None);
    }
    assert_eq!(cluster.list::<ControllerRevision>().len(), 3);
    assert!(cluster.get::<ControllerRevision>(&key(first[0].name())).is_some());
}

#[test]
fn a_surging_daemon_set_keeps_a_pod_that_it_cannot_replace() {
    let rolling = json!({"maxSurge": "10%", "maxUnavailable": 0});
    let mut cluster = daemon_cluster(&json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling}}));
    cluster.edit::<Node>(&ObjectKey::new("", "a"), |node| {
        node["spec"] = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]})
    });
    cluster.edit_spec::<DaemonSet>(&key("ds"), |spec| spec["template"] = template("v2"));

    run_until_stable(&mut cluster, |_| None);
    assert_eq!(cluster.list::<Pod>().len(), 1);
}

#[test]
fn a_daemon_pod_tolerates_an_unreachable_node_for_ever() {
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    let cluster = daemon_cluster(&json!({"template": {"spec": {"tolerations": [toleration]}}}));
    assert!(!cluster.list::<Pod>()[0].to_value().to_string().contains("tolerationSeconds"));
}
