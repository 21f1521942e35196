//! Objects in, report out: `why` against a fake API server. `UPDATE_EXPECT=1` rewrites `reports.txt`.

mod cluster;

use coracle_fake_api::cases::Case;
use coracle_insight::Verdict;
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
