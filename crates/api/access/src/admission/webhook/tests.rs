//! Tests of webhook matching, reviews and responses.

use coracle_api_meta::{Gvk, Gvr, Value};
use coracle_json::json;
use expect_test::expect;

use super::super::testing::{Cluster, Write};
use super::{AdmissionWebhook, ReviewParams, denied, hooks, matches, parse_response, review};

fn hook(rule: Value, more: Value) -> Value {
    let mut base =
        json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    for (field, value) in rule.as_object().into_iter().flatten() {
        base[field] = value.clone();
    }
    let mut hook = json!({"name": "h", "rules": [base]});
    for (field, value) in more.as_object().into_iter().flatten() {
        hook[field] = value.clone();
    }
    hook
}

#[test]
fn matches_rules_and_selectors() {
    let cluster = Cluster::with(&[("namespaces", json!({"metadata": {"name": "n", "labels": {"team": "a"}}}))]);
    let write = Write::create("", "configmaps");
    let object = json!({"metadata": {"name": "c", "labels": {"app": "x"}}});
    let v2 = [Gvr::new("", "v1", "configmaps"), Gvr::new("", "v2", "configmaps")];
    for (rule, more, expected) in [
        (json!({}), json!({}), true),
        (json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}), json!({}), true),
        (json!({"operations": ["UPDATE"]}), json!({}), false),
        (json!({"apiGroups": ["apps"]}), json!({}), false),
        (json!({"resources": ["configmaps/status"]}), json!({}), false),
        (json!({"resources": ["*/*"]}), json!({}), true),
        (json!({"scope": "Cluster"}), json!({}), false),
        (json!({"scope": "Namespaced"}), json!({}), true),
        (json!({"apiVersions": ["v2"]}), json!({}), true),
        (json!({"apiVersions": ["v2"]}), json!({"matchPolicy": "Exact"}), false),
        (json!({}), json!({"namespaceSelector": {"matchLabels": {"team": "a"}}}), true),
        (json!({}), json!({"namespaceSelector": {"matchLabels": {"team": "b"}}}), false),
        (json!({}), json!({"objectSelector": {"matchLabels": {"app": "x"}}}), true),
        (json!({}), json!({"objectSelector": {"matchLabels": {"app": "y"}}}), false),
        (json!({}), json!({"objectSelector": {"matchExpressions": [{"key": "z", "operator": "DoesNotExist"}]}}), true),
    ] {
        let hook = hook(rule, more);
        let found = matches(&AdmissionWebhook(&hook), &write.request(&object), &object, &v2, &cluster)
            .expect("matching succeeds");
        assert_eq!(found.is_some(), expected, "{hook}");
    }
    let unlabelled = json!({"objectSelector": {"matchExpressions": [{"key": "z", "operator": "DoesNotExist"}]}});
    let unlabelled = hook(json!({}), unlabelled);
    let options = json!({"kind": "PodExecOptions"});
    let found = matches(&AdmissionWebhook(&unlabelled), &write.request(&options), &options, &v2, &cluster);
    assert_eq!(found.expect("matching succeeds"), None, "connect options have no labels");
    let exempt = Write::create("admissionregistration.k8s.io", "validatingwebhookconfigurations");
    let all = hook(json!({"apiGroups": ["*"], "resources": ["*"]}), json!({}));
    assert_eq!(
        matches(&AdmissionWebhook(&all), &exempt.request(&object), &object, &[], &cluster).expect("matching succeeds"),
        None
    );
}

#[test]
fn builds_admission_review() {
    let write = Write::create("", "configmaps");
    let object = json!({"metadata": {"name": "c"}});
    let gvr = Gvr::new("", "v1", "configmaps");
    let gvk = Gvk::new("", "v1", "ConfigMap");
    let params = ReviewParams {
        uid: "u",
        version: "v1",
        gvr: &gvr,
        gvk: &gvk,
        request_kind: &gvk,
        object: &object,
        old: &Value::Null,
        options: &json!({}),
        dry_run: false,
    };
    expect![[r#"{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/v1","request":{"uid":"u","kind":{"group":"","version":"v1","kind":"ConfigMap"},"resource":{"group":"","version":"v1","resource":"configmaps"},"requestKind":{"group":"","version":"v1","kind":"ConfigMap"},"requestResource":{"group":"","version":"v1","resource":"configmaps"},"operation":"CREATE","userInfo":{"username":"ann","groups":["system:authenticated"]},"object":{"metadata":{"name":"c"}},"oldObject":null,"dryRun":false,"options":{},"name":"c","namespace":"n"}}"#]]
        .assert_eq(&review(&write.request(&object), &params).to_string());
    for write in [Write::create("", "namespaces"), Write::update("", "namespaces", json!({})).on("finalize")] {
        assert_eq!(review(&write.request(&object), &params)["request"]["namespace"], "c");
    }
}

#[test]
fn validates_responses() {
    let review_with =
        |response: Value| json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
    let error_of = |review: Value, mutating| {
        parse_response(&review, "u", "v1", mutating).expect_err("invalid response").to_string()
    };
    assert_eq!(error_of(json!({}), false), "webhook response was absent");
    assert_eq!(error_of(review_with(json!({"uid": "x"})), false), "expected response.uid=\"u\", got \"x\"");
    assert_eq!(
        error_of(review_with(json!({"uid": "u", "patch": "W10="})), false),
        "validating webhook may not return response.patch"
    );
    assert_eq!(
        error_of(review_with(json!({"uid": "u", "patch": "W10="})), true),
        "webhook returned response.patch but not response.patchType"
    );
    let invalid = [("allowed", json!("true")), ("warnings", json!([1])), ("status", json!({"code": "1"}))];
    for (field, value) in invalid.into_iter().chain([("auditAnnotations", json!({"a": 1}))]) {
        let mut response = json!({"uid": "u", "allowed": true});
        response[field] = value;
        assert!(error_of(review_with(response), false).starts_with(&format!("response.{field} is no ")), "{field}");
    }
    let parsed = parse_response(&review_with(json!({"uid": "u", "allowed": true, "warnings": ["w"]})), "u", "v1", true)
        .expect("valid response");
    assert!(parsed.allowed && parsed.warnings == ["w"] && parsed.patch.is_none());
}

#[test]
fn denial_messages_match_upstream() {
    let text = |status: Value| {
        let status = denied("h.example.com", &status);
        format!("{} {} {}", status.code, status.reason, status.message)
    };
    expect![[r#"400  admission webhook "h.example.com" denied the request: the pod contains unwanted label"#]]
        .assert_eq(&text(json!({"message": "the pod contains unwanted label"})));
    expect![[r#"403 Forbidden admission webhook "h.example.com" denied the request: Forbidden"#]]
        .assert_eq(&text(json!({"code": 403, "reason": "Forbidden"})));
    expect![[r#"403  admission webhook "h.example.com" denied the request: no"#]]
        .assert_eq(&text(json!({"code": 403, "message": "no", "reason": null, "details": {"causes": null}})));
    expect![[r#"400  admission webhook "h.example.com" denied the request without explanation"#]]
        .assert_eq(&text(Value::Null));
}

#[test]
fn defaults_timeout_and_review_version() {
    let configuration = json!({"webhooks": [{"name": "a", "admissionReviewVersions": ["v9", "v1beta1"]}, {"name": "b", "timeoutSeconds": 1}]});
    let actual: Vec<_> =
        hooks(&configuration).map(|hook| (hook.name(), hook.timeout_seconds(), hook.review_version())).collect();
    assert_eq!(actual, [("a", 10, Some("v1beta1")), ("b", 1, None)]);
}
