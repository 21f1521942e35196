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
