//! Tests of levels, violations and namespace labels.

use coracle_api_meta::Value;
use coracle_json::json;
use expect_test::{Expect, expect};

use super::super::Settings;
use super::super::testing::{Cluster, Write};
use super::{Level, LevelVersion, Policy, Version, details, evaluate};

fn check(level: Level, version: Version, pod: &Value, expected: Expect) {
    expected.assert_eq(&details(&evaluate(LevelVersion { level, version }, Default::default(), pod)));
}

fn minimal_pod() -> Value {
    json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}})
}

#[test]
fn minimal_pod_passes_baseline_but_not_restricted() {
    check(Level::Baseline, Version::Latest, &minimal_pod(), expect![""]);
    check(
        Level::Restricted,
        Version::Latest,
        &minimal_pod(),
        expect![[
            r#"allowPrivilegeEscalation != false (container "a" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "a" must set securityContext.capabilities.drop=["ALL"]), runAsNonRoot != true (pod or container "a" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container "a" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#
        ]],
    );
    check(
        Level::Restricted,
        Version::Minor(7),
        &minimal_pod(),
        expect![[r#"runAsNonRoot != true (pod or container "a" must set securityContext.runAsNonRoot=true)"#]],
    );
}

#[test]
fn hardened_pod_passes_restricted() {
    let pod = json!({"spec": {
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [{"name": "a", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}}],
        "volumes": [{"name": "v", "emptyDir": {}}]}});
    check(Level::Restricted, Version::Latest, &pod, expect![""]);
}

#[test]
fn reports_all_violations() {
    let pod = json!({"metadata": {"annotations": {"container.apparmor.security.beta.kubernetes.io/a": "unconfined"}}, "spec": {
        "hostNetwork": true, "hostPID": true,
        "securityContext": {"sysctls": [{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_rmem"}], "runAsUser": 0, "runAsNonRoot": false,
            "seLinuxOptions": {"type": "spc_t", "user": "u"}, "windowsOptions": {"hostProcess": true}, "seccompProfile": {"type": "Unconfined"}},
        "volumes": [{"name": "h", "hostPath": {"path": "/"}}, {"name": "n", "nfs": {}}],
        "initContainers": [{"name": "i", "securityContext": {"privileged": true, "procMount": "Unmasked"}}],
        "containers": [{"name": "a", "ports": [{"hostPort": 80}, {"hostPort": 443}],
            "livenessProbe": {"httpGet": {"host": "x"}},
            "securityContext": {"capabilities": {"add": ["NET_ADMIN", "CHOWN"]}, "runAsUser": 0}}]}});
    check(
        Level::Baseline,
        Version::Latest,
        &pod,
        expect![[
            r#"forbidden AppArmor profile (annotation must not set AppArmor profile type to "container.apparmor.security.beta.kubernetes.io/a="unconfined""), non-default capabilities (container "a" must not include "NET_ADMIN" in securityContext.capabilities.add), host namespaces (hostNetwork=true, hostPID=true), hostPath volumes (volume "h"), hostPort (container "a" uses hostPorts 443, 80), probe or lifecycle host (container "a" uses probe or lifecycle host "x"), privileged (container "i" must not set securityContext.privileged=true), procMount (container "i" must not set securityContext.procMount to "Unmasked"), seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type "spc_t"; user may not be set), seccompProfile (pod must not set securityContext.seccompProfile.type to "Unconfined"), forbidden sysctls (kernel.msgmax), hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)"#
        ]],
    );
    check(
        Level::Restricted,
        Version::Latest,
        &pod,
        expect![[
            r#"forbidden AppArmor profile (annotation must not set AppArmor profile type to "container.apparmor.security.beta.kubernetes.io/a="unconfined""), host namespaces (hostNetwork=true, hostPID=true), hostPort (container "a" uses hostPorts 443, 80), probe or lifecycle host (container "a" uses probe or lifecycle host "x"), privileged (container "i" must not set securityContext.privileged=true), seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type "spc_t"; user may not be set), forbidden sysctls (kernel.msgmax), hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true), allowPrivilegeEscalation != false (containers "i", "a" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (containers "i", "a" must set securityContext.capabilities.drop=["ALL"]; container "a" must not include "CHOWN", "NET_ADMIN" in securityContext.capabilities.add), procMount (container "i" must not set securityContext.procMount to "Unmasked"), restricted volume types (volumes "h", "n" use restricted volume types "hostPath", "nfs"), runAsNonRoot != true (pod must not set securityContext.runAsNonRoot=false), runAsUser=0 (pod and container "a" must not set runAsUser=0), seccompProfile (pod must not set securityContext.seccompProfile.type to "Unconfined")"#
        ]],
    );
}

fn cluster(labels: Value) -> Cluster {
    Cluster::with(&[("namespaces", json!({"metadata": {"name": "n", "labels": labels}}))])
}

#[test]
fn namespaces_enforce_and_warn() {
    let create = Write::create("", "pods");
    let host = json!({"metadata": {"name": "p"}, "spec": {"hostPID": true, "containers": [{"name": "a"}]}});
    let enforcing = cluster(json!({"pod-security.kubernetes.io/enforce": "baseline"}));
    expect![[r#"403 pods "p" is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#]]
        .assert_eq(&create.outcome(&enforcing, &host));
    let warning = cluster(
        json!({"pod-security.kubernetes.io/warn": "baseline", "pod-security.kubernetes.io/warn-version": "v1.30"}),
    );
    let (_, output) = create.run(&warning, &host).expect("admitted");
    assert_eq!(output.warnings, [r#"would violate PodSecurity "baseline:v1.30": host namespaces (hostPID=true)"#]);
    // Templates that violate the enforced level get a warning but are admitted.
    let deployment = json!({"metadata": {"name": "d"}, "spec": {"template": host}});
    let (_, output) = Write::create("apps", "deployments").run(&enforcing, &deployment).expect("admitted");
    assert_eq!(output.warnings, [r#"would violate PodSecurity "baseline:latest": host namespaces (hostPID=true)"#]);
}

#[test]
fn validates_labels_and_warns_about_existing_pods() {
    let namespace = |labels: Value| json!({"metadata": {"name": "n", "labels": labels}});
    let invalid =
        namespace(json!({"pod-security.kubernetes.io/enforce": "x", "pod-security.kubernetes.io/warn-version": "v2"}));
    expect![[r#"422 Namespace "n" is invalid: [metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: "x": must be one of privileged, baseline, restricted, metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: "v2": must be "latest" or "v1.x"]"#]]
        .assert_eq(&Write::create("", "namespaces").outcome(&Cluster::default(), &invalid));
    let pod =
        |name: &str| json!({"metadata": {"name": name, "namespace": "n"}, "spec": {"hostIPC": true, "containers": []}});
    let cluster = Cluster::with(&[("pods", pod("b")), ("pods", pod("a")), ("pods", pod("c"))]);
    let strict = namespace(json!({"pod-security.kubernetes.io/enforce": "baseline"}));
    let (_, output) = Write::update("", "namespaces", namespace(json!({}))).run(&cluster, &strict).expect("admitted");
    assert_eq!(
        output.warnings,
        [
            r#"existing pods in namespace "n" violate the new PodSecurity enforce level "baseline:latest""#,
            "a (and 2 other pods): host namespaces"
        ]
    );
}

fn host_pid_pod() -> Value {
    json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"hostPID": true, "runtimeClassName": "vm", "containers": [{"name": "a"}]}})
}

fn strict() -> Settings {
    let mut settings = Settings::default();
    let level = |level| LevelVersion { level, version: Version::Latest };
    settings.pod_security.defaults =
        Policy { enforce: level(Level::Baseline), audit: level(Level::Restricted), warn: level(Level::Privileged) };
    settings
}

#[test]
fn cluster_defaults_apply_to_unlabeled_namespaces() {
    let create = Write::create("", "pods");
    let classes = ("runtimeclasses", json!({"metadata": {"name": "vm"}}));
    let unlabeled = Cluster::with(std::slice::from_ref(&classes));
    let violates =
        r#"403 pods "p" is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostPID=true)"#;
    assert_eq!(create.outcome_with(&unlabeled, &host_pid_pod(), &strict()), violates);
    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    let privileged = Cluster::with(&[classes, ("namespaces", json!({"metadata": {"name": "n", "labels": labels}}))]);
    assert_eq!(create.outcome_with(&privileged, &host_pid_pod(), &strict()), "admitted");
}

#[test]
fn records_exemptions_and_violations_in_audit_annotations() {
    let unlabeled = Cluster::with(&[("runtimeclasses", json!({"metadata": {"name": "vm"}}))]);
    let audit = |change: &dyn Fn(&mut super::Settings)| {
        let mut settings = strict();
        change(&mut settings.pod_security);
        let (_, output) = Write::create("", "pods").run_with(&unlabeled, &host_pid_pod(), &settings).expect("admitted");
        output.audit.into_iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>()
    };
    let exempt = |reason: &str| [format!("pod-security.kubernetes.io/exempt={reason}")];
    assert_eq!(audit(&|config| config.exempt_namespaces = vec!["n".to_owned()]), exempt("namespace"));
    assert_eq!(audit(&|config| config.exempt_users = vec!["ann".to_owned()]), exempt("user"));
    assert_eq!(audit(&|config| config.exempt_runtime_classes = vec!["vm".to_owned()]), exempt("runtimeClass"));
    assert_eq!(
        audit(&|config| config.defaults = Policy::default()),
        ["pod-security.kubernetes.io/enforce-policy=privileged:latest"]
    );
    // A rejected request gets audit annotations too.
    let write = Write::create("", "pods");
    let object = host_pid_pod();
    let mut output = super::AdmissionOutput::default();
    let settings = strict().pod_security;
    super::validate(&write.request(&object), &object, &unlabeled, &settings, &mut output).expect_err("rejected");
    let keys: Vec<&str> = output.audit.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!(keys, ["pod-security.kubernetes.io/enforce-policy", "pod-security.kubernetes.io/audit-violations"]);
}

#[test]
fn warns_about_labels_on_exempt_namespaces() {
    let mut settings = Settings::default();
    settings.pod_security.exempt_namespaces = vec!["n".to_owned()];
    let namespace = |labels: Value| json!({"metadata": {"name": "n", "labels": labels}});
    let labels =
        json!({"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit-version": "v1.30"});
    let update = Write::update("", "namespaces", namespace(json!({})));
    let (_, output) = update.run_with(&Cluster::default(), &namespace(labels), &settings).expect("admitted");
    assert_eq!(
        output.warnings,
        [r#"namespace "n" is exempt from Pod Security, and the policy (enforce=baseline:latest) will be ignored"#]
    );
}

#[test]
fn rejects_pods_in_a_missing_namespace() {
    let write = Write::create("", "pods");
    let pod = minimal_pod();
    let settings = super::Settings::default();
    let mut output = super::AdmissionOutput::default();
    let outcome = super::validate(&write.request(&pod), &pod, &Cluster::default(), &settings, &mut output);
    assert_eq!(outcome.expect_err("rejected").message, r#"Internal error occurred: failed to lookup namespace "n""#);
}
