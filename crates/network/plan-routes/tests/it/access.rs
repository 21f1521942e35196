//! Which Secrets a node may read.

use coracle_api_meta::ObjectExt as _;
use coracle_json::json;
use coracle_plan_routes::access::{lent_secrets, node_may_read, references};

use crate::fixture::{CA, Fixture};

const NODE_LABEL: &str = "coracle.local/node-label";

/// Decides as the API server does.
fn may_read(cluster: &Fixture, node: &str, key: &str) -> bool {
    let Some(secret) = cluster.get("Secret", key) else { return false };
    let wanted = ("secrets", secret.namespace().to_owned(), secret.name().to_owned());
    let mut referrers = cluster.objects.iter().filter(|object| references(object).contains(&wanted));
    referrers.any(|referrer| {
        node_may_read(node, secret, referrer, &|collection, namespace, name| cluster.read(collection, namespace, name))
    })
}

#[test]
fn a_node_reads_only_secrets_that_hold_what_they_are_named_for() {
    let contents: [&[(&str, &str)]; 12] = [
        &[("tls.crt", "chain"), ("tls.key", "key")],
        &[("auth", "ann:$2y$05$hash")],
        &[("ann", "{SHA}hash")],
        &[("ca.crt", CA)],
        &[("password", "sample")],
        &[("auth", "admin:plain")],
        &[("auth", "ann:$2y$05$hash"), ("password", "sample")],
        &[("ca.crt", CA), ("token", "sample")],
        &[("tls.crt", "chain")],
        &[("tls.crt", ""), ("tls.key", "key"), ("ca.crl", "list")],
        &[("tls.crt", "chain"), ("password", "sample")],
        &[],
    ];
    for (annotation, readable) in
        [("", &[0, 8, 9][..]), ("auth-secret", &[1, 2]), ("auth-tls-secret", &[3]), ("proxy-ssl-secret", &[0, 3, 8, 9])]
    {
        for (index, data) in contents.iter().enumerate() {
            let mut cluster = Fixture::new();
            cluster.secret("ns/named", data);
            match annotation {
                "" => cluster.ingress("ns/web", &[], &[])["spec"]["tls"] = json!([{"secretName": "named"}]),
                _ => _ = cluster.ingress("ns/web", &[], &[(annotation, "named")]),
            }
            assert_eq!(may_read(&cluster, "a", "ns/named"), readable.contains(&index), "{annotation} {data:?}");
        }
    }
}

#[test]
fn only_our_objects_count_and_other_namespaces_need_a_grant() {
    let mut cluster = Fixture::new();
    ["ns/theirs", "bank/tls", "infra/default"].into_iter().for_each(|key| cluster.certificate(key));
    cluster.add("Ingress", "ns/theirs", "spec: {ingressClassName: other, tls: [{secretName: theirs}]}");
    cluster.ingress("ns/web", &[], &[("proxy-ssl-secret", "bank/tls")])["spec"]["tls"] =
        json!([{"secretName": "bank/tls"}]);
    let listener = "{name: a, protocol: HTTPS, port: 443, tls: {certificateRefs: [{namespace: bank, name: tls}]}}";
    cluster.add("Gateway", "ns/edge", &format!("spec: {{gatewayClassName: coracle, listeners: [{listener}]}}"));
    let readable =
        |cluster: &Fixture| ["ns/theirs", "bank/tls", "infra/default"].map(|key| may_read(cluster, "a", key));
    assert_eq!(readable(&cluster), [false; 3]);
    let grant = "spec: {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: ns}], to: [{group: '', kind: Secret}]}";
    cluster.add("ReferenceGrant", "bank/grant", grant);
    cluster.annotate("IngressClass", "coracle", "coracle.local/default-certificate", "infra/default");
    assert_eq!(readable(&cluster), [false, true, true]);
    cluster.remove("IngressClass", "coracle");
    assert_eq!(readable(&cluster), [false; 3]);
}

#[test]
fn a_label_that_nodes_cannot_set_selects_those_that_serve() {
    let mut cluster = Fixture::new();
    cluster.certificate("ns/tls");
    cluster.add("Ingress", "ns/web", "spec: {tls: [{secretName: tls}]}");
    cluster.add(
        "Node",
        "edge",
        "metadata: {labels: {node-restriction.kubernetes.io/ingress: 'true', ingress: 'true'}}",
    );
    cluster.add("Node", "inner", "metadata: {labels: {ingress: 'true'}}");
    for (label, expected) in [
        ("node-restriction.kubernetes.io/ingress", [true, false]),
        ("node-restriction.kubernetes.io/ingress=false", [false, false]),
        ("ingress=true", [false, false]),
    ] {
        cluster.annotate("IngressClass", "coracle", NODE_LABEL, label);
        assert_eq!(["edge", "inner"].map(|node| may_read(&cluster, node, "ns/tls")), expected, "{label}");
    }
    assert!(cluster.warnings("IngressClass", "coracle").ends_with("until then no node serves"));
}

#[test]
fn a_client_certificate_is_lent_to_the_author() {
    let mut cluster = Fixture::new();
    let mut ingress =
        cluster.ingress("ns/web", &[], &[("proxy-ssl-secret", "ns/client"), ("auth-secret", "users")]).clone();
    let lent =
        |ingress: &_| lent_secrets(ingress, &|collection, namespace, name| cluster.read(collection, namespace, name));
    assert_eq!(lent(&ingress), [("ns".to_owned(), "client".to_owned())]);
    ingress["spec"]["ingressClassName"] = "other".into();
    assert_eq!(lent(&ingress), []);
}
