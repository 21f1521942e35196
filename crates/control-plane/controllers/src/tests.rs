//! The whole manager against a fake server, on virtual time.

use std::time::Duration;

use coracle_fake_api::FakeApi;
use coracle_json::json;
use tokio::time::sleep;
use tokio_util::sync::DropGuard;

use super::*;
use crate::fixtures::{clients, object, with};

const PODS: &str = "/api/v1/pods";

fn run_only(controller: Controller, settings: Settings, api: &FakeApi) -> DropGuard {
    let stop = CancellationToken::new();
    let settings = Settings { controllers: vec![Choice::Enable(controller)], ..settings };
    start(Config { settings, ..Config::default() }, clients(api.client()), stop.clone());
    stop.drop_guard()
}

#[tokio::test(start_paused = true)]
async fn finished_pods_go_by_the_selection_and_the_threshold() {
    for (controller, finished_pods_max, left) in
        [(Controller::PodGc, Some(1), 1), (Controller::PodGc, None, 3), (Controller::Job, Some(1), 3)]
    {
        let api = FakeApi::default();
        for name in ["a", "b", "c"] {
            api.put(PODS, with(object(name), "status.phase", json!("Failed")));
        }

        let _running = run_only(controller, Settings { finished_pods_max, ..Settings::default() }, &api);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(api.list(PODS, "")["items"].as_array().map(Vec::len), Some(left));
    }
}

#[tokio::test(start_paused = true)]
async fn a_quota_keeps_its_usage_until_discovery_succeeds() {
    let api = FakeApi::default();
    let quota = with(object("q"), "spec.hard", json!({"secrets": "2"}));
    api.put("/api/v1/resourcequotas", with(quota, "status.used", json!({"secrets": "2"})));

    // This server has no discovery of `/api/v1`.
    let _running = run_only(Controller::ResourceQuota, Settings::default(), &api);
    sleep(Duration::from_secs(10)).await;
    let quota = api.get("/api/v1/resourcequotas", "ns", "q").expect("the quota");
    assert_eq!(quota["status"], json!({"hard": {"secrets": "2"}, "used": {"secrets": "2"}}));
}
