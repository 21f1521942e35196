//! Judges made-up facts.

use std::collections::BTreeSet;

use coracle_json::json;

use super::*;
use crate::facts::{File, Objects};

pub(super) fn api(objects: Objects) -> Api {
    Api {
        anonymous: Ok(200),
        profiles: Ok(404),
        kubelet: Err("no response".to_owned()),
        allows_stranger: Ok(false),
        has_node_authorizer: Ok(true),
        has_rbac: Ok(true),
        has_controller_accounts: Ok(true),
        publishes_ca: Ok(true),
        secrets_provider: Ok(Some("aesgcm".to_owned())),
        is_init: true,
        objects: Ok(objects),
        admitted: [("5.2.3", vec!["open".to_owned()])].into(),
        probed: (vec!["open".to_owned()], Vec::new()),
    }
}

fn items(machine: Machine, api: Option<&Api>) -> Vec<Item> {
    let machine = Machine { kubelet_port: Some(10250), ..machine };
    judge(&machine, &Kubelet { anonymous: Ok(401), unprivileged: Ok(403) }, api)
}

fn line(items: &[Item], id: &str) -> String {
    items.iter().find(|item| item.id == id).map(|item| format!("{} {}", item.verdict.name(), item.message)).expect(id)
}

#[test]
fn every_item_appears_once_and_in_order() {
    let sections = [
        ("1.1", 21),
        ("1.2", 30),
        ("1.3", 7),
        ("1.4", 2),
        ("2", 7),
        ("3.1", 3),
        ("3.2", 2),
        ("4.1", 10),
        ("4.2", 14),
        ("4.3", 1),
        ("5.1", 13),
        ("5.2", 12),
        ("5.3", 2),
        ("5.4", 2),
        ("5.5", 1),
        ("5.6", 4),
    ];
    let expected: Vec<String> =
        sections.iter().flat_map(|(section, last)| (1..=*last).map(move |item| format!("{section}.{item}"))).collect();
    let all = items(Machine::default(), Some(&api(Objects::default())));
    assert_eq!(all.iter().map(|item| item.id).collect::<Vec<_>>(), expected);
    let on_worker: BTreeSet<_> = items(Machine::default(), None).iter().map(|item| &item.id[..1]).collect();
    assert_eq!(on_worker, ["4"].into());
}

#[test]
fn verdicts_follow_files_flags_sockets_and_probes() {
    let settings = crate::Settings {
        audit_files_max: 10,
        audit_megabytes_max: 10,
        admission_plugins: vec!["NodeRestriction".to_owned()],
        scheduler_port: Some(0),
        controllers_port: Some(10257),
        proxy_metrics_port: 10249,
        ..Default::default()
    };
    let mut machine = Machine {
        settings,
        listeners: ["0.0.0.0:10257", "127.0.0.1:10249"].map(|socket| socket.parse().expect("address")).into(),
        ..Machine::default()
    };
    machine.files.keys = [("/a.key", 0o400), ("/b.key", 0o640)]
        .map(|(path, mode)| File { path: path.into(), mode, uid: 0, gid: 0 })
        .into();
    let all = items(machine, Some(&api(Objects::default())));
    assert_eq!(line(&all, "1.1.21"), "fail private keys: /b.key has 640: use chmod 600");
    for (verdict, ids) in [
        ("pass", &["1.2.14", "1.2.15", "1.2.18", "1.4.2", "4.2.1", "4.3.1", "5.2.1", "5.2.2"][..]),
        ("fail", &["1.2.1", "1.2.12", "1.2.19", "1.3.7", "5.2.3"]),
        ("unknown", &["1.2.4"]),
        ("n/a", &["1.1.9", "2.1"]),
    ] {
        ids.iter().for_each(|id| assert!(line(&all, id).starts_with(verdict), "{id}: {}", line(&all, id)));
    }
}

#[test]
fn names_who_holds_a_right_through_an_added_binding() {
    let role = |namespace: &str, resource: &str| json!({"metadata": {"name": "r", "namespace": namespace}, "rules": [{"apiGroups": [""], "resources": [resource], "verbs": ["*"]}]});
    let binding = |namespace: &str, kind: &str, user: &str| json!({"metadata": {"name": "b", "namespace": namespace}, "roleRef": {"kind": kind, "name": "r"}, "subjects": [{"name": user}]});
    let mut default = binding("", "ClusterRole", "built-in");
    default["metadata"]["labels"] = json!({"kubernetes.io/bootstrapping": "rbac-defaults"});
    let bindings = vec![
        binding("a", "Role", "ann\n"),
        binding("b", "Role", "no-role"),
        binding("a", "ClusterRole", "bob"),
        default,
    ];
    let objects = Objects { roles: vec![role("a", "secrets"), role("", "*/proxy")], bindings, ..Objects::default() };
    let all = items(Machine::default(), Some(&api(objects)));
    assert!(
        line(&all, "5.1.2").ends_with("read Secrets: ann\\n") && line(&all, "5.1.10").ends_with("nodes/proxy: bob")
    );
    assert!(line(&all, "5.1.3").ends_with("wildcards: a/r, r") && line(&all, "5.1.4").starts_with("pass"));
}
