//! A host name belongs to the namespace that claimed it first.

use coracle_json::json;

use crate::fixture::Fixture;

const SHARE: &str = "coracle.local/share-with";

/// `other/web` is the older Ingress, and `shop/web` has the host.
fn shop() -> Fixture {
    let mut cluster = Fixture::new();
    cluster.certificate("other/tls");
    cluster.ingress("other/web", &["other.example.test/"], &[]);
    cluster.ingress("shop/web", &["shop.example.test/app"], &[]);
    cluster.compile();
    cluster
}

#[test]
fn no_other_namespace_gets_a_request_for_the_host() {
    let attempts: [fn(&mut Fixture); 10] = [
        |cluster| _ = cluster.ingress("other/more", &["shop.example.test/login", "shop.example.test/app/x"], &[]),
        |cluster| _ = cluster.ingress("other/web", &["shop.example.test/login", "shop.example.test/app"], &[]),
        |cluster| _ = cluster.ingress("other/web", &["*.example.test/login"], &[(SHARE, "shop")]),
        |cluster| cluster.ingress("other/web", &["/login"], &[])["spec"]["tls"] = json!([{"secretName": "tls"}]),
        |cluster| {
            _ = cluster.add(
                "Ingress",
                "other/web",
                "spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}",
            )
        },
        |cluster| {
            _ = cluster.add(
                "Ingress",
                "other/web",
                "spec: {tls: [{hosts: [shop.example.test, '*.example.test'], secretName: tls}]}",
            )
        },
        |cluster| {
            _ = cluster.ingress(
                "other/web",
                &["shop.example.test/app"],
                &[("canary", "true"), ("canary-weight", "100")],
            )
        },
        |cluster| _ = cluster.ingress("other/web", &["a.test/"], &[("server-alias", "shop.example.test")]),
        |cluster| _ = cluster.ingress("other/web", &["www.shop.example.test/"], &[("from-to-www-redirect", "true")]),
        |cluster| {
            cluster.add(
                "Gateway",
                "other/own",
                "spec: {gatewayClassName: coracle, listeners: [{name: a, protocol: HTTP, port: 80}]}",
            );
            let spec = "spec: {parentRefs: [{name: own}], hostnames: [shop.example.test, '*.test'], rules: [{backendRefs: [{name: web, port: 80}]}]}";
            cluster.add("HTTPRoute", "other/web", spec);
        },
    ];
    for (index, attempt) in attempts.iter().enumerate() {
        let mut cluster = shop();
        attempt(&mut cluster);
        for compiled in [cluster.compile(), cluster.compile()] {
            let answers = [
                compiled.ask("shop.example.test/app/x"),
                compiled.ask("shop.example.test/login"),
                compiled.tls(443, "shop.example.test"),
            ];
            assert_eq!(answers, ["shop/web", "404", "none"], "attempt {index}");
        }
    }
}

#[test]
fn the_holder_or_an_administrator_can_share_it() {
    let mut cluster = shop();
    cluster.ingress("other/more", &["shop.example.test/login"], &[]);
    assert_eq!(cluster.compile().reasons("Ingress other/more"), ["HostNotOwned"]);
    assert!(cluster.warnings("Ingress", "other/more").starts_with("shop.example.test belongs to namespace shop,"));
    for (kind, key, name, value, expected) in [
        ("Ingress", "other/more", SHARE, "*", "404"),
        ("Ingress", "shop/web", SHARE, "third, other", "other/more"),
        ("Ingress", "shop/web", SHARE, "third", "404"),
        ("IngressClass", "coracle", "coracle.local/shared-hosts", "*.example.test=other", "other/more"),
        ("IngressClass", "coracle", "coracle.local/shared-hosts", "*.else.test=*", "404"),
    ] {
        cluster.annotate(kind, key, name, value);
        cluster.compile().check(&[("shop.example.test/login", expected)]);
        assert_eq!(cluster.warnings("Ingress", "other/more").is_empty(), expected != "404", "{name}: {value}");
    }
    cluster.remove("Ingress", "shop/web");
    cluster.compile().check(&[("shop.example.test/login", "other/more")]);
}

#[test]
fn a_wildcard_holds_the_names_below_it_and_a_rule_without_a_host_does_not() {
    let mut cluster = Fixture::new();
    cluster.certificate("infra/tls");
    cluster.ingress("infra/web", &["*.example.test/", "/"], &[])["spec"]["tls"] =
        json!([{"hosts": ["*.example.test"], "secretName": "tls"}]);
    cluster.compile();
    cluster.ingress("team/web", &["a.example.test/", "a.b.example.test/", "free.test/", "/login"], &[]);
    cluster.compile().check(&[
        ("a.example.test/", "infra/web"),
        ("a.b.example.test/", "team/web"),
        ("free.test/", "team/web"),
        ("x.test/login", "infra/web"),
    ]);
    cluster.annotate("Ingress", "infra/web", SHARE, "team");
    let compiled = cluster.compile();
    compiled.check(&[("a.example.test/", "team/web"), ("x.test/login", "team/web")]);
    assert_eq!(compiled.tls(443, "a.example.test"), "infra/tls");
}

#[test]
fn namespaces_that_shared_a_host_before_the_ledger_keep_it() {
    let mut cluster = shop();
    cluster.ingress("other/more", &["shop.example.test/login"], &[]);
    cluster.add("Ingress", "errors/page", "spec: {defaultBackend: {service: {name: page, port: {number: 80}}}}");
    cluster.ledger = None;
    cluster.compile();
    cluster.ingress("late/web", &["shop.example.test/late", "late.test/app"], &[]);
    cluster.compile().check(&[
        ("shop.example.test/app", "shop/web"),
        ("shop.example.test/login", "other/more"),
        ("shop.example.test/late", "errors/page"),
        ("late.test/", "404"),
    ]);
}

#[test]
fn routes_of_a_shared_gateway_keep_their_own_names() {
    let mut cluster = Fixture::new();
    let listener =
        "{name: a, protocol: HTTP, port: 80, hostname: '*.example.test', allowedRoutes: {namespaces: {from: All}}}";
    cluster.add("Gateway", "infra/edge", &format!("spec: {{gatewayClassName: coracle, listeners: [{listener}]}}"));
    for (namespace, hostnames, path) in [
        ("shop", "shop.example.test", "/app"),
        ("other", "shop.example.test", "/login"),
        ("wide", "", "/"),
        ("infra", "shop.example.test", "/acme"),
    ] {
        let rule = format!("{{matches: [{{path: {{value: {path}}}}}], backendRefs: [{{name: web, port: 80}}]}}");
        let spec = format!(
            "spec: {{parentRefs: [{{namespace: infra, name: edge}}], hostnames: [{hostnames}], rules: [{rule}]}}"
        );
        cluster.add("HTTPRoute", &format!("{namespace}/web"), &spec);
    }
    let compiled = cluster.compile();
    compiled.check(&[
        ("shop.example.test/app", "shop/web"),
        ("shop.example.test/login", "404"),
        ("shop.example.test/acme", "infra/web"),
        ("a.b.example.test/", "wide/web"),
    ]);
    assert_eq!(compiled.reasons("HTTPRoute other/web"), ["HostNotOwned"]);
}

/// The form in which clusters have stored it.
#[test]
fn the_ledger_fits_its_config_map() {
    let stored = json!({"data": {"other": "a.test errors\n", "shop": "*\n*.b.test\na.test errors\n"}});
    let data = coracle_plan_routes::Ledger::of(&stored).to_data();
    assert_eq!(data.into_iter().collect::<coracle_json::Value>(), stored["data"]);

    let many = String::from_iter((0..10_000).map(|index| format!("{index}.{}.test\n", "x".repeat(200))));
    let data = coracle_plan_routes::Ledger::of(&json!({"data": {"big": many, "small": "a.test\n"}})).to_data();
    assert!(data["big"].len() < 1 << 20 && data["big"].ends_with(".test\n") && data["small"] == "a.test\n");
}

#[test]
fn claiming_the_name_of_an_authentication_service_diverts_no_request_for_it() {
    let mut cluster = shop();
    cluster.ingress("shop/web", &["shop.example.test/"], &[("auth-url", "https://login.example/check")]);
    cluster.ingress("other/web", &["login.example/"], &[]);
    let route = cluster.compile().route("shop.example.test/");
    assert_eq!(route.external_auth.as_ref().map(|auth| &*auth.backend.endpoints), Some("login.example:443"));
}

#[test]
fn searching_for_authentication_services_has_a_budget_for_each_namespace() {
    let mut cluster = shop();
    cluster.ingress("shop/app", &["shop.example.test/app"], &[("auth-url", "https://$host/check")]);
    cluster.ingress("shop/web", &["shop.example.test/"], &[]);
    let paths = Vec::from_iter((0..4000).map(|number| format!("big.test/{number}")));
    cluster.ingress("other/web", &Vec::from_iter(paths.iter().map(String::as_str)), &[]);
    for number in 0..450 {
        let url = format!("https://big.test/{number}{}", "x".repeat(2000));
        cluster.ingress(&format!("other/a{number}"), &[&format!("a{number}.test/")], &[("auth-url", &url)]);
    }

    let compiled = cluster.compile();
    let asked = |request| compiled.route(request).external_auth.as_ref().expect("protected").backend.endpoints.clone();
    assert!(compiled.reasons("Ingress other/a0").contains(&"SetAside"));
    assert_eq!(asked("a0.test/"), "big.test:443");
    assert!(asked("shop.example.test/app").starts_with("shop/web:"));
}
