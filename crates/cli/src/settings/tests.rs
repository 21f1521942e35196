//! Tests of the typed settings and of their readers.

use coracle_addons::agreement::SharedValue;
use coracle_bootstrap::DataDir;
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
        the last start had --backup-key-file=/k, and this one does not: automatic backups are not encrypted
        the last start had --backup-to=s3://b/p, and this one does not: no automatic backup leaves the data directory
        unlike the last start, this one has --backup-interval=0s: there are no automatic backups
        the last start had --anonymous-auth=false, and this one does not: requests without credentials are accepted
        the last start had --enable-admission-plugins=A,B, and this one has --enable-admission-plugins=A: fewer admission plugins are enabled"#]].assert_eq(&protections::dropped(&up(line), &weaker).join("\n"));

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
    for (key, change, _) in protections::PROTECTIONS {
        assert!(defaults.keys.find(key).is_some(), "there is no flag --{key}");
        if let protections::Change::Removed = change {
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
