//! The metrics that the standard alerts read count what upstream's count.

use std::net::TcpListener;
use std::time::Duration;

use coracle_json::{Value, json};
use coracle_testkit::{coracle_binary, isolated_command, wait_for};

use crate::no_node::TestDir;

const WAIT_MAX: Duration = Duration::from_secs(60);

#[test]
fn each_request_is_counted_while_its_resource_exists() -> std::io::Result<()> {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));

    let certificates = || sum(&dir, "apiserver_client_certificate_expiration_seconds_count", "");
    let before = certificates();
    dir.succeeds(&format!(
        "kubectl get --ignore-not-found secrets {}",
        String::from_iter((0..40).map(|n| format!("s{n} "))).trim()
    ));
    assert!(certificates() >= before + 40);

    counts_a_request_whose_client_has_gone(&dir)?;
    forgets_a_deleted_crd(&dir)
}

fn counts_a_request_whose_client_has_gone(dir: &TestDir) -> std::io::Result<()> {
    let webhook = TcpListener::bind("127.0.0.1:0")?;
    webhook.set_nonblocking(true)?;
    let url = format!("https://{}", webhook.local_addr()?);
    // One that fails open is not probed, so only the request connects to it.
    create(
        dir,
        &json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "slow"}, "webhooks": [{"name": "slow.shop.test", "sideEffects": "None", "timeoutSeconds": 30,
            "admissionReviewVersions": ["v1"], "clientConfig": {"url": url}, "failurePolicy": "Ignore",
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}]}]}),
    )?;

    let mut client = isolated_command(coracle_binary())
        .args(["kubectl", "create", "secret", "generic", "a", "--kubeconfig"])
        .arg(dir.path("kubeconfig"))
        .spawn()?;
    let _call = wait_for("the call of the webhook", WAIT_MAX, || webhook.accept().ok());
    client.kill()?;
    client.wait()?;

    for family in ["apiserver_request_total", "apiserver_request_terminations_total"] {
        wait_for(family, WAIT_MAX, || sum(dir, &format!("{family}{{code=\"504\""), "secrets") == 1);
    }
    Ok(())
}

fn forgets_a_deleted_crd(dir: &TestDir) -> std::io::Result<()> {
    create(
        dir,
        &json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.shop.test"}, "spec": {"group": "shop.test", "scope": "Cluster",
            "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}}),
    )?;
    let requests = || sum(dir, "apiserver_request_total", "things");
    wait_for("a counted request", WAIT_MAX, || dir.coracle("kubectl get things").0 && requests() > 0);

    dir.succeeds("kubectl delete crd things.shop.test");
    wait_for("the end of the series", WAIT_MAX, || requests() == 0);
    Ok(())
}

fn create(dir: &TestDir, object: &Value) -> std::io::Result<()> {
    std::fs::write(dir.path("object.json"), object.to_string())?;
    dir.succeeds("kubectl create -f object.json");
    Ok(())
}

/// Adds up the series that begin with `start` and contain `part`.
fn sum(dir: &TestDir, start: &str, part: &str) -> u64 {
    let metrics = dir.kubectl(&["get", "--raw", "/metrics"]);
    let series = metrics.lines().filter(|line| line.starts_with(start) && line.contains(part));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}
