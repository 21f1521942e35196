//! No failure of the control plane is silent.

use std::time::Duration;

use coracle_json::json;
use coracle_testkit::wait_for;
use jiff::{SignedDuration, Timestamp};

use crate::no_node::{Running, TestDir};

const WAIT_MAX: Duration = Duration::from_secs(120);

/// A control plane whose output is kept.
struct Logged {
    process: Running,
    dir: TestDir,
}

impl Logged {
    fn begin(dir: TestDir, fault: &str, arguments: &[&str]) -> Self {
        let log = std::fs::File::create(dir.path("log")).expect("create the log");
        let mut command = dir.up(&dir.path("data"));
        command.args(arguments).env("CORACLE_TEST_FAULT", fault).stdout(log.try_clone().expect("log")).stderr(log);
        Self { process: Running(command.spawn().expect("run")), dir }
    }

    fn start(fault: &str, arguments: &[&str]) -> Self {
        let logged = Self::begin(TestDir::new(), fault, arguments);
        logged.wait_for_log("Ready after");
        logged
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path("log")).expect("read the log")
    }

    /// Returns the first line with `text`.
    fn wait_for_log(&self, text: &str) -> String {
        wait_for(text, WAIT_MAX, || self.log().lines().find(|line| line.contains(text)).map(str::to_owned))
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no fault injection")]
fn a_failed_task_ends_the_process() {
    for fault in [
        "panic:store-writer",
        "panic:API server",
        "panic:CRD finalizer",
        "panic:Pod informer",
        "panic:controller manager",
        "panic:serviceaccount-controller reconcile",
        "panic:scheduler",
        "panic:certificate renewal",
        "return:garbage collector",
    ] {
        let mut up = Logged::begin(TestDir::new(), fault, &[]);
        let status = wait_for(fault, WAIT_MAX, || up.process.0.try_wait().expect("wait"));
        let (kind, task) = fault.split_once(':').expect("a fault");
        let what = if kind == "panic" { "panicked: injected by a test" } else { "ended unexpectedly" };
        let log = up.log();
        assert!(status.code() == Some(70) && log.contains(&format!("task \"{task}\" {what}")), "{status}: {log}");
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no fault injection")]
fn a_panic_in_a_request_fails_only_that_request() {
    // Lists run in tasks of their own.
    let up = Logged::begin(TestDir::new(), "panic:API request", &["--no-controllers", "--no-scheduler"]);
    wait_for("a list that fails", WAIT_MAX, || up.dir.kubectl(&["get", "namespaces"]).contains("InternalError"));
    up.wait_for_log("a task panicked");
    assert!(up.dir.kubectl(&["get", "--raw", "/api/v1/namespaces/default"]).contains("Active"));
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build has no fault injection")]
fn a_stuck_loop_fails_liveness_but_not_readiness() {
    let up = Logged::start("stall:deployment-controller", &[]);
    for path in ["/livez/loops", "/healthz/loops"] {
        wait_for(path, WAIT_MAX, || up.dir.kubectl(&["get", "--raw", path]).contains("has made no progress"));
    }
    assert!(up.dir.kubectl(&["get", "--raw", "/livez"]).contains("[-]loops failed"));
    assert!(up.dir.kubectl(&["get", "componentstatus", "controller-manager"]).contains("Unhealthy"));
    assert_eq!(up.dir.kubectl(&["get", "--raw", "/readyz"]).trim(), "ok");
}

#[test]
fn an_object_over_budget_is_set_aside_until_it_changes() {
    let up = Logged::start("", &[]);
    let file = up.dir.path("endpoints.json");
    let subset = |port: u16| json!({"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": port}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "wide"},
        "spec": {"clusterIP": "None"}});
    // Each subset is mirrored to a slice of its own, with a copy of the annotations.
    let subsets = Vec::from_iter((1..=2000).map(subset));
    let endpoints = json!({"apiVersion": "v1", "kind": "Endpoints", "subsets": subsets,
        "metadata": {"name": "wide", "annotations": {"note": "x".repeat(250_000)}}});
    for object in [service, endpoints] {
        std::fs::write(&file, object.to_string()).expect("write the manifest");
        let output = up.dir.kubectl(&["create", "-f", &file.to_string_lossy()]);
        assert!(output.contains("wide created"), "{output}");
    }

    up.wait_for_log("an object is set aside");
    wait_for("the explanation", WAIT_MAX, || up.dir.coracle("why endpoints/wide").1.contains("is set aside"));

    let patch = json!({"subsets": [subset(1)]}).to_string();
    up.dir.kubectl(&["patch", "endpoints", "wide", "--type=merge", "-p", &patch]);
    wait_for("the slice", WAIT_MAX, || up.dir.kubectl(&["get", "endpointslices"]).contains("192.0.2.1"));
}

#[test]
fn a_controller_whose_writes_fail_warns_and_records_an_event() {
    let up = Logged::start("", &[]);
    let apply = |kind: &str, spec| {
        let group = if kind == "Service" { "v1" } else { "admissionregistration.k8s.io/v1" };
        let object = json!({"apiVersion": group, "kind": kind, "metadata": {"name": "blocked"}, "spec": spec});
        let file = up.dir.path("object.json");
        std::fs::write(&file, object.to_string()).expect("write the manifest");
        let output = up.dir.kubectl(&["apply", "-f", &file.to_string_lossy()]);
        assert!(output.contains("created"), "{output}");
    };
    let rule =
        json!({"apiGroups": ["*"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["endpointslices"]});
    let validations = json!([{"expression": "false", "message": "no-slices"}]);
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": validations});
    apply("ValidatingAdmissionPolicy", policy);
    apply("ValidatingAdmissionPolicyBinding", json!({"policyName": "blocked", "validationActions": ["Deny"]}));
    apply("Service", json!({"selector": {"app": "a"}, "ports": [{"port": 80}]}));

    wait_for("the event", WAIT_MAX, || {
        let events = up.dir.kubectl(&["get", "events"]);
        events.lines().any(|line| line.contains("FailedToUpdateEndpointSlices") && line.contains("no-slices"))
    });
    let warning = up.wait_for_log("reconcile keeps failing");
    assert!(["WARN", "default/blocked", "no-slices"].iter().all(|part| warning.contains(part)), "{warning}");
}

#[test]
fn a_ca_from_a_clock_that_was_ahead_works_or_is_reported() {
    let dir = TestDir::new();
    drop(dir.start(&dir.path("data")));
    let own = std::fs::read_to_string(dir.path("data/pki/ca.crt")).expect("read the CA");
    assert!(coracle_pki::certificate_info(&own).expect("CA").not_before.to_string().starts_with("1970"));

    let ahead = SignedDuration::from_hours(10);
    let (_, ca) = coracle_pki::Authority::create("kubernetes", Timestamp::now() + ahead, ahead).expect("CA");
    std::fs::write(dir.path("data/pki/ca.crt"), ca.cert_pem).expect("write the CA");
    std::fs::write(dir.path("data/pki/ca.key"), ca.key_pem).expect("write the key");
    let warning = Logged::begin(dir, "", &[]).wait_for_log("ca.crt is not yet valid");
    assert!(warning.contains("If the clock is wrong, correct it"), "{warning}");
}

#[test]
fn a_crash_does_not_expire_a_renewed_lease() {
    let dir = TestDir::new();
    let running = dir.start(&dir.path("data"));
    let lease = r#"{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "operator"}, "spec": {"holderIdentity": "a"}}"#;
    std::fs::write(dir.path("lease.json"), lease).expect("write");
    dir.succeeds("kubectl create -f lease.json");
    for second in 1..=3 {
        dir.succeeds(&format!(
            r#"kubectl patch lease operator -p {{"spec":{{"renewTime":"2026-01-01T00:00:0{second}.000000Z"}}}}"#
        ));
    }
    assert!(dir.path("data/store/unsynced").exists(), "the renewals were synced");

    drop(running);
    let _running = dir.start(&dir.path("data"));
    assert_eq!(dir.succeeds("kubectl get lease operator -o jsonpath={.spec.renewTime}"), "2026-01-01T00:00:03.000000Z");
}
