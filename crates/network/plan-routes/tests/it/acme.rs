//! Who gets a certificate for which names.

use coracle_json::json;
use coracle_plan_routes::{Item, acme};
use expect_test::expect;

use crate::fixture::Fixture;

#[test]
fn only_the_holder_of_a_name_gets_its_certificate() {
    let asks = ("coracle.local/acme", "true");
    let of_charts = ("kubernetes.io/tls-acme", "true");
    let mut cluster = Fixture::new();
    for (key, rule, annotations) in [
        ("shop/web", "a.test/", &[asks, ("coracle.local/share-with", "guest")][..]),
        ("shop/more", "b.test/", &[of_charts]),
        ("shop/wide", "*.c.test/", &[asks]),
        ("guest/web", "a.test/guest", &[asks]),
        ("silent/web", "d.test/", &[]),
        ("managed/web", "e.test/", &[of_charts, ("cert-manager.io/cluster-issuer", "ca")]),
        ("foreign/web", "f.test/", &[asks, ("kubernetes.io/ingress.class", "other")]),
    ] {
        cluster.ingress(key, &[rule], annotations)["spec"]["tls"] = json!([{"secretName": "tls"}]);
    }
    let listeners = [("g.test", "edge"), ("h.test", "shop")].map(|(host, namespace)| {
        json!({"name": namespace, "protocol": "HTTPS", "port": 443, "hostname": host,
            "tls": {"certificateRefs": [{"namespace": namespace, "name": "tls"}]}})
    });
    cluster.add("Gateway", "edge/edge", "{}")["spec"] = json!({"gatewayClassName": "coracle", "listeners": listeners});
    cluster.annotate("Gateway", "edge/edge", asks.0, asks.1);

    let ledger = cluster.compile().plan.ledger;
    let wanted = acme::wanted(&Vec::from_iter(cluster.objects.iter().filter_map(Item::of)), &ledger);
    let lines = wanted.iter().map(|(secret, it)| format!("{} {:?} {:?}", secret.namespace, it.hosts, it.problems));
    expect![[r#"
        edge {} {"it is in another namespace"}
        edge {"g.test"} {}
        guest {} {"the namespace does not hold a.test"}
        shop {"a.test", "b.test"} {"*.c.test is a wildcard, which HTTP-01 cannot validate"}"#]]
    .assert_eq(&Vec::from_iter(lines).join("\n"));
}
