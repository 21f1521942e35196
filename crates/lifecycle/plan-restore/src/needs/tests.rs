//! What belongs with the namespace `shop`.

use coracle_json::json;
use expect_test::{Expect, expect};

use super::*;

/// `id` is `GROUP KIND NAME`, where the name may have a namespace.
fn item(id: &str, mut value: Value) -> Item {
    let [group, kind, name] = Vec::from_iter(id.split(' '))[..] else { panic!("{id} has three words") };
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    let group = if group == "rbac" { "rbac.authorization.k8s.io" } else { group };
    let plural = format!("{}s", kind.to_lowercase()).replace("sss", "sses");

    value["kind"] = json!(kind);
    value.set_meta("name", name);
    value.set_meta("namespace", namespace);
    Item::new(format!("{group}/{plural}").trim_start_matches('/'), value)
}

fn crd(name: &str, value: Value) -> Item {
    item(&format!("apiextensions.k8s.io CustomResourceDefinition {name}"), value)
}

fn binding(id: &str, role: &str, namespaces: &[&str]) -> Item {
    let account = |namespace: &&str| json!({"kind": "ServiceAccount", "name": "a", "namespace": namespace});
    let (kind, name) = role.split_once(' ').expect("a kind and a name");
    let subjects = Vec::from_iter(namespaces.iter().map(account));
    item(&format!("rbac {id}"), json!({"subjects": subjects, "roleRef": {"kind": kind, "name": name}}))
}

fn check(all: &[Item], absent_crds: &[&str], expected: &Expect) {
    let own = Vec::from_iter(all.iter().filter(|item| item.value.namespace() == "shop"));
    let needs = find("shop", &own, all, &absent_crds.iter().map(|name| (*name).to_owned()).collect());

    assert!(needs.before.iter().all(|item| subjects_of(item).iter().all(|it| it["namespace"] == "shop")));
    let before = needs.before.iter().map(|item| format!("before: {}", item.full_label()));
    let after = needs.after.iter().map(|item| format!("after: {}", item.full_label()));
    let named = needs.named.iter().map(|(item, reason)| format!("named: {}: {reason}", item.full_label()));
    expected.assert_eq(&Vec::from_iter(before.chain(after).chain(named)).join("\n"));
}

#[test]
fn references_are_followed_and_no_other_namespace_gets_a_right() {
    let aggregated = json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}});
    let all = [
        binding("ClusterRoleBinding shared", "ClusterRole all", &["other", "shop"]),
        binding("ClusterRoleBinding foreign", "ClusterRole all", &["other"]),
        binding("RoleBinding other/leases", "Role leases", &["shop"]),
        item("rbac Role other/leases", json!({})),
        item("rbac Role third/leases", json!({})),
        item("rbac ClusterRole all", aggregated),
        item("rbac ClusterRole part", json!({"metadata": {"labels": {"a": "b"}}})),
        item("rbac ClusterRole fast", json!({})),
        item("storage.k8s.io StorageClass fast", json!({"provisioner": "disks"})),
        item("storage.k8s.io StorageClass slow", json!({})),
        item("storage.k8s.io CSIDriver disks", json!({})),
        item("example.com BackupClass daily", json!({})),
        crd("databases.example.com", json!({})),
        item(
            "example.com Database shop/db",
            json!({"spec": {"backupClassName": "daily", "disks": [{"storageClassName": "fast"}]}}),
        ),
        item(" ConfigMap shop/notes", json!({"data": {"storageClassName": "slow"}})),
    ];
    check(
        &all,
        &[],
        &expect![[r#"
        before: CustomResourceDefinition databases.example.com
        before: BackupClass daily
        before: StorageClass fast
        before: ClusterRole all
        before: Role other/leases
        before: CSIDriver disks
        before: ClusterRole part
        before: ClusterRoleBinding shared
        before: RoleBinding other/leases"#]],
    );
}

#[test]
fn an_operator_needs_the_crds_of_its_roles_and_webhooks_with_their_objects() {
    let rules = |group: &str, resource: &str| json!({"rules": [{"apiGroups": [group], "resources": [resource]}]});
    let client = json!({"clientConfig": {"service": {"namespace": "shop"}}});
    let hooks = json!({"webhooks": [client, rules("two.test", "*"), rules("*", "*")]});
    let all = [
        item("admissionregistration.k8s.io ValidatingWebhookConfiguration hooks", hooks),
        item("rbac Role shop/role", rules("one.test", "guards/status")),
        crd("guards.one.test", json!({})),
        crd("others.one.test", json!({})),
        crd("rules.two.test", json!({})),
        crd("zones.two.test", json!({})),
        crd("converts.three.test", json!({"spec": {"conversion": {"webhook": client}}})),
        item("one.test Guard strict", json!({})),
        item("two.test Rule other/own", json!({})),
        item("two.test Rule other/derived", json!({"metadata": {"ownerReferences": [{"kind": "Pod"}]}})),
        item("two.test Zone deleted-on-purpose", json!({})),
    ];
    check(
        &all,
        &["guards.one.test", "others.one.test", "rules.two.test"],
        &expect![[r#"
        before: CustomResourceDefinition converts.three.test
        before: CustomResourceDefinition guards.one.test
        before: CustomResourceDefinition rules.two.test
        before: CustomResourceDefinition zones.two.test
        after: Guard strict
        after: ValidatingWebhookConfiguration hooks
        named: Rule other/own: it went with its CRD, and --namespace other restores it"#]],
    );
}

#[test]
fn a_tenants_reference_restores_nothing_that_has_an_effect() {
    let release = || json!({"metadata": {"annotations": {"meta.helm.sh/release-namespace": "shop"}}});
    let references = json!([
        {"kind": "ClusterRoleBinding", "name": "revoked"},
        {"kind": "Role", "name": "revoked", "namespace": "other"},
    ]);
    let ingress =
        json!({"metadata": {"annotations": {"cert-manager.io/cluster-issuer": "acme"}}, "spec": {"refs": references}});
    let all = [
        item("networking.k8s.io Ingress shop/web", ingress),
        binding("ClusterRoleBinding revoked", "ClusterRole all", &["other"]),
        item("rbac Role other/revoked", json!({})),
        item("cert-manager.io ClusterIssuer acme", json!({})),
        item("example.com Grant other/grant", json!({"spec": {"from": [{"namespace": "shop"}]}})),
        item(" PersistentVolume data", json!({"spec": {"claimRef": {"namespace": "shop"}}})),
        item("example.com Guard of-chart", release()),
        item(" Service other/of-chart", release()),
    ];
    check(
        &all,
        &[],
        &expect![[r#"
        after: Guard of-chart
        named: ClusterIssuer acme: Ingress web refers to it
        named: Grant other/grant: it refers to this namespace
        named: ClusterRoleBinding revoked: Ingress web refers to it
        named: Role other/revoked: Ingress web refers to it
        named: Service other/of-chart: it belongs to a Helm release of this namespace"#]],
    );
}
