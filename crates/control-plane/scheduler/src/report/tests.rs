//! What is written to pending pods and to the victims of preemption.

use std::sync::Arc;

use coracle_fake_api::Script;

use super::*;

const PATCH: &str = "PATCH /api/v1/namespaces/ns/pods/p/status";
const DELETE: &str = "DELETE /api/v1/namespaces/ns/pods/p";
const EARLIER: &str = "2020-01-01T00:00:00Z";

fn pod(status: Value) -> Pod {
    Pod::from_value(&json!({"metadata": {"namespace": "ns", "name": "p", "uid": "u"}, "status": status}))
        .expect("a Pod")
}

#[tokio::test]
async fn a_pending_pod_is_patched_only_if_something_changed() {
    for (message, nominated, nomination, is_patched) in [
        ("no room", "a", Nomination::Keep, false),
        ("no room", "", Nomination::Clear, false),
        ("no room", "a", Nomination::Clear, true),
        ("no nodes", "a", Nomination::Keep, true),
    ] {
        let condition = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "message": "no room", "lastTransitionTime": EARLIER});
        let pod = pod(json!({"conditions": [condition], "nominatedNodeName": nominated}));
        let server = Script::default();
        server.respond(PATCH, pod.to_value());
        set_unscheduled(&server.client(), &pod, "Unschedulable", message, &nomination).await.expect("a report");
        let patches = server.bodies(PATCH);
        assert_eq!(patches.len(), usize::from(is_patched), "{message}, {nominated:?}");
        for patch in patches {
            assert_eq!(patch["status"]["conditions"][0]["lastTransitionTime"], json!(EARLIER));
            let clears = patch["status"].get("nominatedNodeName") == Some(&Value::Null);
            assert_eq!(clears, matches!(nomination, Nomination::Clear), "{patch}");
        }
    }
}

#[tokio::test]
async fn a_victim_is_marked_before_it_is_deleted_and_may_be_gone_already() {
    for (failure, succeeds, calls) in [
        (None, true, vec![PATCH, DELETE]),
        (Some((DELETE, 404, "NotFound")), true, vec![PATCH, DELETE]),
        (Some((DELETE, 409, "Conflict")), true, vec![PATCH, DELETE]),
        (Some((DELETE, 403, "Forbidden")), false, vec![PATCH, DELETE]),
        (Some((PATCH, 403, "Forbidden")), false, vec![PATCH]),
    ] {
        let server = Script::default();
        let victim = PodInfo::new(Arc::new(pod(json!({}))));
        if let Some((call, code, reason)) = failure {
            server.fail(call, code, reason);
        }
        server.respond(PATCH, victim.pod().to_value()).respond(DELETE, json!({}));
        let recorder = EventRecorder::new(&Script::default().client(), "test", "");
        let result = evict(&server.client(), &recorder, "test", &Pod::default(), "a", &victim).await;
        assert_eq!(result.is_ok(), succeeds, "{failure:?}");
        assert_eq!(server.calls(), calls, "{failure:?}");
        assert_eq!(server.bodies(PATCH)[0]["status"]["conditions"][0]["type"], json!("DisruptionTarget"));
        assert!(server.bodies(DELETE).iter().all(|options| options["preconditions"]["uid"] == json!("u")));
    }
}

#[tokio::test]
async fn a_victim_is_marked_only_once() {
    let message = "test: preempting to accommodate a higher priority pod";
    let marked = pod(json!({"conditions": [{"type": "DisruptionTarget", "status": "True", "message": message}]}));
    let server = Script::default();
    server.respond(DELETE, json!({}));
    let recorder = EventRecorder::new(&Script::default().client(), "test", "");
    let victim = PodInfo::new(Arc::new(marked));
    evict(&server.client(), &recorder, "test", &Pod::default(), "a", &victim).await.expect("evicted");
    assert_eq!(server.calls(), [DELETE]);
}

#[tokio::test]
async fn a_pod_that_was_bound_meanwhile_is_not_marked_as_unschedulable() {
    for (node, patches) in [("", 2), ("a", 1)] {
        let metadata = json!({"namespace": "ns", "name": "p", "uid": "u", "resourceVersion": "2"});
        let current = json!({"metadata": metadata, "spec": {"containers": [], "nodeName": node}});
        let server = Script::default();
        server.fail(PATCH, 409, "Conflict");
        server.respond(PATCH, current.clone()).respond("GET /api/v1/namespaces/ns/pods/p", current);
        set_unscheduled(&server.client(), &pod(json!({})), "Unschedulable", "", &Nomination::Keep)
            .await
            .expect("a report");
        let bodies = server.bodies(PATCH);
        assert_eq!(bodies.len(), patches, "{node:?}");
        assert!(bodies[1..].iter().all(|patch| patch["metadata"]["resourceVersion"] == "2"));
    }
}

#[tokio::test]
async fn the_event_of_a_victim_names_the_action_and_the_preemptor() {
    const EVENTS: &str = "POST /api/v1/namespaces/ns/events";
    let server = Script::default();
    server.respond(EVENTS, json!({}));
    let recorder = EventRecorder::new(&server.client(), "test", "");
    let preemptor = Pod::from_value(&json!({"metadata": {"namespace": "other", "name": "high"}})).expect("a Pod");
    record_preemption(&recorder, &preemptor, &pod(json!({})), "a", "");
    recorder.flush().await;

    let event = &server.bodies(EVENTS)[0];
    assert_eq!([&event["action"], &event["related"]["name"]], [&json!("Preempting"), &json!("high")]);
    assert!(event["eventTime"].is_string() && event["lastTimestamp"].is_string(), "{event}");
    assert_eq!(event["reportingInstance"], "test");
}
