//! Tests of the typed settings and of their readers.

use coracle_addons::agreement::SharedValue;
use coracle_bootstrap::{ClusterSettings, DataDir, EtcdLocation};
use expect_test::expect;

use super::*;
use crate::config::{Location, resolve};

fn record(kind: Kind, line: &str) -> RunningFlags {
    let flags = line.split_whitespace().map(str::to_owned).collect();
    resolve(Some(kind), flags, Location::None).expect("valid flags").record()
}

fn up(line: &str) -> Settings {
    Settings::given(&record(Kind::Up, line))
}

#[test]
fn control_planes_compare_values_and_not_spellings() {
    let canonical = |line: &str| match up(line).shared().pop().expect("one setting").value {
        SharedValue::Plain { canonical, .. } => canonical,
        other => Some(format!("{other:?}")),
    };
    for (line, expected) in [
        ("--event-ttl 120m --max-pods 5", Some("7200s")),
        ("--event-ttl=60m", None),
        ("--anonymous-auth=true", None),
        ("--authorization-mode Node,RBAC", None),
        ("--authorization-mode RBAC,Node", Some("RBAC,Node")),
        ("--disable proxy --disable dns", Some("dns,proxy")),
        ("--token-auth-file /a", Some(r#"Files(["/a"])"#)),
        ("--authorization-webhook-config-file /a", Some("OwnFile")),
    ] {
        assert_eq!(canonical(line).as_deref(), expected, "{line}");
    }
}

#[test]
fn a_dropped_protection_is_named() {
    let line = "--encryption-provider-config /e --backup-key-file /k --backup-to s3://b/p --anonymous-auth=false \
        --enable-admission-plugins A,B --max-pods 5";
    let weaker = up("--enable-admission-plugins A --backup-interval 0s");
    expect![[r#"
        the last start had --encryption-provider-config=/e, and this one does not: only Secrets are encrypted, with a key in the data directory
        the last start had --anonymous-auth=false, and this one does not: requests without credentials are accepted
        the last start had --enable-admission-plugins=A,B, and this one has --enable-admission-plugins=A: fewer admission plugins are enabled
        unlike the last start, this one has --backup-interval=0s: there are no automatic backups
        the last start had --backup-to=s3://b/p, and this one does not: no automatic backup leaves the data directory
        the last start had --backup-key-file=/k, and this one does not: automatic backups are not encrypted"#]].assert_eq(&protections::dropped(&up(line), &weaker).join("\n"));

    for flag in [
        "--profiling=false",
        "--tls-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "--tls-curve-preferences=4588",
        "--egress-selector-config-file=/e",
        "--audit-log-mode=blocking-strict",
    ] {
        assert!(protections::dropped(&up(flag), &up("")).concat().contains(flag), "{flag}");
    }

    let worker = || Settings::given(&record(Kind::Join, ""));
    for (last, now) in [(up(line), up(line)), (weaker, up(line)), (worker(), up(""))] {
        assert_eq!(protections::dropped(&last, &now), [""; 0]);
    }
}

#[test]
fn every_protection_can_be_dropped() {
    let defaults = up("");
    for key in defaults.keys.arguments().map(keys::key_of) {
        if defaults.keys.declaration(key).protection.as_ref().is_some_and(|it| matches!(it.change, Change::Removed)) {
            assert_eq!(defaults.value(key), Value::Unset, "{key}");
        }
    }
}

#[test]
fn the_benchmark_gets_defaults_flags_and_the_kubelets_file() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("kubelet.yaml");
    std::fs::write(&file, "{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, podPidsLimit: 7}")?;
    let line = format!("--kubelet-config {} --no-scheduler --disable-admission-plugins ServiceAccount", file.display());
    let found = Settings::in_effect(&record(Kind::Up, &line), &DataDir::new(dir.path()))?.for_benchmark(1);

    assert_eq!((found.pod_pids_max, found.kubelet_port), (Some(7), None));
    assert_eq!((found.scheduler_port, found.controllers_port, found.proxy_metrics_port), (None, Some(10257), 10249));
    assert_eq!((found.audit_days_max, found.audit_files_max, found.audit_megabytes_max), (0, 2, 10));
    assert_eq!(found.cni_conf_dir, Some("/etc/cni/net.d".into()));
    let runs = |name: &str| found.admission_plugins.iter().any(|plugin| plugin == name);
    assert!(found.has_node && found.extends_tokens && runs("NodeRestriction") && !runs("ServiceAccount"));
    Ok(())
}

#[test]
fn a_node_that_was_created_with_cni_plugins_has_them_by_default() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let data_dir = DataDir::new(dir.path());
    let value = |line| Settings::resolve(&record(Kind::Up, line), &[], &Stored::read(&data_dir)).value("cni-chain");
    assert_ne!(value(""), Value::Bool(true));

    // Release 0.6.0 reads the same file after a rollback.
    std::fs::create_dir_all(data_dir.node().join("cni"))?;
    std::fs::write(data_dir.node().join("cni/on-by-default"), "")?;
    assert_eq!(value(""), Value::Bool(true));
    assert_eq!(value("--cni-chain=false"), Value::Bool(false));
    Ok(())
}

fn existing_cluster() -> Stored {
    let cluster = ClusterSettings {
        node_name: "first".to_owned(),
        pod_cidr: "10.244.0.0/24".to_owned(),
        service_cidr: "10.96.0.0/16".to_owned(),
        cluster_domain: "stored.test".to_owned(),
        listen: "127.0.0.1:6443".to_owned(),
        ..ClusterSettings::default()
    };
    let etcd = EtcdLocation {
        servers: vec!["https://etcd.test".to_owned()],
        prefix: "/p".to_owned(),
        ca_file: Some("/ca".into()),
        cert_file: None,
        key_file: None,
        encryption_provider_config: None,
    };
    let last_start = Some(record(Kind::Up, "--backup-keep=3 --max-pods=5 --insecure-registry=a:1 --from=/b"));
    Stored { cluster: Some(cluster), etcd: Some(etcd), selinux: Some(true), last_start, ..Stored::default() }
}

#[test]
fn each_setting_lasts_as_long_as_it_declares() {
    let resolve = |line: &str, kubelet: &[String]| {
        let settings = Settings::resolve(&record(Kind::Up, line), kubelet, &existing_cluster());
        String::from_iter(settings.entries().iter().map(|it| format!("{}={} {:?}\n", it.key, it.value, it.origin)))
    };
    expect![[r#"
        listen=127.0.0.1:6443 Kept("cluster.json")
        node-name=first Kept("cluster.json")
        pod-cidr=10.244.0.0/24 Kept("cluster.json")
        service-cidr=10.96.0.0/16 Kept("cluster.json")
        cluster-domain=stored.test Kept("cluster.json")
        selinux=true Kept("node/selinux")
        etcd-servers=https://etcd.test Kept("store/etcd.json")
        etcd-cafile=/ca Kept("store/etcd.json")
        etcd-prefix=/p Kept("store/etcd.json")
        backup-keep=3 LastStart(Use)
    "#]]
    .assert_eq(&resolve("", &[]));

    let line = "--selinux=false --etcd-servers=https://new.test --backup-keep=4 --kubelet-config=/k";
    expect![[r#"
        selinux=false Given(CommandLine)
        etcd-servers=https://new.test Given(CommandLine)
        backup-keep=4 Given(CommandLine)
        kubelet-config=/k Given(CommandLine)
        cluster-domain=kubelet.test KubeletFile("/k")
        listen=127.0.0.1:6443 Kept("cluster.json")
        node-name=first Kept("cluster.json")
        pod-cidr=10.244.0.0/24 Kept("cluster.json")
        service-cidr=10.96.0.0/16 Kept("cluster.json")
        etcd-prefix=/p Kept("store/etcd.json")
    "#]]
    .assert_eq(&resolve(line, &["--cluster-domain=kubelet.test".to_owned()]));
}

#[test]
fn a_fixed_setting_cannot_change_but_can_gain_a_family() {
    let check = |line: &str, stored| Settings::resolve(&record(Kind::Up, line), &[], &stored).check_fixed(&stored);
    for line in ["--node-name=other", "--pod-cidr=10.1.0.0/24", "--service-cluster-ip-range=10.2.0.0/16"] {
        assert!(matches!(check(line, existing_cluster()), Err(coracle_bootstrap::Error::Changed { .. })), "{line}");
        assert!(check(line, Stored::default()).is_ok(), "{line}");
    }
    assert!(check("--node-name=first --pod-cidr=10.244.0.0/24,fd00::/64", existing_cluster()).is_ok());
}

#[test]
fn a_kept_setting_comes_back_as_it_was_given() {
    let line = "--listen=0.0.0.0:1 --cluster-domain=a.test --network=host-gw --network-cross-subnet \
        --control-plane-endpoint=b:2 --apiserver-advertise-address=192.0.2.1 --virtual-ip=192.0.2.2 \
        --apiserver-cert-extra-sans=d,c --apiserver-cert-extra-sans=e";
    let mut cluster = ClusterSettings::default();
    let mut start = |line: &str| {
        let stored = Stored { cluster: Some(cluster.clone()), ..Stored::default() };
        let settings = Settings::resolve(&record(Kind::Init, line), &[], &stored);
        settings.update(&mut cluster);
        settings
    };

    let first = start(line);
    let second = start("");
    for entry in first.entries() {
        assert_eq!(second.value(&entry.key), entry.value, "{}", entry.key);
    }

    start("--virtual-ip=none --cluster-domain=b.test.");
    assert_eq!(start("").value("cluster-domain").to_string(), "b.test");
    assert_eq!(start("").value("virtual-ip"), Value::Unset);
}

#[test]
fn no_unit_gets_a_secret() {
    for keys in Kind::ALL.map(Keys::of) {
        for key in keys.arguments().filter(|it| ["TOKEN", "KEY"].contains(&keys::value_name(it))).map(keys::key_of) {
            assert!(!keys.declaration(key).lifetime.is_repeated_by(Repeater::Service), "{key}");
        }
    }
}
