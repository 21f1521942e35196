use coracle_api_types::k8s_openapi::api::networking::v1::IngressClass;

use super::*;
use crate::class;

#[test]
fn routes_by_host_and_path() {
    let mut objects = Objects::default();
    for (name, host, path_type, path) in [
        ("prefix", "a.test", "Prefix", "/foo/"),
        ("exact", "a.test", "Exact", "/foo"),
        ("longer", "a.test", "ImplementationSpecific", "/foo/bar"),
        ("wildcard", "*.b.test", "Prefix", "/"),
        ("named", "x.b.test", "Prefix", "/"),
        ("any", "", "Prefix", "/any"),
    ] {
        objects.ingress(name, &[], json!({"rules": [rule(host, path_type, path, "web")]}));
    }
    assert!(objects.plan().table.route("a.test", "/").is_none());
    objects.ingress("default", &[], json!({"defaultBackend": backend("web")}));
    let table = objects.plan().table;
    for (host, path, expected) in [
        ("a.test", "/foo", "exact"),
        ("a.test", "/foo/", "prefix"),
        ("a.test", "/foo/barn", "prefix"),
        ("a.test", "/foo/bar/x", "longer"),
        ("a.test", "/food", "default"),
        ("y.b.test", "/", "wildcard"),
        ("x.b.test", "/", "named"),
        ("z.y.b.test", "/", "default"),
        ("b.test", "/any/x", "any"),
    ] {
        assert_eq!(table.route(host, path).expect("a route").ingress, format!("ns/{expected}"), "{host}{path}");
    }
}

#[test]
fn reports_problems_and_keeps_other_routes() {
    let mut objects = Objects::default();
    objects.service("web", &[]);
    objects.ingress("a-old", &[], json!({"rules": [rule("a.test", "Prefix", "/x", "web")]}));
    objects.ingress("b-new", &[], json!({"rules": [rule("a.test", "Prefix", "/x/", "web")]}));
    objects.ingress("c-missing", &[], json!({"rules": [rule("c.test", "Prefix", "/", "missing")]}));
    objects.ingress("d-timeout", &[("coracle.local/timeout-seconds", "1m")], json!({}));
    objects.ingress("e-foreign", &[("nginx.ingress.kubernetes.io/auth-type", "basic")], json!({}));
    objects.ingress("f-tls", &[], json!({"tls": [{"secretName": "broken"}]}));
    let error = crate::certificates::parse(b"x", b"y").err().map(|error| error.to_string());
    objects.certificates.insert(plan::key("ns", "broken"), Certificate { key: None, error });
    let plan = objects.plan();
    let problems = Vec::from_iter(plan.problems.iter().map(|problem| format!("{} {}", problem.uid, problem.reason)));
    let expected = "b-new Conflict, c-missing InvalidBackend, d-timeout InvalidAnnotation, e-foreign InvalidAnnotation, \
                    f-tls InvalidCertificate";
    assert_eq!(problems.join(", "), expected);
    assert_eq!(plan.table.route("a.test", "/x").expect("a route").ingress, "ns/a-old");
}

#[test]
fn uses_terminating_endpoints_only_without_ready_ones() {
    let [unready, terminating, ready] = [1, 2, 3].map(|host| SocketAddr::from(([192, 0, 2, host], 8080)));
    let mut objects = Objects::default();
    objects.ingress("web", &[], json!({"defaultBackend": {"service": {"name": "web", "port": {"name": "web"}}}}));
    objects.service("web", &[]);
    objects.endpoint("web", unready, json!({"ready": false, "serving": false}));
    objects.endpoint("web", terminating, json!({"ready": false, "serving": true, "terminating": true}));
    assert_eq!(objects.plan().table.route("", "/").expect("a route").endpoints, [terminating]);
    objects.endpoint("web", ready, json!({"ready": true}));
    assert_eq!(objects.plan().table.route("", "/").expect("a route").endpoints, [ready]);
}

#[test]
fn leaves_other_controllers_their_ingresses() {
    let mut objects = Objects::default();
    objects.ingress("ours", &[], json!({"ingressClassName": "coracle"}));
    objects.ingress("theirs", &[], json!({"ingressClassName": "other"}));
    objects.ingress("legacy", &[("kubernetes.io/ingress.class", "other")], json!({}));
    objects.ingress("none", &[], json!({}));
    let selected = |class: Option<&IngressClass>| {
        Vec::from_iter(class::select(class, objects.ingresses.clone()).iter().map(|ingress| ingress.name().to_owned()))
    };
    let mut ours: IngressClass = object("coracle", json!({"spec": {"controller": class::CONTROLLER}}));
    let theirs: IngressClass = object("coracle", json!({"spec": {"controller": "example.com/other"}}));
    assert!(selected(None).is_empty() && selected(Some(&theirs)).is_empty());
    assert_eq!(selected(Some(&ours)), ["ours"]);
    ours.metadata.annotations = Some([(class::DEFAULT_ANNOTATION.into(), "true".into())].into());
    assert_eq!(selected(Some(&ours)), ["ours", "none"]);

    let served = object("served", json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}));
    assert!(class::may_be_default(&[], &[object("unserved", json!({}))]));
    assert!(!class::may_be_default(&[], &[served]));
    assert!(!class::may_be_default(&[theirs], &[]));
}
