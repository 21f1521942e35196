//! Gateways, routes and their statuses.

use coracle_json::{Value, json};
use coracle_plan_routes::{ServiceAction, ServiceWrite, Trust, newly_refused};

use crate::fixture::{CA, Compiled, Fixture};

const HTTP: &str = "{name: http, protocol: HTTP, port: 80}";

fn with_gateway(listeners: &str) -> Fixture {
    let mut cluster = Fixture::new();
    cluster.certificate("ns/tls");
    cluster.add("Gateway", "ns/edge", &format!("spec: {{gatewayClassName: coracle, listeners: [{listeners}]}}"));
    cluster
}

/// `to(NAME)` in `spec` stands for a list with one backend.
fn route(cluster: &mut Fixture, kind: &str, key: &str, spec: &str) {
    let spec = spec.replace("to(", "backendRefs: [{port: 80, name: ").replace(")to", "}]");
    let parent = if spec.contains("parentRefs") { "" } else { "parentRefs: [{namespace: ns, name: edge}], " };
    cluster.add(kind, key, &format!("spec: {{{parent}{spec}}}"));
}

fn status(compiled: &Compiled, title: &str) -> Value {
    let status = compiled.plan.statuses.iter().find(|status| status.item.title() == title).expect("a status");
    status.update(&["192.0.2.1".to_owned()], "now").unwrap_or_default()
}

/// Returns the conditions that are not true for their own reason.
fn faults(holder: &Value) -> String {
    let conditions =
        holder["conditions"].as_array().expect("conditions").iter().filter(|it| it["reason"] != it["type"]);
    let fields =
        |it: &Value| ["type", "status", "reason"].map(|field| it[field].as_str().unwrap_or_default()).join(" ");
    Vec::from_iter(conditions.map(fields)).join(", ")
}

#[test]
fn a_port_keeps_its_protocol_when_an_older_gateway_is_edited() {
    let spec = |listener: &str| {
        format!("spec: {{gatewayClassName: coracle, listeners: [{{name: a, port: 8080, {listener}}}]}}")
    };
    let mut cluster = with_gateway(HTTP);
    cluster.add("Gateway", "shop/edge", &spec("protocol: HTTP"));
    assert_eq!(cluster.compile().plan.ledger.to_data()["shop"], ":8080/plain\n");

    cluster.add("Gateway", "ns/edge", &spec("protocol: TLS, tls: {mode: Passthrough}"));
    for _ in 0..2 {
        let compiled = cluster.compile();
        assert!(!compiled.plan.model.listeners[&8080].tls);
        assert!(faults(&status(&compiled, "Gateway ns/edge")["listeners"][0]).contains("ProtocolConflict"));
    }

    cluster.remove("Gateway", "shop/edge");
    assert!(cluster.compile().plan.model.listeners[&8080].tls);
    cluster.add("Gateway", "ns/edge", &spec("protocol: HTTP"));
    assert!(!cluster.compile().plan.model.listeners[&8080].tls, "its only user may change it");
}

#[test]
fn matches_in_the_order_of_precedence() {
    let mut cluster = with_gateway(HTTP);
    route(
        &mut cluster,
        "HTTPRoute",
        "ns/old",
        "rules: [{to(root)to}, {matches: [{path: {type: PathPrefix, value: /a/}}], to(prefix)to}]",
    );
    route(
        &mut cluster,
        "HTTPRoute",
        "ns/new",
        "rules: [{to(late)to},
        {matches: [{path: {type: Exact, value: /a}}], to(exact)to},
        {matches: [{queryParams: [{name: q, value: a b}]}], to(query)to},
        {matches: [{headers: [{name: X-V, type: RegularExpression, value: 'v[0-9]'}]}], to(header)to},
        {matches: [{method: POST}], to(method)to},
        {matches: [{path: {type: RegularExpression, value: '/r/[0-9]+'}}], to(regex)to}]",
    );
    route(&mut cluster, "GRPCRoute", "ns/rpc", "hostnames: [rpc.test], rules: [{matches: [{method: {service: a.B}}], to(service)to},
        {matches: [{method: {service: a.B, method: Get}}], to(both)to}, {matches: [{method: {method: Ping}}], to(ping)to}]");
    let compiled = cluster.compile();
    compiled.check(&[
        ("a.test/", "ns/root"),
        ("a.test/a", "ns/exact"),
        ("POST a.test/a/b", "ns/prefix"),
        ("a.test/?q=a+b&q=c", "ns/query"),
        ("a.test/?q=a%20b x-v:v1", "ns/header"),
        ("a.test/ x-v:v12", "ns/root"),
        ("POST a.test/ x-v:v1", "ns/method"),
        ("a.test/r/12", "ns/regex"),
        ("a.test/r/12x", "ns/root"),
        ("rpc.test/a.B/Get", "ns/both"),
        ("rpc.test/a.B/Ping", "ns/service"),
        ("rpc.test/c.D/Ping", "ns/ping"),
    ]);
    assert!(compiled.route("rpc.test/a.B/Get").backends[0].http2);
}

#[test]
fn applies_filters_or_answers_500() {
    for (filter, expected) in [
        (
            "{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}",
            "ns/web /b%2Fc?d",
        ),
        ("{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /x}}}", "ns/web /x?d"),
        ("{type: RequestRedirect, requestRedirect: {hostname: b.test}}", "302 http://b.test:8080/a/b%2Fc?d"),
        ("{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}", "301 https://a.test/a/b%2Fc?d"),
        ("{type: RequestMirror, requestMirror: {backendRef: {name: missing, port: 80}}}", "ns/web"),
        (r#"{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: "/x\r\ny"}}}"#, "500"),
        (r#"{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: "b\nc: d"}]}}"#, "500"),
        ("{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Content-Length]}}", "500"),
        ("{type: ExtensionRef, extensionRef: {group: example.com, kind: Login, name: a}}", "500"),
    ] {
        let mut cluster = with_gateway("{name: http, protocol: HTTP, port: 8080}");
        let rules =
            format!("rules: [{{matches: [{{path: {{value: /a}}}}], filters: [{filter}], to(web)to}}, {{to(rest)to}}]");
        route(&mut cluster, "HTTPRoute", "ns/web", &rules);
        let compiled = cluster.compile();
        compiled.check(&[("a.test:8080/a/b%2Fc?d", expected), ("a.test:8080/z", "ns/rest")]);
        let is_reported =
            faults(&status(&compiled, "HTTPRoute ns/web")["parents"][0]) == "PartiallyInvalid True UnsupportedValue";
        assert_eq!(
            [is_reported, !cluster.warnings("HTTPRoute", "ns/web").is_empty()],
            [expected == "500"; 2],
            "{filter}"
        );
    }
}

#[test]
fn a_route_reports_why_it_is_not_attached_or_resolved() {
    let selector = "{from: Selector, selector: {matchLabels: {name: team}}}";
    let listeners = format!(
        "{HTTP}, {{name: named, protocol: HTTP, port: 80, hostname: '*.b.test', allowedRoutes: {{namespaces: {selector}}}}}"
    );
    for (key, spec, expected, answer) in [
        ("ns/a", "rules: [{to(web)to}]", "", "404"),
        ("team/a", "rules: [{to(web)to}]", "", "team/web"),
        ("else/a", "rules: [{to(web)to}]", "Accepted False NotAllowedByListeners", "404"),
        ("team/a", "hostnames: [c.test], rules: [{to(web)to}]", "Accepted False NoMatchingListenerHostname", "404"),
        ("ns/a", "parentRefs: [{name: edge, port: 81}]", "Accepted False NoMatchingParent", "404"),
        ("team/a", "rules: [{to(missing)to}]", "ResolvedRefs False BackendNotFound", "500"),
        ("team/a", "rules: [{to(web, kind: Bucket)to}]", "ResolvedRefs False InvalidKind", "500"),
        ("team/a", "rules: [{to(secret, namespace: bank)to}]", "ResolvedRefs False RefNotPermitted", "500"),
        ("team/a", "rules: [{to(public, namespace: bank)to}]", "", "bank/public"),
        ("team/a", "rules: [{}]", "", "500"),
        (
            "team/a",
            "rules: [{matches: [{path: {type: RegularExpression, value: '(a{999}){999}'}}]}]",
            "Accepted False UnsupportedValue",
            "500",
        ),
    ] {
        let mut cluster = with_gateway(&listeners);
        let grant = "spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: team}], to: [{kind: Service, name: public}]}";
        cluster.add("ReferenceGrant", "bank/grant", grant);
        route(&mut cluster, "HTTPRoute", key, spec);
        let compiled = cluster.compile();
        let found = faults(&status(&compiled, &format!("HTTPRoute {key}"))["parents"][0]);
        assert_eq!([found, compiled.ask("x.y.b.test/")], [expected, answer], "{key} {spec}");
    }
}

#[test]
fn a_listener_reports_why_it_cannot_serve() {
    for (listener, expected) in [
        ("protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: tls}]}", ""),
        (
            "protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: absent}]}",
            "Programmed False Invalid, ResolvedRefs False InvalidCertificateRef",
        ),
        (
            "protocol: HTTPS, port: 443, tls: {certificateRefs: [{namespace: bank, name: tls}]}",
            "Programmed False Invalid, ResolvedRefs False RefNotPermitted",
        ),
        (
            "protocol: HTTP, port: 80, allowedRoutes: {kinds: [{kind: TLSRoute}]}",
            "ResolvedRefs False InvalidRouteKinds",
        ),
        ("protocol: UDP, port: 8080", "Accepted False UnsupportedProtocol, Programmed False Invalid"),
        ("protocol: HTTP, port: 5432", "Accepted False PortUnavailable, Programmed False Invalid"),
        ("protocol: HTTP, port: 9000", ""),
        (
            "protocol: HTTP, port: 443",
            "Accepted False ProtocolConflict, Programmed False Invalid, Conflicted True ProtocolConflict",
        ),
    ] {
        let mut cluster = with_gateway(&format!("{{name: a, {listener}}}"));
        cluster.annotate("IngressClass", "coracle", "coracle.local/extra-ports", "9000");
        let compiled = cluster.compile();
        let status = status(&compiled, "Gateway ns/edge");
        let serves = !expected.contains("Programmed");
        assert_eq!(faults(&status["listeners"][0]), expected);
        let has_address = status["addresses"] == json!([{"type": "IPAddress", "value": "192.0.2.1"}]);
        assert_eq!(
            [has_address, faults(&status).is_empty(), !compiled.plan.model.listeners.is_empty()],
            [serves; 3],
            "{listener}"
        );
    }
}

#[test]
fn a_listener_whose_port_no_node_can_open_is_not_programmed() {
    let compiled = with_gateway("{name: a, protocol: HTTP, port: 80}, {name: b, protocol: HTTP, port: 8080}").compile();
    let gateway = compiled.plan.statuses.iter().find(|it| it.item.title() == "Gateway ns/edge").expect("a status");
    let status = gateway.with_unbound(&[8080]).update(&["192.0.2.1".to_owned()], "now").unwrap_or_default();
    assert_eq!([0, 1].map(|index: usize| faults(&status["listeners"][index])), ["", "Programmed False Pending"]);
}

#[test]
fn a_status_is_written_once_and_keeps_the_entries_of_others() {
    let mut cluster = with_gateway(HTTP);
    route(&mut cluster, "HTTPRoute", "ns/web", "rules: [{to(web)to}]");
    let theirs = json!({"parentRef": {"name": "mesh"}, "controllerName": "example.com/mesh"});
    cluster.objects.last_mut().expect("the route")["status"] = json!({"parents": [theirs.clone()]});
    let first = cluster.compile();
    assert_eq!(status(&first, "Gateway ns/edge")["listeners"][0]["attachedRoutes"], 1);
    for written in &first.plan.statuses {
        let object = cluster.objects.iter_mut().find(|object| **object == *written.item.value).expect("the object");
        object["status"] = status(&first, &written.item.title());
    }
    let second = cluster.compile();
    assert!(second.plan.statuses.iter().all(|status| status.update(&["192.0.2.1".to_owned()], "later").is_none()));
    cluster.remove("Gateway", "ns/edge");
    assert_eq!(status(&cluster.compile(), "HTTPRoute ns/web"), json!({"parents": [theirs]}));
}

#[test]
fn tls_is_terminated_or_passed_through_by_name() {
    let mut cluster = with_gateway(
        "{name: a, protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: tls}]}},
         {name: b, protocol: TLS, port: 443, hostname: '*.pass.test', tls: {mode: Passthrough}},
         {name: c, protocol: TLS, port: 8443, tls: {mode: Terminate, certificateRefs: [{name: tls}]}}",
    );
    route(&mut cluster, "TLSRoute", "ns/db", "hostnames: [db.pass.test], rules: [{to(db)to}]");
    let compiled = cluster.compile();
    let found = [(443, "a.test"), (443, "db.pass.test"), (443, "x.pass.test"), (8443, "db.pass.test")]
        .map(|(port, name)| compiled.tls(port, name));
    assert_eq!(found, ["ns/tls", "passthrough ns/db:web", "none", "stream ns/db:web"]);
}

#[test]
fn a_gateway_with_an_address_serves_only_there() {
    let mut cluster = Fixture::new();
    for (name, address) in [("inner", "10.0.0.1"), ("outer", "203.0.113.1")] {
        let spec =
            format!("spec: {{gatewayClassName: coracle, addresses: [{{value: {address}}}], listeners: [{HTTP}]}}");
        cluster.add("Gateway", &format!("ns/{name}"), &spec);
        route(
            &mut cluster,
            "HTTPRoute",
            &format!("ns/{name}"),
            &format!("parentRefs: [{{name: {name}}}], rules: [{{to({name})to}}]"),
        );
    }
    cluster.compile().check(&[
        ("a.test/ local:10.0.0.1", "ns/inner"),
        ("a.test/ local:203.0.113.1", "ns/outer"),
        ("a.test/", "404"),
    ]);
}

#[test]
fn a_class_can_give_each_gateway_an_address() {
    let mut cluster = with_gateway(&format!("{HTTP}, {{name: ssh, protocol: HTTP, port: 22}}"));
    route(&mut cluster, "HTTPRoute", "ns/web", "rules: [{to(web)to}]");
    assert!(cluster.compile().plan.service_writes.is_empty());

    cluster.annotate("GatewayClass", "coracle", "coracle.local/own-address", "true");
    let pending = cluster.compile();
    pending.check(&[("a.test/", "404")]);
    assert!(faults(&status(&pending, "Gateway ns/edge")).ends_with("Programmed False AddressNotAssigned"));
    let [ServiceWrite { name, action: ServiceAction::Create(service), .. }] = &pending.plan.service_writes[..] else {
        panic!("{:?}", pending.plan.service_writes)
    };
    assert_eq!(service["spec"]["ports"], json!([{"name": "tcp-80", "port": 80}]));

    let mut with_service = |port: u16, reason: &str| {
        let condition = json!({"type": "Ready", "status": "True", "reason": reason, "message": "",
            "lastTransitionTime": "2000-01-01T00:00:00Z"});
        cluster.add("Service", &format!("ns/{name}"), &format!("spec: {{ports: [{{port: {port}}}]}}"))["status"] =
            json!({"conditions": [condition], "loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}});
        cluster.compile()
    };
    let of_a_node = with_service(81, "NodeAddresses");
    of_a_node.check(&[("a.test/ local:203.0.113.1", "404")]);
    assert!(matches!(of_a_node.plan.service_writes[0].action, ServiceAction::Patch(_)));
    let assigned = with_service(80, "AddressFromRange");
    assigned.check(&[("a.test/ local:203.0.113.1", "ns/web"), ("a.test/", "404")]);
    assert!(assigned.plan.service_writes.is_empty());
    assert_eq!(status(&assigned, "Gateway ns/edge")["addresses"][0]["value"], "203.0.113.1");

    cluster.annotate("GatewayClass", "coracle", "coracle.local/own-address", "false");
    let shared = cluster.compile();
    shared.check(&[("a.test/", "ns/web")]);
    assert_eq!(shared.plan.service_writes[0].action, ServiceAction::Delete);

    cluster.add("Gateway", "ns/edge", "spec: {gatewayClassName: other}");
    assert_eq!(cluster.compile().plan.service_writes, shared.plan.service_writes);
}

#[test]
fn a_backend_tls_policy_is_honoured_or_closes_the_backend() {
    let mut cluster = with_gateway(HTTP);
    route(&mut cluster, "HTTPRoute", "ns/web", "rules: [{to(web)to}]");
    for name in ["first", "second"] {
        let validation = format!("{{hostname: {name}.test, caCertificateRefs: [{{kind: ConfigMap, name: ca}}]}}");
        cluster.add(
            "BackendTLSPolicy",
            &format!("ns/{name}"),
            &format!("spec: {{targetRefs: [{{kind: Service, name: web}}], validation: {validation}}}"),
        );
    }
    let of = |compiled: &Compiled, name: &str| {
        faults(&status(compiled, &format!("BackendTLSPolicy ns/{name}"))["ancestors"][0])
    };
    let without = cluster.compile();
    without.check(&[("a.test/", "500")]);
    assert_eq!(
        of(&without, "first"),
        "Accepted False NoValidCACertificate, ResolvedRefs False InvalidCACertificateRef"
    );
    cluster.add("ConfigMap", "ns/ca", "{}")["data"] = json!({"ca.crt": CA});
    let with = cluster.compile();
    let tls = with.route("a.test/").backends[0].tls.clone().expect("TLS");
    assert_eq!((tls.server_name.as_deref(), &tls.trust), (Some("first.test"), &Trust::Authorities(format!("{CA}\n"))));
    assert_eq!([of(&with, "first"), of(&with, "second")], ["", "Accepted False Conflicted"]);
}

#[test]
fn equal_listeners_of_one_namespace_conflict_unless_both_were_accepted() {
    let spec = format!("{{metadata: {{generation: 1}}, spec: {{gatewayClassName: coracle, listeners: [{HTTP}]}}}}");
    let accepted = json!({"listeners": [{"name": "http", "conditions": [{"type": "Accepted", "status": "True", "observedGeneration": 1}]}]});
    for (were_accepted, serve) in
        [([false, false], [true, false]), ([false, true], [false, true]), ([true, true], [true, true])]
    {
        let mut cluster = Fixture::new();
        cluster.add("Gateway", "other/edge", &spec);
        for (name, was_accepted) in ["old", "new"].into_iter().zip(were_accepted) {
            let key = format!("ns/{name}");
            cluster.add("Gateway", &key, &spec)["status"] = if was_accepted { accepted.clone() } else { Value::Null };
            route(
                &mut cluster,
                "HTTPRoute",
                &key,
                &format!("parentRefs: [{{name: {name}}}], hostnames: [{name}.test], rules: [{{to(web)to}}]"),
            );
        }

        let compiled = cluster.compile();
        assert_eq!(["old.test/", "new.test/"].map(|url| compiled.ask(url) == "ns/web"), serve);
        assert_eq!(
            ["Gateway ns/old", "Gateway ns/new"].map(|title| faults(&status(&compiled, title)).is_empty()),
            serve
        );
        assert_eq!(faults(&status(&compiled, "Gateway other/edge")), "");
    }
}

#[test]
fn a_class_of_an_older_release_gets_the_present_features() {
    let mut cluster = Fixture::new();
    let mut old = status(&cluster.compile(), "GatewayClass coracle");
    old["supportedFeatures"] = json!([{"name": "TLSRoute"}]);
    cluster.add("GatewayClass", "coracle", "spec: {controllerName: coracle.local/gateway}")["status"] = old;
    assert!(status(&cluster.compile(), "GatewayClass coracle").to_string().contains("TLSRouteModeTerminate"));
}

#[test]
fn a_restored_gateway_asks_for_its_former_address_unless_that_is_taken() {
    let mut cluster = with_gateway(HTTP);
    cluster.annotate("GatewayClass", "coracle", "coracle.local/own-address", "true");
    cluster.add("Gateway", "ns/edge", &format!("spec: {{gatewayClassName: coracle, listeners: [{HTTP}]}}"))["status"] =
        json!({"addresses": [{"value": "203.0.113.7"}]});

    let restored = cluster.compile();
    let [ServiceWrite { name, action: ServiceAction::Create(service), .. }] = &restored.plan.service_writes[..] else {
        panic!("{:?}", restored.plan.service_writes)
    };
    assert_eq!(service["spec"]["loadBalancerIP"], "203.0.113.7");

    let refusal = json!({"type": "Ready", "status": "False", "reason": "AddressUnavailable", "message": "",
        "lastTransitionTime": "2000-01-01T00:00:00Z"});
    cluster.add("Service", &format!("ns/{name}"), "spec: {loadBalancerIP: 203.0.113.7, ports: [{port: 80}]}")["status"] =
        json!({"conditions": [refusal]});
    let release = ServiceAction::Patch(json!({"spec": {"loadBalancerIP": null}}));
    assert_eq!(cluster.compile().plan.service_writes[0].action, release);
}

#[test]
fn a_listener_has_the_protection_that_it_asks_for_or_is_refused() {
    let compile = |protocol: &str, tls: &str| {
        let mut cluster = with_gateway(&format!(
            "{{name: a, protocol: {protocol}, port: 443, tls: {{certificateRefs: [{{name: tls}}], {tls}}}}}"
        ));
        cluster.secret("ns/ca", &[("ca.crt", CA)]);
        route(&mut cluster, "HTTPRoute", "ns/web", "hostnames: [a.test], rules: [{to(web)to}]");
        cluster.compile()
    };
    let validation = "frontendValidation: {caCertificateRefs: [{name: ca}]}";
    assert_eq!(
        compile("HTTPS", validation).route("https://a.test/").client_ca.as_deref(),
        Some("Gateway ns/edge:443/a")
    );
    assert_eq!(compile("HTTPS", "options: {example.com/min-version: '1.2'}").ask("https://a.test/"), "ns/web");

    for (protocol, tls) in [
        ("TLS", validation),
        ("HTTPS", "frontendValidation: {caCertificateRefs: [{name: ca}], revocationRefs: [{name: a}]}"),
        ("HTTPS", "options: {gateway.istio.io/tls-terminate-mode: MUTUAL}"),
        ("HTTPS", "options: {example.com/min-version: '1.3'}"),
    ] {
        let compiled = compile(protocol, tls);
        assert!(
            faults(&status(&compiled, "Gateway ns/edge")["listeners"][0]).contains("Accepted False UnsupportedValue"),
            "{tls}"
        );
        assert_ne!(compiled.ask("https://a.test/"), "ns/web", "{tls}");
    }
}

#[test]
fn an_upgrade_finds_what_is_served_and_would_be_refused() {
    let mut cluster = with_gateway(&format!("{HTTP}, {{name: udp, protocol: UDP, port: 443}}"));
    route(&mut cluster, "HTTPRoute", "ns/web", "hostnames: [a.test], rules: [{to(web)to}]");
    let policy = "spec: {targetRefs: [{group: '', kind: Service, name: web}],
        validation: {hostname: web, wellKnownCACertificates: System}}";
    cluster.add("BackendTLSPolicy", "ns/web", policy);
    let services = [cluster.add("Service", "ns/web", "{apiVersion: v1, spec: {ports: [{port: 80}]}}").clone()];
    let compiled = cluster.compile();
    let [gateway, policy] = ["Gateway", "BackendTLSPolicy"]
        .map(|kind| cluster.objects.iter().position(|object| object["kind"] == kind).expect("added"));
    cluster.objects[gateway]["status"] = status(&compiled, "Gateway ns/edge");
    cluster.objects[policy]["status"] = status(&compiled, "BackendTLSPolicy ns/web");
    assert_eq!(newly_refused(&cluster.objects, &services), [""; 0]);

    cluster.objects[policy]["spec"]["pins"] = json!(["a"]);
    assert_eq!(
        newly_refused(&cluster.objects, &services),
        ["BackendTLSPolicy ns/web: the field pins is not supported"]
    );

    cluster.objects[policy]["status"] = json!({});
    cluster.objects[gateway]["spec"]["listeners"][0]["filters"] = json!([{}]);
    assert_eq!(
        newly_refused(&cluster.objects, &services),
        ["Gateway ns/edge: listener http: the field filters is not supported"]
    );
}
