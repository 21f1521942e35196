//! Hosts, paths, classes and backends of Ingresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_json::json;
use coracle_plan_routes::{Item, ServicePort, class, diagnose, endpoints};

use crate::fixture::Fixture;

#[test]
fn routes_by_host_and_path() {
    let mut cluster = Fixture::new();
    cluster.ingress("ns/prefix", &["a.test/foo/"], &[]);
    cluster.ingress("ns/exact", &["a.test/foo"], &[])["spec"]["rules"][0]["http"]["paths"][0]["pathType"] =
        "Exact".into();
    cluster.ingress("ns/longer", &["a.test/foo/bar/*"], &[]);
    cluster.ingress("ns/wildcard", &["*.b.test/"], &[]);
    cluster.ingress("ns/named", &["x.b.test/"], &[]);
    cluster.ingress("ns/any", &["/any"], &[]);
    cluster.compile().check(&[("a.test/", "404")]);
    cluster.add("Ingress", "ns/default", "spec: {defaultBackend: {service: {name: default, port: {name: web}}}}");
    cluster.compile().check(&[
        ("a.test/foo", "ns/exact"),
        ("a.test/foo/", "ns/prefix"),
        ("a.test/foo/barn", "ns/prefix"),
        ("a.test/foo/bar/x", "ns/longer"),
        ("a.test//%66oo/./bar;v=1/x", "ns/longer"),
        ("a.test/food", "ns/default"),
        ("y.b.test/", "ns/wildcard"),
        ("x.b.test/", "ns/named"),
        ("z.y.b.test/", "ns/default"),
        ("b.test/any/x", "ns/any"),
        ("b.test:8080/any/x", "404"),
    ]);
}

#[test]
fn reports_problems_and_keeps_other_routes() {
    let mut cluster = Fixture::new();
    cluster.ingress("ns/old", &["a.test/x", "a.test/"], &[]);
    cluster.ingress("ns/new", &["a.test/x/"], &[]);
    cluster.ingress("ns/missing", &["a.test/y"], &[]);
    cluster.ingress("ns/timeout", &["b.test/(a|b)"], &[("coracle.local/timeout-seconds", "1m")]);
    cluster.add("Ingress", "ns/tls", "spec: {tls: [{hosts: [a.test], secretName: absent}]}");
    let compiled = cluster.compile();
    compiled.check(&[("a.test/x", "ns/old"), ("a.test/y", "503")]);
    let reasons = ["old", "new", "missing", "timeout", "tls"]
        .map(|name| compiled.reasons(&format!("Ingress ns/{name}")).join("+"));
    assert_eq!(reasons, ["", "Conflict", "InvalidBackend", "InvalidAnnotation+InvalidPath", "InvalidCertificate"]);

    let subject = cluster.get("Ingress", "ns/missing").expect("the Ingress");
    let known = diagnose(subject, &cluster.objects, &|_, _| true);
    assert_eq!(known.problems, [("InvalidBackend", "Service missing does not exist".to_owned())]);
    assert_eq!(known.backends, [("ns".to_owned(), "missing".to_owned(), None)]);
    let unknown = diagnose(subject, &cluster.objects, &|_, _| false);
    assert!(unknown.served && unknown.problems.is_empty());
}

#[test]
fn serves_every_class_of_this_controller_and_no_other() {
    let mut cluster = Fixture::new();
    cluster.certificate("ns/tls");
    for name in ["coracle", "nginx", "other"] {
        let spec = &mut cluster.ingress(&format!("ns/{name}"), &[&format!("{name}.test/")], &[])["spec"];
        (spec["ingressClassName"], spec["tls"]) = (name.into(), json!([{"secretName": "tls"}]));
    }
    cluster.ingress("ns/legacy", &["legacy.test/"], &[("kubernetes.io/ingress.class", "other")]);
    cluster.compile().check(&[
        ("coracle.test/", "ns/coracle"),
        ("nginx.test/", "404"),
        ("other.test/", "404"),
        ("legacy.test/", "404"),
    ]);
    cluster.add("IngressClass", "nginx", "spec: {controller: coracle.local/ingress}");
    cluster.annotate("IngressClass", "nginx", "coracle.local/ssl-redirect", "true");
    cluster.annotate("IngressClass", "nginx", "coracle.local/semantics", "coracle");
    let compiled = cluster.compile();
    compiled.check(&[
        ("coracle.test/", "ns/coracle"),
        ("nginx.test/a?b", "308 https://nginx.test/a?b"),
        ("https://nginx.test/", "ns/nginx"),
    ]);
    assert_eq!(compiled.tls(443, "nginx.test"), "ns/tls");
    cluster.remove("IngressClass", "coracle");
    assert_eq!(cluster.compile().plan.model, Default::default());
}

#[test]
fn the_default_class_yields_and_comes_back() {
    let change =
        |cluster: &Fixture| class::default_change(&Vec::from_iter(cluster.objects.iter().filter_map(Item::of)));
    let mut cluster = Fixture::new();
    cluster.add("IngressClass", "traefik", "spec: {controller: traefik.io/ingress-controller}");
    assert_eq!(change(&cluster), None);
    cluster.annotate("IngressClass", "traefik", class::DEFAULT_ANNOTATION, "true");
    assert_eq!(change(&cluster), Some(false));
    cluster.annotate("IngressClass", "coracle", class::DEFAULT_ANNOTATION, "false");
    cluster.annotate("IngressClass", "coracle", class::YIELDED_ANNOTATION, "true");
    assert_eq!(change(&cluster), None);
    cluster.remove("IngressClass", "traefik");
    assert_eq!(change(&cluster), Some(true));

    let served = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
    assert!(class::may_be_default(&[], &[json!({})]));
    assert!(!class::may_be_default(&[], &[served]) && !class::may_be_default(&[json!({})], &[]));
}

#[test]
fn an_administrator_sets_the_default_certificate_and_trusted_proxies() {
    let mut cluster = Fixture::new();
    cluster.certificate("infra/default");
    cluster.ingress("ns/web", &["a.test/"], &[]);
    for (name, value) in
        [("default-certificate", "infra/default"), ("trusted-proxies", "10.0.0.0/8"), ("proxy-protocol", "all")]
    {
        cluster.annotate("IngressClass", "coracle", &format!("coracle.local/{name}"), value);
    }
    let model = cluster.compile().plan.model;
    assert_eq!(model.settings.default_certificate.as_deref(), Some("infra/default"));
    assert!(model.certificates.contains_key("infra/default") && model.listeners[&443].tls);
    assert_eq!((model.settings.trusted_proxies.len(), model.settings.proxy_protocol.len()), (1, 0));
    assert_eq!(cluster.warnings("IngressClass", "coracle"), "coracle.local/proxy-protocol must list CIDR ranges");
}

#[test]
fn an_external_name_reaches_another_namespace_only_if_that_shares_its_service() {
    let mut cluster = Fixture::new();
    for (name, target) in [("outside", "www.example"), ("long", "db.bank.svc.cluster.local"), ("short", "db.bank")] {
        cluster.add("Service", &format!("ns/{name}"), &format!("spec: {{type: ExternalName, externalName: {target}}}"));
        cluster.ingress(&format!("ns/{name}"), &[&format!("{name}.test/")], &[]);
    }
    cluster.compile().check(&[("outside.test/", "www.example:80"), ("long.test/", "503"), ("short.test/", "503")]);
    cluster.add(
        "Service",
        "bank/db",
        "{metadata: {annotations: {coracle.local/share-with: ns}}, spec: {ports: [{name: web, port: 80}]}}",
    );
    cluster.compile().check(&[("long.test/", "bank/db"), ("short.test/", "db.bank:80")]);

    cluster.add("Service", "ns/alias", "spec: {type: ExternalName, externalName: 10.244.1.5}");
    for (target, service_name) in [
        ("db.bank", Some("db.bank")),
        ("db-0.db.bank.svc", Some("db-0.db.bank")),
        ("alias.ns", None),
        ("10.244.1.5", None),
        ("10-244-1-5.bank.pod.cluster.local", None),
    ] {
        cluster.add("Service", "ns/short", &format!("spec: {{type: ExternalName, externalName: {target}}}"));
        let model = cluster.compile().plan.model;
        assert_eq!(model.endpoints[&format!("{target}:80")].service_name.as_deref(), service_name, "{target}");
    }
}

#[test]
fn prefers_ready_endpoints_on_reachable_nodes() {
    let port = ServicePort { namespace: String::new(), service: String::new(), name: "web".to_owned() };
    let chosen = |states: &[(bool, bool)], unreachable: &[&str]| {
        let endpoint = |(index, &(ready, serving)): (usize, &(bool, bool))| json!({"addresses": [format!("192.0.2.{index}")], "nodeName": index.to_string(), "conditions": {"ready": ready, "serving": serving}});
        let slice = json!({"addressType": "IPv4", "ports": [{"name": "other", "port": 9}, {"name": "web", "port": 8080}],
            "endpoints": Vec::from_iter(states.iter().enumerate().map(endpoint))});
        let unreachable = BTreeSet::from_iter(unreachable.iter().map(|node| (*node).to_owned()));
        let found = endpoints(&port, &[Arc::new(Object::from_value(&slice).expect("a slice"))], &unreachable);
        Vec::from_iter(found.addresses.iter().map(|endpoint| endpoint.address.to_string()))
    };
    assert_eq!(chosen(&[(false, false), (false, true)], &[]), ["192.0.2.1:8080"]);
    assert_eq!(chosen(&[(false, true), (true, true), (true, true)], &["1"]), ["192.0.2.2:8080"]);
    assert_eq!(chosen(&[(true, true)], &["0"]), ["192.0.2.0:8080"]);
}

#[test]
fn a_namespace_with_too_many_rules_harms_no_other() {
    let mut cluster = Fixture::new();
    let users = String::from_iter((0..2000).map(|user| format!("user{user}:{{PLAIN}}{}\n", "x".repeat(400))));
    cluster.secret("big/users", &[("auth", &users)]);
    let paths = Vec::from_iter((0..100).map(|path| format!("big.test/{path}")));
    cluster.ingress(
        "big/web",
        &Vec::from_iter(paths.iter().map(String::as_str)),
        &[("auth-type", "basic"), ("auth-secret", "users")],
    );
    cluster.ingress("small/web", &["small.test/"], &[]);
    let items = Vec::from_iter(cluster.objects.iter().filter_map(Item::of));
    let plan = coracle_plan_routes::Compiler::default().compile(&items, None, &cluster);
    assert_eq!(plan.reports["Ingress big/web"].problems[0].0, "LimitExceeded");
    assert!(plan.model.hosts["big.test"].rules.len() < 100 && plan.model.hosts["small.test"].rules.len() == 1);
}

#[test]
fn an_ingress_that_panics_closes_its_hosts_and_no_others() {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use coracle_api_types::k8s_openapi::api::core::v1::Service;
    use coracle_plan_routes::{Cluster, Compiler, Content, Known, Reference};

    struct Broken(Fixture);

    impl Cluster for Broken {
        fn service(&self, namespace: &str, name: &str) -> Known<Arc<Service>> {
            assert_ne!(name, "admin");
            self.0.service(namespace, name)
        }

        fn content(&self, reference: &Reference) -> Known<Arc<Content>> {
            self.0.content(reference)
        }

        fn namespace_labels(&self, name: &str) -> Known<BTreeMap<String, String>> {
            self.0.namespace_labels(name)
        }
    }

    let mut cluster = Fixture::new();
    cluster.ingress("a/web", &["a.test/"], &[]);
    cluster.ingress("a/admin", &["a.test/admin"], &[("allowlist-source-range", "10.0.0.0/8")]);
    cluster.ingress("b/web", &["b.test/"], &[]);
    let items = Vec::from_iter(cluster.objects.iter().filter_map(Item::of));
    let plan = Compiler::default().compile(&items, None, &Broken(cluster));
    assert_eq!(plan.reports["Ingress a/admin"].problems[0].0, "SetAside");
    assert_eq!(["a.test", "b.test"].map(|host| plan.model.hosts[host].rules[0].route.closed), [Some(503), None]);
}
