//! The Gateway API, from the installation of its CRDs to their removal.

use anyhow::Result;
use coracle_json::{Value, json};

use super::tenants::answers;
use crate::cluster::host::Host;

const GROUP: &str = "gateway.networking.k8s.io";

/// Needs the Service `web` and the namespace `shop`.
pub fn check(first: &Host, second: &Host) -> Result<()> {
    apply(
        first,
        "definitions.json",
        ["GatewayClass", "Gateway", "HTTPRoute", "ReferenceGrant"].map(definition).to_vec(),
    )?;
    let condition = |object: &str, path: &str, kind: &str| {
        format!("kubectl -n shop get {object} -o jsonpath='{{.status{path}.conditions[?(@.type==\"{kind}\")].reason}}'")
    };
    first.prints(&condition("gatewayclass coracle", "", "Accepted"), "Accepted")?;
    first.sh(r#"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=gateway.test \
                    -addext subjectAltName=DNS:gateway.test -keyout gateway.key -out gateway.crt 2>&1 &&
                kubectl create secret tls gateway --cert gateway.crt --key gateway.key"#)?;
    let certificate = json!({"certificateRefs": [{"namespace": "default", "name": "gateway"}]});
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 8080}, {"name": "https", "protocol": "HTTPS", "port": 443, "tls": certificate}]);
    let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}});
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": "/app"}}], "filters": [rewrite],
        "backendRefs": [{"namespace": "default", "name": "web", "port": 80}]});
    apply(
        first,
        "gateway.json",
        vec![
            object("Gateway", "shop", json!({"gatewayClassName": "coracle", "listeners": listeners})),
            object(
                "HTTPRoute",
                "shop",
                json!({"parentRefs": [{"name": "edge"}], "hostnames": ["gateway.test"], "rules": [rule]}),
            ),
        ],
    )?;
    let resolved = [
        condition("httproute edge", ".parents[0]", "ResolvedRefs"),
        condition("gateway edge", ".listeners[1]", "ResolvedRefs"),
    ];
    resolved.iter().try_for_each(|script| first.prints(script, "RefNotPermitted"))?;
    answers(first, second, "gateway.test:8080/app/", "500")?;

    let from = ["Gateway", "HTTPRoute"].map(|kind| json!({"group": GROUP, "kind": kind, "namespace": "shop"}));
    let to = ["Secret", "Service"].map(|kind| json!({"group": "", "kind": kind}));
    apply(
        first,
        "grant.json",
        vec![object("ReferenceGrant", "default", json!({"from": from.to_vec(), "to": to.to_vec()}))],
    )?;
    resolved.iter().try_for_each(|script| first.prints(script, "ResolvedRefs"))?;
    answers(first, second, "https://gateway.test/app/index.html --cacert gateway.crt", "200")?;
    let addresses = format!("{} {}", first.machine.address(), second.machine.address());
    first.prints("kubectl -n shop get gateway edge -o jsonpath='{.status.addresses[*].value}'", &addresses)?;

    first.sh("kubectl delete -f definitions.json && kubectl create ingress after --rule 'after.test/*=web:80'")?;
    answers(first, second, "after.test/", "200")?;
    second.prints("ss -Hltn 'sport = :8080' | wc -l", "0")
}

/// Needs the Service `front` with this port, and `address` as the next free one of the load balancer's range.
pub fn check_own_address(first: &Host, client: &Host, address: &str, port: u16) -> Result<()> {
    apply(first, "definitions.json", ["GatewayClass", "Gateway", "HTTPRoute"].map(definition).to_vec())?;
    first.prints("kubectl annotate --overwrite gatewayclass coracle coracle.local/own-address=true >/dev/null", "")?;
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
    let rule = json!({"backendRefs": [{"name": "front", "port": port}]});
    let objects = vec![
        object("Gateway", "default", json!({"gatewayClassName": "coracle", "listeners": listeners})),
        object("HTTPRoute", "default", json!({"parentRefs": [{"name": "edge"}], "rules": [rule]})),
    ];
    apply(first, "gateway.json", objects)?;
    first.prints("kubectl get gateway edge -o jsonpath='{.status.addresses[*].value}'", address)?;
    let curl = "curl -sS --noproxy '*' --connect-timeout 2 -m 30";
    client.prints(&format!("{curl} {address}"), "hello")?;
    client.prints(&format!("{curl} {}", first.machine.address()), "404 Not Found")?;
    first.sh("kubectl delete -f gateway.json")?;
    first.prints("kubectl get services -l service.kubernetes.io/service-proxy-name -o name", "")?;
    first.sh("kubectl delete -f definitions.json").map(drop)
}

/// A CRD without a schema.
pub fn definition(kind: &str) -> Value {
    let (plural, scope) = match kind {
        "GatewayClass" => ("gatewayclasses".to_owned(), "Cluster"),
        _ => (format!("{}s", kind.to_lowercase()), "Namespaced"),
    };
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved, a test"}},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": schema}]}})
}

fn object(kind: &str, namespace: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"namespace": namespace, "name": "edge"}, "spec": spec})
}

/// Tries again while kubectl does not know a new kind.
pub(super) fn apply(host: &Host, file: &str, items: Vec<Value>) -> Result<()> {
    std::fs::write(
        host.machine.dir().join(file),
        json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string(),
    )?;
    host.prints(&format!("kubectl apply -f {file} >/dev/null"), "")
}
