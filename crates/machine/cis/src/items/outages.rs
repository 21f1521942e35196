//! Every item that passes in a hardened cluster must stop passing in a careless one, or have a reason why it cannot.

use coracle_bootstrap::EtcdLocation;
use coracle_json::json;

use super::judge;
use crate::facts::{Api, File, Files, Flags, Kubelet, Machine, Objects};
use crate::{Item, Settings, Verdict};

const BY_CONSTRUCTION: [(&[&str], &str); 6] = [
    (&["1.2.21"], "no setting turns off the lookup of service accounts"),
    (&["1.3.4"], "the process has one signing key, and does not start without it"),
    (&["1.2.24", "1.2.25"], "there is no report unless the administrator's kubeconfig works"),
    (&["1.2.29", "4.2.12"], "the TLS library has no other versions or ciphers"),
    (&["1.3.2", "1.4.1"], "these ports have no handler for profiles"),
    (&["1.3.6", "4.2.10", "4.2.11"], "no setting turns off the rotation"),
];

fn files(mode: u32, uid: u32) -> Files {
    let one = || vec![File { path: "/a".into(), mode, uid, gid: 0 }];
    Files {
        settings: one(),
        unit: one(),
        etcd_settings: one(),
        cni: one(),
        store: one(),
        admin_kubeconfig: one(),
        pki: one(),
        certificates: one(),
        keys: one(),
        ca: one(),
        node_credential: one(),
        kubelet_config: one(),
    }
}

fn etcd_flags(names: &str) -> Flags {
    Flags(names.split(' ').map(|name| (name.to_owned(), "true".to_owned())).collect())
}

fn hardened() -> Vec<Item> {
    let plugins = "DenyServiceExternalIPs EventRateLimit AlwaysPullImages ServiceAccount NamespaceLifecycle \
                   NodeRestriction ImagePolicyWebhook";
    let settings = Settings {
        admission_plugins: plugins.split(' ').map(str::to_owned).collect(),
        pod_pids_max: Some(100),
        has_seccomp_default: true,
        collects_pods: true,
        controllers_port: Some(0),
        scheduler_port: Some(0),
        ..Settings::default()
    };
    let flags = "cert-file key-file client-cert-auth peer-cert-file peer-key-file peer-client-cert-auth";
    let machine = Machine {
        settings,
        files: files(0o600, 0),
        kubelet_port: Some(10250),
        enforces_policies: true,
        etcd: Some(EtcdLocation { cert_file: Some("/a".into()), ca_file: Some("/a".into()), ..Default::default() }),
        etcd_flags: Some(Ok(etcd_flags(flags))),
        is_worker: true,
        ..Machine::default()
    };

    let api =
        Api { anonymous: Ok(401), kubelet: Ok(200), admitted: [].into(), ..super::tests::api(Objects::default()) };
    judge(&machine, &Kubelet { anonymous: Ok(401), unprivileged: Ok(403) }, Some(&api))
}

fn careless_machine() -> Machine {
    let settings = Settings {
        admission_plugins: vec!["AlwaysAdmit".to_owned()],
        chosen_node_name: Some("a".to_owned()),
        chosen_request_timeout: Some("9h".to_owned()),
        has_static_tokens: true,
        extends_tokens: true,
        collects_pods: true,
        finished_pods_max: Some(0),
        audit_log: Some("/dev/null".to_owned()),
        audit_days_max: 1,
        audit_files_max: 1,
        audit_megabytes_max: 1,
        controllers_port: Some(1),
        scheduler_port: Some(1),
        proxy_metrics_port: 1,
        ..Settings::default()
    };
    Machine {
        settings,
        files: files(0o666, 1000),
        kubelet_port: Some(10250),
        listeners: [1, 10255].map(|port| ([0; 4], port).into()).into(),
        etcd: Some(EtcdLocation::default()),
        etcd_flags: Some(Ok(etcd_flags("auto-tls peer-auto-tls"))),
        reused_signing_key: Some("pki/apiserver.key".into()),
        audit_policy: Some(Ok(json!({"rules": [{"level": "None"}, {"level": "Metadata"}]}))),
        is_worker: true,
        ..Machine::default()
    }
}

fn careless_api(ids: &[&'static str]) -> Api {
    let metadata = json!({"name": "default", "namespace": "default"});
    let spec = json!({"containers": [{"envFrom": [{"secretRef": {}}]}],
        "volumes": [{"projected": {"sources": [{"serviceAccountToken": {}}]}}]});
    let all = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
    let objects = Objects {
        namespaces: vec![json!({"metadata": &metadata})],
        accounts: vec![json!({"metadata": &metadata})],
        pods: vec![json!({"metadata": &metadata, "spec": spec})],
        roles: vec![json!({"metadata": {"name": "cluster-admin"}, "rules": [all]})],
        bindings: vec![json!({"roleRef": {"name": "cluster-admin"}, "subjects": [{"name": "system:masters"}]})],
        policies: Vec::new(),
    };
    Api {
        profiles: Ok(200),
        kubelet: Ok(401),
        allows_stranger: Ok(true),
        has_node_authorizer: Ok(false),
        has_rbac: Ok(false),
        has_controller_accounts: Ok(false),
        publishes_ca: Ok(false),
        secrets_provider: Ok(Some("identity".to_owned())),
        is_init: false,
        admitted: ids.iter().map(|id| (*id, vec!["open".to_owned()])).collect(),
        ..super::tests::api(objects)
    }
}

#[test]
fn each_item_can_stop_passing_or_holds_by_construction() {
    let good = hardened();
    let failing = Vec::from_iter(good.iter().filter(|item| matches!(item.verdict, Verdict::Fail | Verdict::Unknown)));
    assert!(failing.is_empty(), "{failing:#?}");

    let api = careless_api(&Vec::from_iter(good.iter().map(|item| item.id)));
    let open = Kubelet { anonymous: Ok(200), unprivileged: Ok(200) };
    let of_another_ca = Kubelet { anonymous: Err("unknown issuer".to_owned()), unprivileged: Ok(401) };
    let bad = [open, of_another_ca].map(|kubelet| judge(&careless_machine(), &kubelet, Some(&api))).concat();

    for Item { id, .. } in good {
        let always_passes = bad.iter().filter(|item| item.id == id).all(|item| item.verdict == Verdict::Pass);
        assert_eq!(always_passes, BY_CONSTRUCTION.iter().any(|(ids, _)| ids.contains(&id)), "{id}");
    }
}
