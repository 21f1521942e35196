//! Images that were built on one machine, in pods on the others.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::host::{self, Host, IMAGE};

const DATA: &str = "--data-dir data";

#[test]
fn built_images_reach_the_nodes_that_have_pods_for_them() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "worker")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, worker]: &mut [Host; 2]) -> Result<()> {
    let join = host::join_arguments(&first.start("init --foreground", "--discovery-token-ca-cert-hash")?)?;
    worker.start(&format!("{join} --foreground --kubeconfig node.conf"), "Ready after")?;
    // Only the certificate makes a control plane, so this must change nothing.
    first.sh("kubectl label node worker node-role.kubernetes.io/control-plane=")?;
    first.load_image()?;
    let one = build(first, "app:1", "one")?;
    runs(first, ("one", "worker", "app:1"), "one")?;
    build(first, "app:1", "two")?;
    runs(first, ("two", "worker", "app:1"), "two")?;
    // A copy that a command has used still follows the control plane back to an older image.
    worker.sh(&format!("coracle run {DATA} --rm --network none app:1 true"))?;
    first.sh(&format!("coracle tag {DATA} {one} app:1"))?;
    runs(first, ("back", "worker", "app:1"), "one")?;
    worker_reads_only_the_images_of_its_pods(first, worker)?;
    private_images_stay(first, worker)?;

    // What a worker has under a name means nothing elsewhere, until an administrator fetches it.
    let id = build(worker, "theirs:1", "three")?;
    is_missing(first, ("early", "first", "theirs:1"))?;
    first.fails(&format!("coracle image fetch {DATA} --id 0123456789 worker theirs:1"), "not 0123456789")?;
    first.fails(&format!("coracle image fetch {DATA} worker app:1"), "has no image app:1")?;
    worker.fails(&format!("coracle image fetch {DATA} first app:1"), "run this on a control plane")?;
    first.sh(&format!("coracle image fetch {DATA} --id {id} worker theirs:1"))?;
    runs(first, ("three", "first", "theirs:1"), "three")?;

    // The receiver checks what it gets.
    build(first, "damaged:1", "four")?;
    first.sh("cd data/node/images/blobs/sha256; for blob in $(ls -t | head -n 3); do
        if gzip -t <$blob 2>/dev/null; then printf damaged | dd of=$blob bs=1 seek=20 conv=notrunc; fi; done")?;
    create(first, ("damaged", "worker", "damaged:1"))?;
    first.prints(
        &format!("{} | grep -o 'does not match its digest'", waiting("damaged", "message")),
        "does not match its digest",
    )
}

/// Builds an image that prints `text`, and returns its ID.
fn build(host: &Host, name: &str, text: &str) -> Result<String> {
    let base = if host.machine.name() == "first" { IMAGE } else { "app:1" };
    host.sh(&format!("printf 'FROM {base}\\nCOPY <<E /text\\n{text}\\nE\\n' | coracle build {DATA} -q -t {name} -"))
}

fn create(first: &Host, (pod, node, image): (&str, &str, &str)) -> Result<()> {
    let run = format!("kubectl run {pod} --image {image} --image-pull-policy Never --restart Never");
    let overrides = format!(r#"{{"spec": {{"nodeName": "{node}"}}}}"#);
    first.prints(&format!("{run} --overrides '{overrides}' --command -- cat /text"), &format!("pod/{pod} created"))
}

fn runs(first: &Host, pod: (&str, &str, &str), text: &str) -> Result<()> {
    create(first, pod)?;
    first.prints(&format!("kubectl logs {}", pod.0), text)
}

fn waiting(pod: &str, field: &str) -> String {
    format!("kubectl get pod {pod} -o jsonpath='{{.status.containerStatuses[0].state.waiting.{field}}}'")
}

fn is_missing(first: &Host, pod: (&str, &str, &str)) -> Result<()> {
    create(first, pod)?;
    first.prints(&waiting(pod.0, "reason"), "ErrImageNeverPull")
}

/// Requests a path below `/images` of the control plane's kubelet as the worker, and returns the status.
fn status(first: &Host, worker: &Host, path: &str) -> Result<String> {
    let url = format!("https://{}:10250/images/{path}", first.machine.address());
    let curl =
        "curl -s -o /dev/null -w '%{http_code}' --cacert data/pki/ca.crt --cert data/pki/kubelet-client-current.pem";
    worker.sh(&format!("{curl} '{url}'"))
}

fn worker_reads_only_the_images_of_its_pods(first: &Host, worker: &Host) -> Result<()> {
    let other = build(first, "other:1", "other")?;
    let own = first.sh(&format!("coracle image inspect {DATA} -f '{{{{.Id}}}}' app:1"))?;
    runs(first, ("elsewhere", "first", "other:1"), "other")?;
    let uid = first.sh("kubectl get node worker -o jsonpath='{.metadata.uid}'")?;
    let mirror = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: mirror, finalizers: [a.test/kept], \
         annotations: {{kubernetes.io/config.mirror: a}}, \
         ownerReferences: [{{apiVersion: v1, kind: Node, name: worker, uid: {uid}, controller: true}}]}}, \
         spec: {{nodeName: worker, containers: [{{name: c, image: \"other:1\"}}]}}}}"
    );
    worker.sh(&format!("echo '---\n{mirror}' | kubectl --kubeconfig node.conf create --validate=false -f -"))?;
    for (path, expected) in [
        ("name?image=app:1&pod=default/two".to_owned(), "200"),
        (format!("blobs/{own}?image=app:1&pod=default/two"), "200"),
        (format!("blobs/{other}?image=app:1&pod=default/two"), "404"),
        (format!("blobs/{other}?image=other:1&pod=default/two"), "404"),
        ("name?image=other:1".to_owned(), "404"),
        ("name?image=other:1&pod=default/elsewhere".to_owned(), "404"),
        ("name?image=other:1&pod=default/mirror".to_owned(), "404"),
    ] {
        let found = status(first, worker, &path)?;
        ensure!(found == expected, "{path}: {found}");
    }
    let anonymous = format!("curl -sk 'https://{}:10250/images/name?image=app:1'", first.machine.address());
    worker.prints(&anonymous, "Unauthorized")
}

/// An image that a pod's secret has pulled stays on its node, even after a command has pinned it.
fn private_images_stay(first: &Host, worker: &Host) -> Result<()> {
    const NAME: &str = "127.0.0.1:5000/private:1";
    // User `me`, password `secret`.
    first.sh(r#"echo 'me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a' >htpasswd
        echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: '127.0.0.1:5000'},
          auth: {htpasswd: {realm: test, path: $PWD/htpasswd}}}" >registry.yml"#)?;
    let _registry =
        first.machine.spawn("registry", first.machine.command("docker-registry").args(["serve", "registry.yml"]))?;
    build(first, NAME, "private")?;
    first.prints(&format!("coracle push {DATA} -q --creds me:secret {NAME}"), NAME)?;
    let overrides = r#"{"spec": {"nodeName": "first", "imagePullSecrets": [{"name": "login"}]}}"#;
    first.sh(&format!(
        "coracle rmi {DATA} {NAME}
         kubectl create secret docker-registry login --docker-server 127.0.0.1:5000 --docker-username me --docker-password secret
         kubectl run owner --image {NAME} --restart Never --overrides '{overrides}' --command -- cat /text"
    ))?;
    first.prints("kubectl logs owner", "private")?;
    first.sh(&format!("coracle tag {DATA} {NAME} {NAME}"))?;
    is_missing(first, ("stranger", "worker", NAME))?;
    let found = status(first, worker, &format!("name?image={NAME}&pod=default/stranger"))?;
    ensure!(found == "404", "the private image is offered: {found}");
    Ok(())
}
