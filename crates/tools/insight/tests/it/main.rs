//! Objects in, report out: `why` against a fake API server. `UPDATE_EXPECT=1` rewrites `reports.txt`.

mod cluster;

use coracle_fake_api::cases::Case;
use coracle_insight::Verdict;
use coracle_json::json;
use expect_test::expect_file;

use self::cluster::Cluster;

#[tokio::test]
async fn names_the_cause_of_each_mistake() {
    let (cluster, cases) = Cluster::of("broken").await;
    let mut reports = String::new();
    let mut wrong = Vec::new();
    for case in &cases {
        let report = cluster.why(case).await;
        reports += &format!("== {}\n{report}\n", case.object);
        if report.healthy || !case.is_met_by(&report.to_string()) {
            wrong.push(&case.object);
        }
    }
    expect_file!["reports.txt"].assert_eq(&reports);
    assert!(wrong.is_empty(), "these reports lack what their cases expect: {wrong:?}");
}

#[tokio::test]
async fn finds_no_fault_in_the_twins() {
    let (cluster, cases) = Cluster::of("fine").await;
    let mut faults = String::new();
    for case in &cases {
        let report = cluster.why(case).await;
        if report.verdict == Verdict::Broken {
            faults += &report.to_string();
        }
    }
    assert!(faults.is_empty(), "{faults}");
}

#[tokio::test]
async fn what_cannot_be_read_is_not_reported_as_absent() {
    let (cluster, _) = Cluster::of("broken").await;
    cluster.api.fail("GET /api/v1/namespaces/broken/secrets", 403);
    let case = Case { namespace: "broken".to_owned(), object: "cronjob/latent".to_owned(), texts: Vec::new() };
    let report = cluster.why(&case).await.to_string();
    assert!(report.contains("no right") && !report.contains("does not exist"), "{report}");
}

#[tokio::test]
async fn the_scheduler_is_not_suspected_once_it_waits_for_a_provisioner() {
    let (cluster, _) = Cluster::of("fine").await;
    cluster.api.add(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"},
        "provisioner": "disks", "volumeBindingMode": "WaitForFirstConsumer"}));

    for (name, annotations) in [("new", json!({})), ("placed", json!({"volume.kubernetes.io/selected-node": "first"}))]
    {
        cluster.api.add(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": name, "namespace": "fine", "annotations": annotations},
            "spec": {"storageClassName": "disks"}, "status": {"phase": "Pending"}}));
        cluster.api.add(json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "fine", "uid": name},
            "spec": {"schedulerName": "default-scheduler", "containers": [{"name": "a", "image": "a"}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]},
            "status": {"phase": "Pending"}}));

        let case = Case { namespace: "fine".to_owned(), object: format!("pod/{name}"), texts: Vec::new() };
        let report = cluster.why(&case).await.to_string();
        assert!(report.contains("although it fits"), "{report}");
        assert_eq!(report.contains("check that the scheduler runs"), name == "new", "{report}");
    }
}

#[tokio::test]
async fn failing_work_is_counted_by_cause() {
    let api = coracle_fake_api::FakeApi::default();
    let object = |kind: &str, name: &str, spec, status| {
        json!({"apiVersion": if kind == "ReplicaSet" { "apps/v1" } else { "v1" }, "kind": kind,
            "metadata": {"name": name, "namespace": "shop", "uid": name}, "spec": spec, "status": status})
    };
    let condition =
        |kind: &str, status: &str, message: &str| json!([{"type": kind, "status": status, "message": message}]);

    // More pods than are examined, of two controllers.
    for number in 0..120 {
        let status = json!({"phase": "Pending", "conditions": condition("PodScheduled", "False", "Too many pods")});
        let mut pod = object("Pod", &format!("web-{number}"), json!({}), status);
        pod["metadata"]["ownerReferences"] = json!([{"controller": true, "uid": (number % 2).to_string()}]);
        api.add(pod);
    }
    api.add(object("Pod", "done", json!({}), json!({"phase": "Succeeded"})));
    api.add(object(
        "Pod",
        "ready",
        json!({}),
        json!({"phase": "Running", "conditions": condition("Ready", "True", "")}),
    ));
    let mut first_try = object("Pod", "retry-1", json!({}), json!({"phase": "Failed"}));
    first_try["metadata"]["ownerReferences"] = json!([{"controller": true, "kind": "Job", "uid": "retry"}]);
    api.add(first_try);
    let mut job =
        object("Job", "retry", json!({}), json!({"failed": 1, "conditions": condition("Complete", "True", "")}));
    job["apiVersion"] = "batch/v1".into();
    api.add(job);
    let refused = json!({"conditions": condition("ReplicaFailure", "True", "exceeded quota")});
    api.add(object("ReplicaSet", "cart", json!({"replicas": 2}), refused));

    api.add(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "late"},
        "provisioner": "disks", "volumeBindingMode": "WaitForFirstConsumer"}));
    for (name, class) in [("first", "gone"), ("second", "gone"), ("unused", "late")] {
        api.add(object("PersistentVolumeClaim", name, json!({"storageClassName": class}), json!({"phase": "Pending"})));
    }

    let work = coracle_insight::failing_work(&api.client()).await;
    let line = |it: &coracle_insight::Failing| {
        format!("{} {} {} {} {:?}\n", it.pods, it.workloads, it.claims, it.cause.summary, it.cause.details)
    };
    expect_test::expect![[r#"
        120 0 0 is pending ["Too many pods"]
        0 0 2 is not bound: there is no StorageClass gone, and no PV matches []
        0 1 0 cannot create pods ["exceeded quota"]
    "#]]
    .assert_eq(&String::from_iter(work.causes.iter().map(line)));
    assert!(work.unread.is_empty(), "{:?}", work.unread);

    api.fail("GET /api/v1/pods", 403);
    assert_eq!(coracle_insight::failing_work(&api.client()).await.unread, ["pods: no right"]);
}
