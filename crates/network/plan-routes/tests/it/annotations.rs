//! The annotations of ingress-nginx, and those of other controllers.

use coracle_json::json;
use coracle_plan_routes::{Affinity, HONORED_ANNOTATIONS, Tls, Trust};
use expect_test::expect;

use crate::fixture::{CA, Compiled, Fixture};

/// Compiles the Ingress `ns/web` for one rule, beside an open one for the whole host.
fn compile(rule: &str, annotations: &[(&str, &str)]) -> Compiled {
    let mut cluster = Fixture::new();
    cluster.secret("ns/users", &[("auth", "ann:$apr1$salt$hash\n# comment\nbob:$6$rounds=999999$too$slow\n")]);
    cluster.secret("ns/database", &[("password", "sample")]);
    cluster.secret("ns/ca", &[("ca.crt", CA)]);
    cluster.secret("other/users", &[("auth", "ann:{SHA}hash")]);
    cluster.ingress("ns/web", &[rule], annotations);
    cluster.ingress("ns/open", &["a.test/"], &[]);
    cluster.compile()
}

#[test]
fn rewrites_with_regular_expressions() {
    compile("a.test/app(/|$)(.*)", &[("use-regex", "true"), ("rewrite-target", "/$2")]).check(&[
        ("a.test/app", "ns/web /"),
        ("a.test/APP/x%20y;id=1?q=%2F", "ns/web /x%20y;id=1?q=%2F"),
        ("a.test//%61pp/%0d%0ax", "ns/web /%0D%0Ax"),
        ("a.test/app/domain%5Cuser", "ns/web /domain%5Cuser"),
        ("a.test/apple", "ns/open"),
    ]);
    compile("a.test/img(.*)", &[("rewrite-target", "/static/$1?v=1")])
        .check(&[("a.test/img/a?b", "ns/web /static//a?v=1&b"), ("a.test/img../secret", "400")]);
    compile("a.test/old", &[("rewrite-target", "/")]).check(&[("a.test/old/x", "ns/web /")]);
    compile("a.test/go/(.*)", &[("rewrite-target", "https://b.test/$1")])
        .check(&[("a.test/go/x?y", "302 https://b.test/x?y")]);
}

/// The table finds an expression by its literal start, which must never hide a match.
#[test]
fn every_regular_expression_is_found() {
    for (path, request) in [
        ("/a/b|/c", "/c"),
        ("/a/?x", "/ax"),
        ("/a/b*", "/a/"),
        ("/a(/|$)?x", "/ax"),
        ("/a/[(]|/d", "/d"),
        ("/a/b", "/A/Bc"),
        ("/a/{0}b", "/ab"),
    ] {
        compile(&format!("a.test{path}"), &[("use-regex", "true")]).check(&[(&format!("a.test{request}"), "ns/web")]);
    }
}

#[test]
fn an_unusable_regular_expression_closes_what_it_could_match() {
    for (path, other) in [("/x(a{1000}){1000}", "ns/open"), ("/xy?(?!y)", "ns/open"), ("/x)|(.*", "503")] {
        let compiled = compile(&format!("a.test{path}"), &[("use-regex", "true")]);
        assert_eq!(compiled.reasons("Ingress ns/web"), ["InvalidPath"]);
        compiled.check(&[("a.test/x", "503"), ("a.test/y", other)]);
    }
}

#[test]
fn the_work_of_matching_is_bounded_for_all_expressions_together() {
    let paths = Vec::from_iter((0..40).map(|number| format!("a.test/.*a[ab]{{300}}x{number}")));
    let mut cluster = Fixture::new();
    cluster.ingress("ns/web", &Vec::from_iter(paths.iter().map(String::as_str)), &[("use-regex", "true")]);
    cluster.ingress("ns/open", &["a.test/", "b.test/"], &[]);
    let short = "a".repeat(301);
    let long = "b".repeat(4000);
    cluster.compile().check(&[
        (&format!("a.test/{short}x9"), "ns/web"),
        (&format!("a.test/{short}"), "ns/open"),
        (&format!("a.test/{long}"), "414"),
        (&format!("b.test/{long}"), "ns/open"),
    ]);
}

#[test]
fn a_protected_path_ignores_case_on_a_host_with_expressions() {
    let mut cluster = Fixture::new();
    let guarded = [("whitelist-source-range", "10.0.0.0/8")];
    cluster.ingress("ns/admin", &["a.test/Metrics", "a.test/admin", "b.test/admin"], &guarded)["spec"]["rules"][0]["http"]
        ["paths"][0]["pathType"] = "Exact".into();
    cluster.ingress("ns/regex", &["a.test/(.*)"], &[("use-regex", "true")]);
    cluster.ingress("ns/plain", &["b.test/"], &[]);
    cluster.compile().check(&[
        ("a.test/admin", "403"),
        ("a.test/ADMIN/x", "403"),
        ("a.test/metrics", "403"),
        ("a.test/Metrics/x", "403"),
        ("a.test/other", "ns/regex"),
        ("b.test/ADMIN", "ns/plain"),
    ]);
}

#[test]
fn a_redirect_needs_no_rule_for_its_path() {
    let mut cluster = Fixture::new();
    cluster.ingress("ns/app", &["a.test/app"], &[("app-root", "/app")]);
    cluster.ingress("ns/api", &["a.test/api"], &[("app-root", "/app")]);
    for (name, annotation) in [("b", "permanent-redirect"), ("c", "rewrite-target")] {
        cluster.ingress(&format!("ns/{name}"), &[], &[(annotation, "https://new.test/")])["spec"]["rules"] =
            json!([{"host": format!("{name}.test")}]);
    }
    let compiled = cluster.compile();
    assert!(compiled.plan.reports.is_empty(), "{:?}", compiled.plan.reports);
    compiled.check(&[
        ("a.test/", "302 http://a.test/app"),
        ("a.test/app", "ns/app"),
        ("a.test/other", "404"),
        ("b.test/x", "301 https://new.test/"),
        ("c.test/x?y", "302 https://new.test/?y"),
        ("d.test/", "404"),
    ]);
}

#[test]
fn redirects_only_when_asked() {
    for (annotation, request, expected) in [
        (("ssl-redirect", "true"), "b.test/", "ns/web"),
        (("force-ssl-redirect", "true"), "b.test/x?y", "308 https://b.test/x?y"),
        (("force-ssl-redirect", "true"), "https://b.test/", "ns/web"),
        (("app-root", "/home"), "b.test/", "302 http://b.test/home"),
        (("app-root", "/home"), "b.test/home", "ns/web"),
        (("permanent-redirect", "https://c.test$request_uri"), "b.test/x?y", "301 https://c.test/x?y"),
        (("temporal-redirect", "https://c.test/"), "b.test/x", "302 https://c.test/"),
        (("from-to-www-redirect", "true"), "https://www.b.test/x", "308 https://b.test/x"),
        (("server-alias", "c.test, d.test"), "d.test/", "ns/web"),
        (("kubernetes.io/ingress.allow-http", "false"), "b.test/", "404"),
    ] {
        compile("b.test/", &[annotation]).check(&[(request, expected)]);
    }
}

#[test]
fn protection_is_honoured_or_closes_the_route() {
    let cases: &[(&[(&str, &str)], &str)] = &[
        (&[("whitelist-source-range", "198.51.100.0/24, ::1")], "ns/web"),
        (&[("allowlist-source-range", "10.0.0.0/8")], "403"),
        (&[("denylist-source-range", "198.51.100.7")], "403"),
        (&[("whitelist-source-range", "10.0.0.0/33")], "503"),
        (&[("whitelist-source-ranges", "10.0.0.0/8")], "503"),
        (&[("auth-type", "basic")], "503"),
        (&[("auth-secret", "users")], "503"),
        (&[("auth-type", "digest"), ("auth-secret", "users")], "503"),
        (&[("auth-type", "basic"), ("auth-secret", "absent")], "503"),
        (&[("auth-type", "basic"), ("auth-secret", "database")], "503"),
        (&[("auth-type", "basic"), ("auth-secret", "other/users")], "503"),
        (&[("auth-type", "basic"), ("auth-secret", "users"), ("ssl-passthrough", "true")], "503"),
        (&[("auth-url", "ftp://auth.example/")], "503"),
        (&[("auth-url", "http://$http_x_target/")], "503"),
        (&[("auth-url", "http://auth.other.svc/")], "503"),
        (&[("auth-url", "http://auth.example/"), ("auth-snippet", "proxy_set_header X-Group admin;")], "ns/web"),
        (&[("auth-url", "http://auth.example/"), ("auth-snippet", "proxy_method PUT;")], "503"),
        (&[("auth-url", "http://auth.example/"), ("auth-response-headers", "Content-Length")], "503"),
        (&[("auth-tls-secret", "ns/ca"), ("auth-tls-match-cn", "CN=ann")], "503"),
        (&[("auth-tls-secret", "ns/ca"), ("auth-tls-verify-client", "optional")], "503"),
        (&[("backend-protocol", "HTTPS"), ("proxy-ssl-verify", "on")], "503"),
        (&[("enable-modsecurity", "true")], "503"),
        (&[("enable-modsecurity", "false")], "ns/web"),
        (&[("server-snippet", "location /x {deny all;}")], "403"),
        (&[("configuration-snippet", "if ($bad) { return 403; }")], "503"),
        (&[("configuration-snippet", "more_set_headers \"X-Frame-Options: DENY\";")], "ns/web"),
        (&[("rewrite-target", "/a\r\nX-Injected: 1")], "503"),
        (&[("ingress.kubernetes.io/auth-type", "basic")], "503"),
        (&[("traefik.ingress.kubernetes.io/router.middlewares", "ns-login@kubernetescrd")], "503"),
        (&[("traefik.ingress.kubernetes.io/router.entrypoints", "websecure")], "ns/web"),
        (&[("haproxy.org/allow-list", "10.0.0.0/8")], "503"),
        (&[("alb.ingress.kubernetes.io/scheme", "internal")], "503"),
        (&[("alb.ingress.kubernetes.io/auth-type", "none")], "ns/web"),
        (&[("konghq.com/plugins", "key-auth")], "503"),
        (&[("nginx.org/basic-auth-secret", "users")], "503"),
        (&[("cert-manager.io/cluster-issuer", "ca"), ("example.com/author", "ann")], "ns/web"),
    ];
    for (annotations, expected) in cases {
        let compiled = compile("a.test/x", annotations);
        let is_host_wide = annotations.iter().any(|(name, _)| ["auth-tls-secret", "ssl-passthrough"].contains(name));
        let other = if is_host_wide { "503" } else { "ns/open" };
        assert_eq!([compiled.ask("a.test/x"), compiled.ask("a.test/y")], [*expected, other], "{annotations:?}");
        assert!(
            *expected != "503" || !compiled.reasons("Ingress ns/web").is_empty(),
            "{annotations:?} is not reported"
        );
    }
}

#[test]
fn authenticates_with_passwords_services_and_certificates() {
    let basic =
        compile("a.test/x", &[("auth-type", "basic"), ("auth-secret", "ns/users"), ("auth-realm", "\"Staff\"")]);
    let auth = basic.route("a.test/x").basic_auth.clone().expect("basic");
    assert_eq!((&*auth.realm, &auth.users[..]), ("Staff", &[("ann".to_owned(), "$apr1$salt$hash".to_owned())][..]));
    assert_eq!(basic.reasons("Ingress ns/web"), ["InvalidSecret"]);

    for (url, endpoints, trust) in [
        ("https://$host/oauth2/auth", "ns/open:web", None),
        ("http://login.ns.svc.cluster.local/check", "ns/login:web", None),
        ("https://login.example:8443/check", "login.example:8443", Some(Trust::System)),
    ] {
        let route = compile("a.test/x", &[("auth-url", url), ("auth-signin", "https://$host/start")]).route("a.test/x");
        let auth = route.external_auth.as_ref().expect("external");
        assert_eq!(
            (&*auth.backend.endpoints, auth.backend.tls.as_ref().map(|tls| tls.trust.clone())),
            (endpoints, trust)
        );
        assert_eq!(auth.sign_in.as_deref(), Some("https://$host/start?rd=$scheme://$http_host$escaped_request_uri"));
    }

    for secret in ["ca", "absent"] {
        let compiled = compile("a.test/x", &[("auth-tls-secret", secret)]);
        assert_eq!(compiled.route("a.test/y").client_ca, Some(format!("ns/{secret}")), "it covers the whole host");
        let asks = matches!(
            compiled.table.tls(([192, 0, 2, 1], 443).into(), "a.test"),
            Some(Tls::Terminate { clients: Some(_), .. })
        );
        assert_eq!(asks, secret == "ca");
    }
}

#[test]
fn reads_limits_cors_affinity_and_protocols() {
    let compiled = compile(
        "a.test/x",
        &[
            ("proxy-body-size", "8M"),
            ("proxy-read-timeout", "600"),
            ("proxy-send-timeout", "30"),
            ("proxy-connect-timeout", "5"),
            ("limit-rps", "10"),
            ("enable-cors", "true"),
            ("cors-allow-origin", "https://*.b.test, https://c.test"),
            ("affinity", "cookie"),
            ("session-cookie-max-age", "60"),
            ("backend-protocol", "GRPCS"),
            ("upstream-vhost", "inner.test"),
            ("proxy-buffering", "off"),
        ],
    );
    let route = compiled.route("a.test/x");
    assert!(compiled.plan.reports.is_empty(), "{:?}", compiled.plan.reports);
    assert_eq!(
        (route.body_bytes_max, route.timeouts.idle_ms, route.timeouts.connect_ms),
        (Some(8 << 20), Some(600_000), Some(5000))
    );
    assert_eq!(route.rate_limit.as_ref().map(|limit| (limit.per_second, limit.burst_multiplier)), Some((10, 5)));
    let origins =
        ["https://x.b.test", "https://C.test", "https://b.test", "https://evil.test/.b.test", "http://c.test"];
    assert_eq!(
        origins.map(|origin| route.cors.as_ref().is_some_and(|cors| cors.allows(origin))),
        [true, true, false, false, false]
    );
    let cookie =
        Affinity::Cookie { name: "INGRESSCOOKIE".to_owned(), attributes: "; Path=/x; Max-Age=60; HttpOnly".to_owned() };
    assert_eq!((route.affinity.as_deref(), route.host.as_deref()), (Some(&cookie), Some("inner.test")));
    assert!(route.backends[0].http2 && route.backends[0].tls.is_some());
    assert_eq!(compile("b.test/", &[("ssl-passthrough", "true")]).tls(443, "b.test"), "passthrough ns/web:web");
}

#[test]
fn a_canary_takes_requests_by_header_cookie_and_weight() {
    let canary = |annotations: &[(&str, &str)]| compile("a.test/", &[&[("canary", "true")], annotations].concat());
    canary(&[("canary-by-header", "X-Try"), ("canary-by-cookie", "try"), ("canary-weight", "30")]).check(&[
        ("a.test/", "ns/open"),
        ("a.test/ x-try:always", "ns/web"),
        ("a.test/ x-try:maybe cookie:a=b;try=always", "ns/web"),
        ("a.test/ x-try:never cookie:try=always", "ns/open"),
    ]);
    canary(&[("canary-weight", "31")]).check(&[("a.test/", "ns/web")]);
    canary(&[("canary-by-header", "x-user"), ("canary-by-header-pattern", "^a")])
        .check(&[("a.test/ x-user:ann", "ns/web"), ("a.test/ x-user:bob", "ns/open")]);
    canary(&[("canary-weight", "100"), ("whitelist-source-range", "10.0.0.0/8")]).check(&[("a.test/", "503")]);
}

/// Argo Rollouts copies the rules of the main Ingress, but not its annotations.
#[test]
fn a_canary_joins_a_regular_expression_without_asking_for_one() {
    let mut cluster = Fixture::new();
    cluster.ingress("ns/main", &["a.test/app(/|$)(.*)"], &[("rewrite-target", "/$2")]);
    cluster.ingress("ns/new", &["a.test/app(/|$)(.*)"], &[("canary", "true"), ("canary-weight", "100")]);
    let compiled = cluster.compile();
    assert!(compiled.plan.reports.is_empty(), "{:?}", compiled.plan.reports);
    compiled.check(&[("a.test/app/x", "ns/new /x")]);
}

#[test]
fn the_solver_of_cert_manager_is_reached() {
    const CHALLENGE: &str = "a.test/.well-known/acme-challenge/t0-k_en";
    let guarded = [("force-ssl-redirect", "true"), ("whitelist-source-range", "10.0.0.0/8"), ("rewrite-target", "/$1")];
    let mut cluster = Fixture::new();
    cluster.ingress("ns/web", &["a.test/(.*)"], &guarded)["spec"]["tls"] = json!([{"secretName": "not-yet"}]);
    cluster.ingress("ns/cm-acme-http-solver-x", &[CHALLENGE], &[("whitelist-source-range", "0.0.0.0/0,::/0")]);
    cluster
        .compile()
        .check(&[(CHALLENGE, "ns/cm-acme-http-solver-x"), ("https://a.test/.well-known/acme-challenge/other", "403")]);

    cluster.remove("Ingress", "ns/cm-acme-http-solver-x");
    let in_place = cluster.ingress("ns/web", &[CHALLENGE, "a.test/(.*)"], &guarded);
    in_place["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = "cm-acme-http-solver-y".into();
    cluster.compile().check(&[(CHALLENGE, "ns/cm-acme-http-solver-y"), ("https://a.test/", "403")]);

    compile("a.test/.well-known/acme-challenge", &[("force-ssl-redirect", "true")]).check(&[(CHALLENGE, "ns/web")]);
}

#[test]
fn warns_about_whatever_has_no_effect() {
    let mut cluster = Fixture::new();
    let annotations = [
        ("proxy-buffer-size", "8k"),
        ("proxy-body-size", "big"),
        ("cors-max-age", "1"),
        ("server-snippet", "gzip on;"),
        ("haproxy.org/auth-type", "basic-auth"),
        ("auth-type", "basic"),
        ("auth-secret", "created-later"),
        ("meta.helm.sh/release-name", "a"),
    ];
    cluster.ingress("ns/missing", &["a.test/*.php"], &annotations);
    expect![[r#"
        nginx.ingress.kubernetes.io/proxy-body-size must be a size such as 8m, or 0, and has no effect
        nginx.ingress.kubernetes.io/server-snippet has a directive "gzip" that is not supported as written, and has no effect
        nginx.ingress.kubernetes.io/proxy-buffer-size has no effect
        nginx.ingress.kubernetes.io/cors-max-age has no effect
        haproxy.org/auth-type asks for protection that Coracle cannot give, so the routes of this Ingress answer 503
        the path "/*.php" is taken literally; nginx.ingress.kubernetes.io/use-regex makes it a regular expression"#]]
    .assert_eq(&cluster.warnings("Ingress", "ns/missing"));
    cluster.ingress("ns/missing", &["a.test/*.php"], &annotations)["spec"]["ingressClassName"] = "other".into();
    assert_eq!(cluster.warnings("Ingress", "ns/missing"), "");
}

#[test]
fn depths_and_versions_of_tls_reach_the_proxy() {
    let compiled = compile(
        "a.test/x",
        &[
            ("auth-tls-secret", "ca"),
            ("auth-tls-verify-depth", "0"),
            ("backend-protocol", "HTTPS"),
            ("proxy-ssl-secret", "ca"),
            ("proxy-ssl-name", "web"),
            ("proxy-ssl-verify", "on"),
            ("proxy-ssl-verify-depth", "2"),
            ("proxy-ssl-protocols", "TLSv1.3"),
        ],
    );
    let front = compiled.table.tls(([192, 0, 2, 1], 443).into(), "a.test");
    assert!(
        matches!(front, Some(Tls::Terminate { clients: Some(clients), .. }) if clients.intermediates_max == Some(0))
    );

    let back = compiled.route("a.test/x").backends[0].tls.clone().expect("TLS");
    assert_eq!((back.intermediates_max, back.needs_tls_13), (Some(2), true));
}

/// The annotations that only get a warning, by the reason why they admit no request that nginx would refuse.
const WARNED: [&str; 7] = [
    // They tune buffers, connections, retries and bandwidth.
    "auth-cache-duration auth-cache-key auth-keepalive auth-keepalive-requests auth-keepalive-share-vars \
     auth-keepalive-timeout client-body-buffer-size connection-proxy-header http2-push-preload limit-rate limit-rate-after \
     proxy-buffer-size proxy-buffers-number proxy-max-temp-file-size proxy-next-upstream proxy-next-upstream-timeout \
     proxy-next-upstream-tries",
    // They choose among the endpoints.
    "affinity-canary-behavior session-cookie-conditional-samesite-none upstream-hash-by-subset",
    // They change responses.
    "auth-tls-error-page custom-headers custom-http-errors default-backend disable-proxy-intercept-errors \
     proxy-cookie-domain proxy-cookie-path proxy-redirect-from proxy-redirect-to use-port-in-redirects",
    // They observe requests.
    "enable-access-log enable-opentelemetry enable-rewrite-log mirror-host mirror-request-body mirror-target \
     modsecurity-transaction-id opentelemetry-operation-name opentelemetry-trust-incoming-span",
    // The proxy has only cipher suites with forward secrecy and AEAD.
    "proxy-ssl-ciphers ssl-ciphers ssl-prefer-server-ciphers",
    // They need a `backend-protocol` that the proxy lacks.
    "fastcgi-index fastcgi-params-configmap",
    // ingress-nginx ignores them too since 1.12.
    "global-rate-limit global-rate-limit-key global-rate-limit-window",
];

#[test]
fn each_of_upstreams_annotations_is_honored_harmless_or_closes_its_routes() {
    let mut names = coracle_api_keys::upstream_names("ingress-nginx").expect("a list");
    names.retain(|name| !HONORED_ANNOTATIONS.contains(name));

    for name in WARNED.into_iter().flat_map(str::split_whitespace) {
        assert!(names.remove(name), "{name}");
        assert_eq!(compile("a.test/x", &[(name, "true")]).reasons("Ingress ns/web"), ["InvalidAnnotation"], "{name}");
    }
    for name in names {
        assert_eq!(compile("a.test/x", &[(name, "true")]).ask("a.test/x"), "503", "{name}");
    }
}
