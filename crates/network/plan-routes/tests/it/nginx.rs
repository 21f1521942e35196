//! What a comparison with nginx cannot show: warnings, limits, and where Coracle protects more.

use crate::fixture::Fixture;

const NGINX: (&str, &str) = ("kubernetes.io/ingress.class", "nginx");
const OFFICE: (&str, &str) = ("allowlist-source-range", "10.0.0.0/8");

fn cluster() -> Fixture {
    let mut cluster = Fixture::new();
    cluster.add("IngressClass", "nginx", "spec: {controller: coracle.local/ingress}");
    cluster
}

/// Adds an Ingress of `a.test` with one path, which is written as `TYPE PATH`, or as `PATH` alone.
fn add_path(cluster: &mut Fixture, key: &str, path: &str, annotations: &[(&str, &str)]) {
    let (kind, path) = path.split_once(' ').unwrap_or(("ImplementationSpecific", path));
    let ingress = cluster.ingress(key, &[&format!("a.test{path}")], annotations);
    ingress["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = kind.into();
}

#[test]
fn what_nginx_protects_is_protected_in_every_class() {
    for (guarded, open, regex, request) in [
        ("/admin", "/", "", "/admin.php"),
        ("/private/.+", "/", "open", "/private/a"),
        ("Prefix /admin", "/", "open", "/Administrator"),
        ("Exact /metrics", "/", "open", "/metrics/a"),
        ("Prefix /", "/open/*", "", "/open/a"),
        ("/one|/two", "/", "guard", "/a/two"),
        ("/a/.+", "Exact /a/b", "guard", "/a/b"),
        ("/admin", "/", "", "/admin;a.php"),
    ] {
        for classes in [["nginx", "nginx"], ["coracle", "coracle"], ["nginx", "coracle"], ["coracle", "nginx"]] {
            let mut cluster = cluster();
            let use_regex = |name: &str| ("use-regex", if regex == name { "true" } else { "false" });
            add_path(&mut cluster, "ns/open", open, &[(NGINX.0, classes[0]), use_regex("open")]);
            add_path(&mut cluster, "ns/guard", guarded, &[(NGINX.0, classes[1]), use_regex("guard"), OFFICE]);
            assert_eq!(cluster.compile().ask(&format!("a.test{request}")), "403", "{guarded} in {classes:?}");
        }
    }
}

#[test]
fn a_guard_leaves_open_what_both_classes_leave_open_and_opens_nothing() {
    for (guarded, open, regex, request, expected) in [
        ("Prefix /admin", "/", "false", "/admin.php", "ns/open"),
        ("/admin", "/admin.css", "false", "/admin.css", "ns/open"),
        ("/", "/a.js", "true", "/a.js", "ns/open"),
        ("/", "/open/", "false", "/open", "ns/open"),
        ("/", "/open", "false", "/opener", "403"),
        ("/admin", "/open", "false", "/opener", "404"),
        ("/admin", "/open/*", "false", "/open/a", "ns/open"),
    ] {
        let mut cluster = cluster();
        add_path(&mut cluster, "ns/open", open, &[]);
        add_path(&mut cluster, "ns/guard", guarded, &[OFFICE]);
        add_path(&mut cluster, "ns/third", "/third", &[("use-regex", regex)]);
        assert_eq!(cluster.compile().ask(&format!("a.test{request}")), expected, "{guarded} and {open}");
    }
}

#[test]
fn a_guard_comes_before_wider_hosts_and_keeps_its_options() {
    let mut cluster = cluster();
    cluster.ingress("ns/any", &["/"], &[]);
    cluster.ingress("ns/login", &["a.test/login"], &[]);
    cluster.ingress("ns/guard", &["a.test/admin"], &[("auth-url", "https://$host/login")]);
    cluster.ingress("ns/secure", &["a.test/secure"], &[OFFICE, ("kubernetes.io/ingress.allow-http", "false")]);

    let compiled = cluster.compile();
    compiled.check(&[("a.test/other", "ns/any"), ("https://a.test/secure.php", "403"), ("a.test/secure", "404")]);
    let route = compiled.route("a.test/admin.php");
    assert_eq!(route.external_auth.as_ref().expect("the guard").backend.endpoints, "ns/login:web");
}

#[test]
fn allow_http_has_no_effect_and_is_reported() {
    for (redirects, expected) in [("true", "308 https://a.test/x"), ("false", "ns/web")] {
        let mut cluster = cluster();
        let annotations = [NGINX, ("kubernetes.io/ingress.allow-http", "false"), ("force-ssl-redirect", redirects)];
        cluster.ingress("ns/web", &["a.test/"], &annotations);

        let compiled = cluster.compile();
        compiled.check(&[("a.test/x", expected)]);
        assert_eq!(compiled.reasons("Ingress ns/web"), ["InvalidAnnotation"]);
    }
}

#[test]
fn an_unsupported_directive_closes_its_route_only_if_it_can_guard() {
    let harmless = "proxy_pass_header Server; proxy_ignore_headers Expires; proxy_intercept_errors off; \
        proxy_socket_keepalive on; proxy_ssl_server_name on; proxy_ssl_verify off; proxy_pass_request_body on; \
        sendfile on; limit_rate 1m; add_trailer A b; resolver 192.0.2.1; auth_request_set $a $upstream_http_a;";
    let guards = "proxy_ssl_verify on; proxy_pass_request_body off; ssl_verify_client optional; limit_req zone=a; \
        proxy_method GET; gzip_unknown on; unknown_size 1;";
    for (directives, expected, reason) in [(harmless, "ns/web", "InvalidAnnotation"), (guards, "503", "RouteClosed")] {
        for directive in directives.split_inclusive(';') {
            let mut cluster = cluster();
            cluster.ingress("ns/web", &["a.test/"], &[NGINX, ("configuration-snippet", directive)]);

            let compiled = cluster.compile();
            assert_eq!(compiled.reasons("Ingress ns/web"), [reason], "{directive}");
            compiled.check(&[("a.test/", expected)]);
        }
    }
}

#[test]
fn no_spelling_of_a_path_passes_a_guard() {
    for class in ["nginx", "coracle"] {
        let mut cluster = cluster();
        let snippet = r"location ~ \.php$ { deny all; } location = /admin { deny all; } location /. { deny all; }";
        cluster.ingress("ns/web", &["a.test/"], &[(NGINX.0, class), ("server-snippet", snippet)]);
        let compiled = cluster.compile();
        for path in ["/a;b.php", "/;b.php", "/a.php;b", "/a.ph%70", "/a.php%0a", "/admin;a", "/\\admin", "//.git"] {
            compiled.check(&[(&format!("a.test{path}"), "403"), ("a.test/a;b", "ns/web")]);
        }
    }
}

#[test]
fn a_directive_is_honoured_or_reported_or_closes_the_route() {
    let doubling = format!("set $a 12345678; {}", "set $a $a$a;".repeat(100));
    let deep = "if ($uri) {".repeat(2000) + "return 403;";
    for (snippet, expected, is_reported) in [
        ("more_set_headers 'Strict-Transport-Security: max-age=1; includeSubDomains' 'A: deny';", "ns/web", false),
        ("# deny all;\nadd_header A 'return 403';", "ns/web", false),
        ("deny 198.51.100.7; allow all;", "403", false),
        ("rewrite ^ /again last;", "500", false),
        ("rewrite ^ /a/../b break;", "400", false),
        (&doubling, "414", false),
        ("set $proxy_upstream_name ns-other-80;", "503", true),
        ("gzip on;", "ns/web", true),
        ("location / { expires 1d; }", "ns/web", true),
        ("if ($geoip_city) { set $a 1; }", "503", true),
        ("more_set_headers 'Content-Length: 0';", "ns/web", true),
        ("proxy_pass http://other.test;", "503", true),
        ("include other.conf;", "503", true),
        ("access_by_lua_block { ngx.exit(403) }", "503", true),
        ("deny all", "503", true),
        ("} server { deny all;", "503", true),
        ("if ($uri ~ '(?!a)') { return 403; }", "503", true),
        ("if ($uri ~ '^/[[:digit:]&-]x') { return 403; }", "ns/web", false),
        ("set $a 0; if ($geoip_city) { set $a 1; } if ($a) { return 403; }", "503", true),
        (&deep, "503", true),
    ] {
        let mut cluster = cluster();
        cluster.ingress("ns/web", &["a.test/"], &[("configuration-snippet", snippet)]);
        assert_eq!(cluster.compile().ask("a.test/"), expected, "{snippet}");
        assert_eq!(!cluster.warnings("Ingress", "ns/web").is_empty(), is_reported, "{snippet}");
    }
}

#[test]
fn a_server_snippet_guards_all_ingresses_of_its_host_and_no_other_namespace() {
    for (snippet, expected) in [("deny all;", "403"), ("auth_request /check;", "503")] {
        let mut cluster = cluster();
        cluster.ingress("other/web", &["b.test/"], &[]);
        cluster.ingress("ns/web", &["a.test/"], &[]);
        cluster.ingress("ns/guard", &["a.test/x", "b.test/x", "*.test/x"], &[("server-snippet", snippet)]);
        cluster.compile().check(&[("a.test/", expected), ("b.test/", "other/web")]);
    }
}

#[test]
fn an_auth_url_in_another_namespace_is_reported_when_it_is_applied() {
    let mut cluster = cluster();
    cluster.add("Service", "auth/login", "spec: {ports: [{port: 80}]}");
    cluster.ingress("ns/web", &["a.test/"], &[("auth-url", "http://login.auth.svc.cluster.local/check")]);
    assert!(cluster.warnings("Ingress", "ns/web").contains("coracle.local/share-with does not list ns"));
    cluster.annotate("Service", "auth/login", "coracle.local/share-with", "ns");
    assert_eq!(cluster.warnings("Ingress", "ns/web"), "");
}

#[test]
fn a_canary_joins_either_form_of_a_path() {
    for regex in ["true", "false"] {
        let mut cluster = cluster();
        for (name, annotations) in [
            ("ns/main", &[NGINX, ("use-regex", regex)][..]),
            ("ns/new", &[NGINX, ("canary", "true"), ("canary-weight", "100")]),
        ] {
            cluster.ingress(name, &["a.test/app"], annotations)["spec"]["rules"][0]["http"]["paths"][0]["pathType"] =
                "Prefix".into();
        }
        let compiled = cluster.compile();
        assert!(compiled.plan.reports.is_empty(), "{:?}", compiled.plan.reports);
        compiled.check(&[("a.test/app/x", "ns/new")]);
    }
}

#[test]
fn a_class_can_change_its_defaults() {
    let mut cluster = cluster();
    cluster.ingress("ns/web", &["a.test/"], &[NGINX]);
    cluster.annotate("IngressClass", "nginx", "coracle.local/hsts", "false");
    cluster.annotate("IngressClass", "nginx", "coracle.local/max-body-bytes", "5");
    let route = cluster.compile().route("a.test/");
    assert_eq!((route.hsts.as_deref(), route.body_bytes_max, route.buffers_request), (None, Some(5), true));
}

#[test]
fn an_alias_has_the_guards_of_its_host() {
    for class in ["nginx", "coracle"] {
        for guard in [OFFICE, ("server-snippet", "location /admin { deny all; }")] {
            let mut cluster = cluster();
            cluster.ingress("ns/web", &["a.test/"], &[(NGINX.0, class), ("server-alias", "b.test")]);
            cluster.ingress("ns/guard", &["a.test/admin"], &[(NGINX.0, class), guard]);
            let compiled = cluster.compile();
            compiled.check(&[("b.test/", "ns/web"), ("b.test/admin.php", "403")]);
        }
    }
}

#[test]
fn an_alias_reaches_no_foreign_host_and_skips_no_guard_of_its_name() {
    let mut cluster = cluster();
    cluster.ingress("ns/web", &["a.test/"], &[NGINX, ("server-alias", "b.test")]);
    cluster.ingress("ns/guard", &["b.test/x"], &[NGINX, ("server-snippet", "deny all;")]);
    cluster.ingress("other/web", &["a.test/"], &[NGINX, ("server-alias", "c.test")]);

    let compiled = cluster.compile();
    compiled.check(&[("a.test/", "ns/web"), ("b.test/", "403"), ("c.test/", "other/web")]);
    assert_eq!(compiled.reasons("Ingress ns/web"), ["Conflict"]);
}
