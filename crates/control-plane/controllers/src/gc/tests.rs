//! When an owner counts as absent, which lets its dependents be deleted.

use coracle_fake_api::Script;
use coracle_json::json;

use super::*;
use crate::fixtures::{object, with};

const GET: &str = "GET /apis/apps/v1/namespaces/ns/deployments/web";

fn collector(server: &Script) -> Collector {
    let gvr = Gvr::new("apps", "v1", "deployments");
    let kind = "Deployment".to_owned();
    let resource = Resource { gvr, kind: kind.clone(), namespaced: true, verbs: Vec::new() };
    let shared = Shared {
        graph: Arc::default(),
        resources: Arc::new(Mutex::new([(("apps".to_owned(), kind), resource)].into())),
        listener: Arc::default(),
        coverage: Arc::default(),
        queue: Some(Queue::new()),
        executor: PlanExecutor::new(&server.client(), "test", Arc::default()),
    };
    Collector { shared, absent: Arc::default(), client: server.client() }
}

fn reference(kind: &str, uid: &str) -> OwnerReference {
    let api_version = "apps/v1".to_owned();
    let name = "web".to_owned();
    OwnerReference { api_version, kind: kind.to_owned(), name, uid: uid.to_owned(), ..OwnerReference::default() }
}

#[tokio::test]
async fn an_owner_is_absent_only_if_the_server_says_so() {
    type Prepare = fn(&Script) -> &Script;
    let cases: [(&str, Prepare, Option<OwnerState>); 7] = [
        ("it exists", |server| server.respond(GET, object("web")), Some(OwnerState::Present)),
        (
            "it is deleted in the foreground",
            |server| {
                let deleting = with(object("web"), "metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"));
                server.respond(GET, with(deleting, "metadata.finalizers", json!(["foregroundDeletion"])))
            },
            Some(OwnerState::Waiting),
        ),
        ("another has its name", |server| server.respond(GET, object("newer")), Some(OwnerState::Absent)),
        ("it is not found", |server| server.fail(GET, 404, "NotFound"), Some(OwnerState::Absent)),
        ("its version is not served", |server| server, None),
        ("it may not be read", |server| server.fail(GET, 403, "Forbidden"), None),
        ("it cannot be read at all", |server| server.fail(GET, 405, "MethodNotAllowed"), Some(OwnerState::Present)),
    ];
    for (case, prepare, expected) in cases {
        let state = collector(prepare(&Script::default())).owner_state(&reference("Deployment", "web"), "ns").await;
        assert_eq!(state.ok(), expected, "{case}");
    }
}

#[tokio::test]
async fn references_that_cannot_be_checked_keep_their_object() {
    let server = Script::default();
    let collector = collector(server.fail(GET, 404, "NotFound"));
    assert!(collector.owner_state(&reference("Unknown", "web"), "ns").await.is_err());
    assert_eq!(collector.owner_state(&reference("Deployment", "web"), "").await.ok(), Some(OwnerState::Present));
    assert!(server.calls().is_empty());
}

#[tokio::test]
async fn an_absent_owner_is_remembered_by_its_uid() {
    let server = Script::default();
    let collector = collector(server.respond(GET, object("web")));
    for (uid, expected, calls) in
        [("older", OwnerState::Absent, 1), ("older", OwnerState::Absent, 1), ("web", OwnerState::Present, 2)]
    {
        let state = collector.owner_state(&reference("Deployment", uid), "ns").await;
        assert_eq!((state.ok(), server.calls().len()), (Some(expected), calls), "{uid}");
    }
}

#[tokio::test]
async fn a_kind_that_is_not_discovered_yet_makes_a_budget_retry() {
    let index = ResourceIndex { shared: collector(&Script::default()).shared };
    assert!(index.gvr_of_owner(&reference("Fleet", "web")).is_err());
    assert!(index.gvr_of_owner(&reference("Deployment", "web")).is_ok());
}

#[tokio::test]
async fn a_deletion_that_was_seen_counts_after_its_crd_is_gone() {
    let collector = collector(&Script::default());
    let item = |kind: &str, object: coracle_json::Value| {
        monitor::read_item(&Gvr::new("apps", "v1", "things"), kind, object.to_string().as_bytes()).expect("an item")
    };
    collector.shared.set(item("Part", crate::fixtures::owned("part", "Shop", "web")));
    locked(&collector.shared.graph).record_deletion(item("Shop", object("web")));

    let owner = reference("Shop", "web");
    assert_eq!(collector.owner_state(&owner, "ns").await.ok(), Some(OwnerState::Absent));
    assert!(collector.owner_state(&owner, "other").await.is_err());
    collector.shared.remove("part");
    assert!(!locked(&collector.shared.graph).is_deleted(&owner, "ns"));
}

#[tokio::test(start_paused = true)]
async fn orphaning_waits_for_late_discovery_but_not_for_ever() {
    let owner = with(object("web"), "metadata.deletionTimestamp", json!("2026-01-01T00:00:00Z"));
    let owner = with(owner, "metadata.finalizers", json!(["orphan"]));
    let item = monitor::read_item(&Gvr::new("apps", "v1", "deployments"), "Deployment", owner.to_string().as_bytes());
    let server = Script::default();
    let collector = collector(&server);
    collector.shared.set(item.expect("an item"));
    let now = jiff::Timestamp::UNIX_EPOCH;
    let orphan =
        || collector.reconcile(Request { key: Work::Orphan("web".to_owned()), now, steady: now, failure: None });
    let patches = || server.bodies(&GET.replace("GET", "PATCH")).len();

    assert!(orphan().await.is_err(), "a version that is not served says nothing about the object");
    server.respond(GET, owner);
    assert!(orphan().await.expect("no failure").is_some());
    assert_eq!(patches(), 0);

    tokio::time::advance(coverage::SYNC_MAX).await;
    orphan().await.expect("no failure");
    assert_eq!(patches(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_discovery_failed_is_tried_again() {
    let server = Script::default();
    server.respond("GET /api/v1", json!({}));
    server.respond("GET /apis", json!({"groups": [{"preferredVersion": {"groupVersion": "a.test/v1"}}]}));
    server.fail("GET /apis/a.test/v1", 503, "ServiceUnavailable");
    server.respond("GET /apis/a.test/v1", json!({"resources": [{"name": "shops", "kind": "Shop"}]}));
    let context = Context::new(Default::default(), crate::fixtures::clients(server.client()), Default::default());
    let index = start(&context);

    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(matches!(index.gvr("shops.a.test"), Err(Unresolved::NotDiscoveredYet)));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(index.gvr("shops.a.test").is_ok());
    assert!(matches!(index.gvr("others.a.test"), Err(Unresolved::NotServed)));
    context.stop.cancel();
}
