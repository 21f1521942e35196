//! Whatever the compiler leaves out lets no request through that was refused.

use coracle_json::json;

use crate::fixture::{CA, Compiled, Fixture};
use crate::incremental::Random;

type Annotation = (&'static str, &'static str);

const OFFICE: Annotation = ("allowlist-source-range", "10.0.0.0/8");
const GUARDS: [&[Annotation]; 10] = [
    &[OFFICE],
    &[OFFICE, ("use-regex", "true")],
    &[OFFICE, ("rewrite-target", "/x")],
    &[("auth-type", "basic"), ("auth-secret", "users")],
    &[("auth-tls-secret", "ca")],
    &[("force-ssl-redirect", "true")],
    &[("permanent-redirect", "https://b.test/")],
    &[("configuration-snippet", "deny all;")],
    &[("configuration-snippet", "rewrite ^/ad /public redirect;")],
    &[("server-snippet", "location /private { deny all; }")],
];
const PATHS: [&str; 7] = ["/", "/admin", "/admin/a", "/ADMIN", "/private", "/moved/1", "/open/a"];

fn cluster() -> Fixture {
    let mut cluster = Fixture::new();
    cluster.add("IngressClass", "nginx", "spec: {controller: coracle.local/ingress}");
    cluster.add(
        "Gateway",
        "ns/edge",
        "spec: {gatewayClassName: coracle, listeners: [{name: a, protocol: HTTP, port: 80}]}",
    );
    cluster.secret("ns/users", &[("auth", "ann:{SHA}hash")]);
    cluster.secret("ns/ca", &[("ca.crt", CA)]);
    cluster.ingress("ns/oldest", &["oldest.example/"], &[]);
    cluster
}

fn redirect(cluster: &mut Fixture, expression: &str) {
    let rule = json!({"matches": [{"path": {"type": "RegularExpression", "value": expression}}],
        "filters": [{"type": "RequestRedirect", "requestRedirect": {"hostname": "b.test"}}]});
    cluster.add("HTTPRoute", "ns/moved", "spec: {parentRefs: [{name: edge}], hostnames: [a.test]}")["spec"]["rules"] =
        json!([rule]);
}

/// Gives an Ingress so many guests that each of its hosts is charged this much.
fn grow(cluster: &mut Fixture, key: &str, bytes: usize) {
    cluster.annotate("Ingress", key, "coracle.local/share-with", &"x".repeat(bytes / 12));
}

fn passes(compiled: &Compiled, path: &str) -> bool {
    let url = format!("a.test{path}");
    let is_open = || compiled.route(&url).basic_auth.is_none() && compiled.route(&url).client_ca.is_none();
    compiled.ask(&url).starts_with("ns/") && is_open()
}

#[test]
fn dropping_breaking_or_growing_one_object_opens_nothing() {
    for seed in 0..400 {
        let mut random = Random(seed);
        let mut cluster = cluster();
        let class = ("kubernetes.io/ingress.class", random.pick(&["coracle", "nginx"]));
        let guard = random.pick(&GUARDS);
        let path = random.pick(&["a.test/admin", "a.test/admin/.+"]);
        cluster.ingress("ns/site", &[random.pick(&["a.test/", "*.test/", "/"]), "a.test/open"], &[class]);
        cluster.ingress("ns/guard", &[path], &[guard, &[class]].concat());
        redirect(&mut cluster, "/moved/.+");
        let before = cluster.compile();

        let mut annotate = |key, name: &str, value: &str| {
            cluster.annotate("Ingress", key, &format!("{}{name}", crate::fixture::NGINX), value);
        };
        let (name, value) = random.pick(guard);
        match seed % 40 {
            0 => grow(&mut cluster, "ns/oldest", (64 << 20) - random.pick(&[5000, 9000, 13000, 17000])),
            1 => grow(&mut cluster, "ns/guard", random.pick(&[70 << 20, 90 << 20])),
            2..8 => cluster.remove("Secret", random.pick(&["ns/users", "ns/ca"])),
            8..12 => redirect(&mut cluster, random.pick(&["/moved/(?!x).+", "/x(?!y)|/moved/.+"])),
            12..20 => annotate("ns/site", "server-snippet", random.pick(&["add_header A b;", "unknown;"])),
            _ => annotate("ns/guard", name, &format!("{value} {}", random.pick(&["}", "unknown;", "$unknown"]))),
        }

        let after = cluster.compile();
        for path in PATHS {
            assert!(passes(&before, path) || !passes(&after, path), "seed {seed}: {class:?} {guard:?} {path}");
        }
    }
}

#[test]
fn an_unsupported_directive_closes_its_route_or_its_location() {
    let many = format!("more_clear_headers -s '{}' {};", "200 ".repeat(4000), "a ".repeat(8000));
    for (name, snippet, other) in [
        ("configuration-snippet", "rewrite ^/(?!public/)(.*)$ /public/$1 break;", "503"),
        ("configuration-snippet", "rewrite ^/(?<rest>.*)$ /public/$rest break;", "503"),
        ("configuration-snippet", "rewrite ^(.*)$ /$namespace$1 break;", "503"),
        ("configuration-snippet", &many, "503"),
        ("server-snippet", "rewrite ^/(?!public)(.*)$ /public/ redirect;", "503"),
        ("server-snippet", "location /admin { try_files /none =404; }", "ns/web"),
    ] {
        let mut cluster = cluster();
        cluster.ingress("ns/web", &["a.test/"], &[(name, snippet)]);
        let compiled = cluster.compile();
        compiled.check(&[("a.test/admin", "503"), ("a.test/", other)]);
        assert_eq!(compiled.reasons("Ingress ns/web"), ["RouteClosed"]);
    }
}

#[test]
fn an_older_rule_for_the_same_path_does_not_open_a_guard() {
    let mut cluster = cluster();
    cluster.ingress("ns/site", &["a.test/", "a.test/admin/"], &[]);
    cluster.ingress("ns/guard", &["a.test/admin/"], &[OFFICE]);
    let compiled = cluster.compile();
    compiled.check(&[("a.test/admin/", "503"), ("a.test/", "ns/site")]);
    assert_eq!(compiled.reasons("Ingress ns/site"), ["RouteClosed"]);
}

#[test]
fn a_thousand_sites_with_eight_denied_locations_fit() {
    let snippet =
        [0, 1, 2, 3, 4, 5, 6, 7].map(|number| format!("location ~ ^/(data|config){number}/ {{ deny all; }}")).concat();
    let mut cluster = cluster();
    for site in 0..1000 {
        let annotations = [("kubernetes.io/ingress.class", "nginx"), ("server-snippet", &snippet)];
        cluster.ingress(&format!("ns/s{site}"), &[&format!("s{site}.test/")], &annotations);
    }
    let compiled = cluster.compile();
    assert_eq!(compiled.plan.reports.len(), 0);
    compiled.check(&[("s999.test/data7/", "403"), ("s999.test/", "ns/s999")]);
}
