//! The built-in objects under GitOps and admission.

use anyhow::{Context as _, Result, ensure};
use coracle_json::Value;

use super::fixture::FullCluster;
use super::{HEALTHY, SHOP, resolves, restart, serves};
use crate::cluster::host::Host;
use crate::ingress::gateway::definition;

/// Logs the writes of the reconciler and of the other parts that use Coracle's own user.
pub const AUDIT_POLICY: &str = r#"{"apiVersion": "audit.k8s.io/v1", "kind": "Policy",
    "rules": [{"level": "Metadata", "users": ["system:coracle"], "verbs": ["create", "update", "patch", "delete"]}]}"#;

pub fn add_ons_come_and_go(full: &FullCluster, main: &Host) -> Result<()> {
    for kind in ["GatewayClass", "Gateway"] {
        main.sh(&format!("echo '{}' | kubectl create --validate=false -f -", definition(kind)))?;
    }
    main.prints("kubectl annotate gatewayclass coracle coracle.local/own-address=true >/dev/null", "")?;
    full.sync(&main.machine, &[SHOP, include_str!("add-ons.yaml")].concat())?;

    resolves(main, "10.96.0.53")?;
    main.prints("kubectl -n kube-system get endpoints headless-dns -o jsonpath='{..port}'", "53")?;
    main.prints("kubectl -n kube-system get --ignore-not-found endpointslice/kube-dns-x7k2p ipaddress/10.96.0.99", "")?;

    let events = "kubectl -n shop get events --field-selector involvedObject.kind=Gateway,reason=WriteFailed";
    main.prints(&format!("{events} | grep -o 'exceeded quota' | uniq"), "exceeded quota")?;
    main.sh("kubectl create ingress later --rule 'later.test/*=web:80'")?;
    main.prints("kubectl get ingress later -o jsonpath='{.status}' | grep -c 192.0.2", "1")?;

    main.sh("kubectl -n kube-system create configmap coredns-custom 2>&1 | grep 'Warning.*stubDomains'")?;
    main.prints("coracle status 2>&1 | grep -c 'coredns-custom has no effect'", "1")?;

    full.sync(&main.machine, SHOP)?;
    main.prints("kubectl get ingressclass coracle -o jsonpath='{.metadata.annotations.*}'", "true")?;
    serves(main)
}

pub fn each_deleted_one_comes_back(main: &Host) -> Result<()> {
    let report: Value = coracle_json::from_str(&main.sh("kubectl get --raw /coracle/built-in-objects")?)?;
    let planned = Vec::from_iter(report["objects"].as_array().into_iter().flatten().filter_map(Value::as_str));
    ensure!(planned.contains(&"GatewayClass coracle") && planned.contains(&"Service kube-system/kube-dns"), "{report}");

    let of_api_server = ["ClusterRole system:coredns", "ClusterRoleBinding coracle:kubelet-client"];
    for object in planned.into_iter().chain(of_api_server) {
        let (kind, name) = object.split_once(' ').context("no kind")?;
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        main.prints(&format!("coracle kubectl delete --wait=false -n {namespace} {kind} {name} >/dev/null"), "")?;
        main.prints(&format!("coracle kubectl get -n {namespace} {kind} {name} >/dev/null"), "")?;
    }
    main.prints(HEALTHY, "")
}

/// The fixture's policy exempts Coracle's user, and not the administrator.
pub fn a_policy_can_exempt_only_coracle(main: &Host) -> Result<()> {
    let label = "kubectl label clusterrole coracle:join refused-by=policy";
    main.fails(label, "refused by the policy")?;

    let as_coracle = "--as system:coracle --as-group system:masters";
    main.sh(&format!(
        r#"{label} {as_coracle}; kubectl patch clusterrole coracle:join -p '{{"rules": []}}' {as_coracle}"#
    ))?;
    main.prints("kubectl get clusterrole coracle:join -o jsonpath='{.metadata.labels.*} {..verbs[0]}'", "policy get")
}

/// The repair of a deleted object proves that the reconciler has run since the restart.
pub fn a_restart_writes_none(main: &mut Host) -> Result<()> {
    main.stop()?;
    main.sh("rm audit.log")?;
    restart(main, "")?;

    main.sh("kubectl delete storageclass local-path --wait=false")?;
    let written = r#"grep -v '"resource":"\(events\|ingresses\)"' audit.log | grep -o '"resource":"[a-z]*"' | sort -u"#;
    main.prints(written, r#""resource":"storageclasses""#)
}
