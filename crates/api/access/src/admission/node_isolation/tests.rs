//! The node `a` tries to affect the node `b`, a stopped control plane and the cluster's networks.

use coracle_api_meta::UserInfo;
use coracle_json::json;

use super::*;
use crate::admission::testing::{Cluster, Write};

const DATA: &str = "flannel.alpha.coreos.com/backend-data";
const PUBLIC_IP: &str = "flannel.alpha.coreos.com/public-ip";

impl Owners for Cluster {
    fn get(&self, resource: &str, _: &str, name: &str) -> Option<Value> {
        self.mentioning("", resource, "", "").into_iter().rev().find(|object| object.name() == name)
    }

    fn mentioning(&self, _: &str, resource: &str, _: &str, text: &str) -> Vec<Value> {
        let found = self.0.iter().filter(|(item, object)| *item == resource && object.to_string().contains(text));
        found.map(|(_, object)| object.clone()).collect()
    }

    fn common_name(&self, request: &Value) -> Option<String> {
        Some(request.str_at(&["spec", "request"]).to_owned())
    }
}

fn node(name: &str, number: u8) -> Value {
    let key = json!({"PublicKey": format!("key-{name}")}).to_string();
    json!({"metadata": {"name": name, "uid": "u", "labels": {HOSTNAME_LABEL: name},
            "annotations": {AGENT_ANNOTATION: "1", DATA: key}},
        "spec": {"podCIDRs": [format!("10.244.{number}.0/24")], "unschedulable": true},
        "status": {"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]}})
}

fn cluster() -> Cluster {
    let term = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": ["gone"]}]});
    let volume =
        json!({"metadata": {"name": "v"}, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    let balancer = json!({"metadata": {"name": "web", "namespace": "n"}, "status": {
        "conditions": [{"reason": "AddressFromRange"}], "loadBalancer": {"ingress": [{"ip": "192.0.2.240"}]}}});
    Cluster::with(&[
        ("nodes", node("a", 1)),
        ("nodes", node("b", 2)),
        ("persistentvolumes", volume),
        ("services", balancer),
        ("servicecidrs", json!({"spec": {"cidrs": ["10.96.0.0/16"]}})),
        ("configmaps", addresses::server_record("m", &["kubernetes".to_owned(), "192.0.2.100".to_owned()])),
    ])
}

fn policy() -> Policy {
    let cluster_cidrs = vec!["10.244.0.0/16".parse().expect("a CIDR")];
    Policy {
        local_node: Some("local".to_owned()),
        local_nodes_cidr: "10.243.0.0/24".parse().ok(),
        has_exclusive_addresses: true,
        cluster_cidrs,
        uses_pod_cidrs: true,
    }
}

/// Returns the reason of the rejection, or else the warnings.
fn outcome(write: &Write, object: &mut Value, policy: &Policy, cluster: &Cluster) -> String {
    let named = object.clone();
    match admit(&write.request(&named), object, policy, cluster) {
        Ok(warnings) => warnings.join("; "),
        Err(status) => {
            let reason = status.message.split_once(" is forbidden: ").expect("a reason").1;
            reason.trim_start_matches("node \"a\" is not allowed to ").to_owned()
        }
    }
}

fn changed(mut object: Value, path: &[&str], value: Value) -> Value {
    *path.iter().fold(&mut object, |parent, key| &mut parent[*key]) = value;
    object
}

#[test]
fn a_node_changes_only_what_concerns_itself() {
    let key_of_b = json!(r#"{ "PublicKey": "key-\u0062" }"#);
    let cases: [(&[&str], Value, &str); 14] = [
        (&["metadata", "finalizers"], json!(["example.com/keep"]), "modify finalizers"),
        (&["metadata", "labels", "disk"], json!("ssd"), ""),
        (&["spec", "podCIDRs"], json!(["10.244.1.0/24", "fd00::/8"]), "choose its pod CIDR"),
        (&["spec", "podCIDR"], json!("10.244.2.0/24"), "choose its pod CIDR"),
        (&["spec", "unschedulable"], Value::Null, "uncordon itself"),
        (&["metadata", "labels", SIMULATED_LABEL], json!(""), "modify the label coracle.local/simulated"),
        (&["metadata", "annotations"], json!({}), "remove the annotation coracle.local/agent"),
        (&["metadata", "labels", HOSTNAME_LABEL], json!("other"), ""),
        (&["metadata", "labels", HOSTNAME_LABEL], json!("b"), "take the label kubernetes.io/hostname of node b"),
        (
            &["metadata", "labels", HOSTNAME_LABEL],
            json!("gone"),
            "take the label kubernetes.io/hostname of PersistentVolume v",
        ),
        (&["metadata", "annotations", PUBLIC_IP], json!("192.0.2.1"), ""),
        (
            &["metadata", "annotations", PUBLIC_IP],
            json!("192.0.2.2"),
            "set flannel.alpha.coreos.com/public-ip to an address that is not in its status",
        ),
        (&["metadata", "annotations", DATA], key_of_b, "publish the WireGuard key of node b"),
        (
            &["metadata", "annotations", VOLUME_REQUESTS],
            json!("{}"),
            "only the local-path provisioner may set the annotation coracle.local/volume-requests",
        ),
    ];
    for (path, value, expected) in cases {
        let write = Write::update("", "nodes", node("a", 1)).by_node("a");
        let mut object = changed(node("a", 1), path, value);
        assert_eq!(outcome(&write, &mut object, &policy(), &cluster()), expected, "{path:?}");
        // The status subresource also changes metadata.
        let expected = if path[0] == "metadata" { expected } else { "" };
        assert_eq!(outcome(&write.on("status"), &mut object, &policy(), &cluster()), expected, "status: {path:?}");
    }
}

#[test]
fn a_node_registers_without_a_pod_cidr_or_an_owner() {
    let register = |name: &str, path: &[&str], value: Value| {
        let mut object = changed(json!({"metadata": {"name": name}}), path, value);
        outcome(&Write::create("", "nodes").by_node(name), &mut object, &policy(), &cluster())
    };
    assert_eq!(register("a", &["spec", "podCIDR"], json!("10.244.9.0/24")), "choose its pod CIDR");
    assert_eq!(register("a", &["metadata", "ownerReferences"], json!([{"kind": "CSINode"}])), "set ownerReferences");
    assert_eq!(register("a", &["spec", "unschedulable"], json!(true)), "");
    assert_eq!(register("local", &["spec", "podCIDR"], json!("10.244.9.0/24")), "");
}

#[test]
fn only_the_provisioner_sends_volume_requests() {
    let is_allowed = |user: &str| {
        let write = Write { user: UserInfo::authenticated(user, &[]), ..Write::update("", "nodes", node("a", 1)) };
        let mut object = changed(node("a", 1), &["metadata", "annotations", VOLUME_REQUESTS], json!("{}"));
        outcome(&write.on("status"), &mut object, &policy(), &cluster()).is_empty()
    };
    assert!(is_allowed(PROVISIONER_USER) && !is_allowed("system:serviceaccount:kube-flannel:flannel"));
}

#[test]
fn addresses_of_others_are_not_stored() {
    for (kind, address, expected) in [
        ("InternalIP", "192.0.2.10", ""),
        ("Hostname", "a", ""),
        ("InternalIP", "192.0.2.2", "belongs to node b"),
        ("Hostname", "192.0.2.2", "belongs to node b"),
        ("ExternalIP", "192.0.2.100", "says ConfigMap kube-system/coracle-api-server-m"),
        ("InternalIP", "192.0.2.240", "belongs to Service n/web"),
        ("InternalIP", "10.96.0.1", "belongs to the Service network"),
        ("InternalIP", "10.244.7.1", "belongs to the pod network 10.244.0.0/16"),
        ("InternalIP", "127.0.0.1", "no global unicast address"),
        ("InternalIP", "169.254.0.7", "no global unicast address"),
        ("InternalIP", "::ffff:192.0.2.2", "usual notation"),
        ("InternalIP", "192.0.2.002", "usual notation"),
    ] {
        let entries = json!([{"type": "InternalIP", "address": "192.0.2.1"}, {"type": kind, "address": address}]);
        let mut object = changed(node("a", 1), &["status", "addresses"], entries);
        let write = Write::update("", "nodes", node("a", 1)).by_node("a").on("status");
        let shared = Policy { has_exclusive_addresses: false, ..policy() };
        assert_eq!(outcome(&write, &mut object, &shared, &cluster()), "");
        let warning = outcome(&write, &mut object, &policy(), &cluster());
        assert!(warning.contains(expected) && warning.is_empty() == expected.is_empty(), "{address}: {warning}");
        assert_eq!(list(&object, &["status", "addresses"]).count(), if expected.is_empty() { 2 } else { 1 });
    }
}

#[test]
fn pods_have_addresses_of_their_node() {
    let foreign_kubelet = changed(node("a", 1), &["metadata", "annotations"], json!({}));
    // Whether the address is allowed on an agent, on another kubelet, and with CNI plugins.
    for (address, expected) in [
        ("10.244.1.7", [true, true, true]),
        ("192.0.2.1", [true, true, true]),
        ("10.244.2.7", [false, false, true]),
        ("198.51.100.7", [false, true, true]),
        ("192.0.2.2", [false, false, false]),
        ("192.0.2.100", [false, false, false]),
        ("10.96.0.10", [false, false, false]),
    ] {
        let old = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "a"}});
        let is_allowed = |policy: Policy, own: &Value| {
            let mut cluster = cluster();
            cluster.0.push(("nodes", own.clone()));
            let mut pod = changed(old.clone(), &["status", "podIPs"], json!([{"ip": address}]));
            let write = Write::update("", "pods", old.clone()).by_node("a").on("status");
            outcome(&write, &mut pod, &policy, &cluster).is_empty()
        };
        let agent = node("a", 1);
        let cni = Policy { uses_pod_cidrs: false, ..policy() };
        let found = [is_allowed(policy(), &agent), is_allowed(policy(), &foreign_kubelet), is_allowed(cni, &agent)];
        assert_eq!(found, expected, "{address}");
    }
}

#[test]
fn a_departed_node_gets_its_taints_back_unless_it_joins_anew() {
    let taint = |key: &str, value: &str| json!({"key": key, "value": value, "effect": "NoExecute"});
    let derived = taint("node.kubernetes.io/not-ready", "");
    assert_eq!(departure::record(&changed(node("a", 1), &["spec"], json!({"taints": [derived.clone()]}))), None);
    let left = changed(node("a", 1), &["spec", "taints"], json!([taint("quarantine", "yes"), derived]));
    let left = changed(left, &["metadata", "labels", "node-restriction.kubernetes.io/trust"], json!("low"));
    let record = changed(departure::record(&left).expect("a record"), &["metadata", "resourceVersion"], json!("20"));
    let sent = json!({"metadata": {"name": "a"}, "spec": {"taints": [taint("quarantine", "no")]}});
    let registered = |version: &str, user: &str, node: &str, certificate: &str| {
        let request = json!({"metadata": {"resourceVersion": version}, "status": {"certificate": certificate},
            "spec": {"signerName": "kubernetes.io/kube-apiserver-client-kubelet", "username": user,
                "request": format!("system:node:{node}")}});
        let cluster = Cluster::with(&[("configmaps", record.clone()), ("certificatesigningrequests", request)]);
        let mut object = sent.clone();
        departure::restore(&Write::create("", "nodes").by_node("a").request(&sent), &mut object, &cluster);
        object
    };
    assert_eq!(registered("100", "system:bootstrap:abcdef", "a", "x"), sent);
    let restored = json!({"metadata": {"name": "a", "labels": {"node-restriction.kubernetes.io/trust": "low"}},
        "spec": {"taints": [taint("quarantine", "yes")], "unschedulable": true}});
    assert_eq!(registered("9", "system:bootstrap:abcdef", "a", "x"), restored, "the first join");
    assert_eq!(registered("100", "system:node:a", "a", "x"), restored, "a renewal");
    assert_eq!(registered("100", "system:bootstrap:abcdef", "b", "x"), restored, "another node's join");
    assert_eq!(registered("100", "ann", "a", ""), restored, "a request that was not approved");
}

#[test]
fn only_a_users_deletion_of_a_worker_is_recorded() {
    let remote = Some([192, 0, 2, 9].into());
    let labelled = |key: &str| changed(node("a", 1), &["metadata", "labels", key], json!(""));
    for (user, address, node, expected) in [
        ("ann", remote, node("a", 1), true),
        ("system:serviceaccount:shop:cloud-controller-manager", remote, node("a", 1), true),
        ("kubernetes-admin", None, node("a", 1), false),
        ("system:node:a", remote, node("a", 1), false),
        ("coracle:cloud-controller-manager", remote, node("a", 1), false),
        ("system:serviceaccount:kube-system:node-controller", remote, node("a", 1), false),
        ("ann", remote, node("local", 1), false),
        ("ann", remote, labelled("node-role.kubernetes.io/control-plane"), false),
        ("ann", remote, labelled(SIMULATED_LABEL), false),
    ] {
        let caller = hold::Caller { user: &UserInfo::authenticated(user, &["system:nodes"]), address };
        assert_eq!(hold::record(caller, &node, None, &policy()).is_some(), expected, "{user} deletes {node}");
    }
}

#[test]
fn a_deleted_node_is_held_unless_it_joins_anew_or_is_local() {
    // The form in which clusters have stored it.
    let record = json!({"metadata": {"resourceVersion": "20", "labels": {"coracle.local/departed-node": "deleted"}},
        "data": {"node": "a", "uid": "u"}});
    assert!(hold::holds(&record, &json!({"metadata": {"uid": "new"}})) && !hold::holds(&record, &node("a", 1)));

    for (user, address, version, requester, expected) in [
        ("system:node:a", "192.0.2.1", "9", "system:bootstrap:abcdef", false),
        ("system:node:a", "192.0.2.1", "100", "system:node:a", false),
        ("system:node:a", "192.0.2.1", "100", "system:bootstrap:abcdef", true),
        ("system:node:a", "10.243.0.2", "9", "", true),
        ("system:node:a", "", "9", "", true),
        ("kubernetes-admin", "192.0.2.1", "9", "", true),
    ] {
        let request = json!({"metadata": {"resourceVersion": version}, "status": {"certificate": "x"},
            "spec": {"signerName": "kubernetes.io/kube-apiserver-client-kubelet", "username": requester,
                "request": "system:node:a"}});
        let cluster = Cluster::with(&[("certificatesigningrequests", request)]);
        let caller =
            hold::Caller { user: &UserInfo::authenticated(user, &["system:nodes"]), address: address.parse().ok() };
        assert_eq!(
            hold::ends_with_create(caller, &record, &policy(), &cluster),
            expected,
            "{user} {address} {requester}"
        );
    }
}
