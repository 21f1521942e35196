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
/// Each can change which requests the rules of an Ingress take.
const OTHER_ANNOTATIONS: [&str; 6] =
    ["canary", "use-regex", "rewrite-target", "satisfy", "ssl-passthrough", "server-snippet"];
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
    let mut refusals = 0;
    for seed in 0..720 {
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
        match seed % 120 {
            0 => grow(&mut cluster, "ns/oldest", (64 << 20) - random.pick(&[5000, 9000, 13000, 17000])),
            1 => grow(&mut cluster, "ns/guard", random.pick(&[70 << 20, 90 << 20])),
            2..10 => cluster.remove("Secret", random.pick(&["ns/users", "ns/ca"])),
            10..18 => cluster.secret(random.pick(&["ns/users", "ns/ca"]), &[("other", "text")]),
            18..26 => _ = cluster.add("Service", "ns/guard", "spec: {ports: [{port: 81}]}"),
            26..34 => redirect(&mut cluster, random.pick(&["/moved/(?!x).+", "/x(?!y)|/moved/.+"])),
            34..46 => annotate("ns/site", "server-snippet", random.pick(&["add_header A b;", "unknown;"])),
            46..56 => annotate("ns/guard", name, &[value; 1100].join(random.pick(&[",", " "]))),
            56..68 => annotate("ns/guard", random.pick(&OTHER_ANNOTATIONS), "$unknown {"),
            68..80 if path.ends_with('+') => {
                let broken = format!("{path}{}", random.pick(&["(?!x)", "|(?<=x)", "(a{900}){900}|/admin/.+"]));
                cluster.ingress("ns/guard", &[&broken], &[guard, &[class]].concat());
            }
            _ => annotate("ns/guard", name, &format!("{value} {}", random.pick(&["}", "unknown;", "$unknown"]))),
        }

        let after = cluster.compile();
        for path in PATHS {
            assert!(passes(&before, path) || !passes(&after, path), "seed {seed}: {class:?} {guard:?} {path}");
            refusals += usize::from(path.starts_with("/admin") && !passes(&before, path));
        }
    }
    assert!(refusals > 360, "the guards refused only {refusals} requests");
}

#[test]
fn a_guard_holds_when_an_older_ingress_grows_past_the_limit_of_the_namespace() {
    for class in ["coracle", "nginx"] {
        let class = ("kubernetes.io/ingress.class", class);
        let mut cluster = cluster();
        cluster.ingress("ns/site", &["a.test/"], &[class]);
        cluster.ingress("ns/customers", &["c.test/"], &[class]);
        cluster.ingress("ns/guard", &["a.test/admin"], &[class, OFFICE]);
        cluster.compile().check(&[("a.test/admin", "403"), ("a.test/", "ns/site")]);

        // Somewhere in this range the older Ingress still fits, and the guard no longer does.
        let mut closed = 0;
        for spare in (0..24_000).step_by(4000) {
            grow(&mut cluster, "ns/customers", (64 << 20) - spare);
            let compiled = cluster.compile();
            let is_left_out = compiled.reasons("Ingress ns/guard").contains(&"LimitExceeded");
            compiled.check(&[("a.test/admin", if is_left_out { "503" } else { "403" })]);
            closed += usize::from(is_left_out);
        }
        assert!(closed > 0);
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
        ("configuration-snippet", "if ($uri ~ '^/[a&&b]') { return 403; }", "503"),
        ("configuration-snippet", "if ($uri ~ '^/[^[a]]?') { return 403; }", "503"),
        ("server-snippet", "rewrite ^/(?!public)(.*)$ /public/ redirect;", "503"),
        ("server-snippet", "location /admin { try_files /none =404; }", "ns/web"),
    ] {
        let mut cluster = cluster();
        cluster.ingress("ns/web", &["a.test/"], &[(name, snippet)]);
        let compiled = cluster.compile();
        compiled.check(&[("a.test/admin", "503"), ("a.test/", other)]);
        assert_eq!(compiled.reasons("Ingress ns/web"), ["RouteClosed"]);

        // `coracle why` shows this.
        let ingress = cluster.get("Ingress", "ns/web").expect("an Ingress");
        let problems = coracle_plan_routes::diagnose(ingress, &cluster.objects, &|_, _| false).problems;
        assert!(problems.iter().any(|(_, message)| message.ends_with(" 503")), "{problems:?}");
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
