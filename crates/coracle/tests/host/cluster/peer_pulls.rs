//! Nodes that pull the same image download each layer from the registry once.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::host::{self, Host, IMAGE, TIMEOUT};

/// A store that is not the node's.
const BUILDER: &str = "--data-dir builder";
const SECRET: &str = r#""imagePullSecrets": [{"name": "login"}]"#;

/// A registry that needs a password, on the control plane's machine.
struct Registry<'a> {
    first: &'a Host,
    address: String,
}

#[test]
fn three_nodes_download_each_layer_once_and_the_registry_authorizes_each_pod() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "first")?, Host::new(&lab, "one")?, Host::new(&lab, "two")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([first, one, two]: &mut [Host; 3]) -> Result<()> {
    let address = format!("{}:5000", first.machine.address());
    let flags = format!("--foreground --insecure-registry {address}");
    let join = host::join_arguments(&first.start(&format!("init {flags}"), "--discovery-token-ca-cert-hash")?)?;
    for worker in [&mut *one, &mut *two] {
        worker.start(&format!("{join} {flags}"), "Ready after")?;
    }
    // User `me`, password `secret`.
    first.sh(r#"echo 'me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a' >htpasswd
        echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: ':5000'},
          auth: {htpasswd: {realm: test, path: $PWD/htpasswd}}}" >registry.yml"#)?;
    let mut server =
        first.machine.spawn("registry", first.machine.command("docker-registry").args(["serve", "registry.yml"]))?;
    server.wait_for_log("listening on", TIMEOUT)?;
    first.sh(&format!(
        "coracle image load image --name {IMAGE} {BUILDER}
         kubectl create secret docker-registry login --docker-server {address} --docker-username me --docker-password secret"
    ))?;
    let registry = Registry { first, address };
    daemon_set(&registry)?;
    digests_give_no_access(&registry, one)?;
    bad_peers(&registry, one, two)
}

fn daemon_set(registry: &Registry<'_>) -> Result<()> {
    let layers = registry.push("app")?;
    let image = registry.image("app");
    let set = format!(
        r#"{{"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {{"name": "app"}},
            "spec": {{"selector": {{"matchLabels": {{"a": "b"}}}}, "template": {{"metadata": {{"labels": {{"a": "b"}}}},
            "spec": {{{SECRET}, "containers": [{{"name": "c", "image": "{image}"}}]}}}}}}}}"#
    );
    registry.first.sh(&format!("echo '{set}' | kubectl create -f -"))?;
    registry.first.prints("kubectl get daemonset app -o jsonpath='{.status.numberReady}'", "3")?;
    ensure!(layers.len() == 2, "{layers:?}");
    layers.iter().try_for_each(|layer| registry.has_sent(layer, 1))?;
    registry.create_pod("stranger", "two", "app", false)?;
    registry.fails_with("stranger", "access denied")
}

/// A tenant's manifest that names the layer of a private image, and a worker that knows its digests.
fn digests_give_no_access(registry: &Registry<'_>, worker: &Host) -> Result<()> {
    let first = registry.first;
    let layers = registry.push("private")?;
    registry.runs("owner", "first", "private")?;
    first.sh(&format!(
        "cd registry/docker/registry/v2/repositories; cp -r private tenant; rm -r tenant/_layers/sha256/{}",
        layers[1]
    ))?;
    registry.create_pod("tenant", "one", "tenant", true)?;
    registry.fails_with("tenant", "not found")?;
    let id = first.sh("kubectl get pod owner -o jsonpath='{.status.containerStatuses[0].imageID}' | sed 's/.*://'")?;
    let curl = "curl -s --cacert data/pki/ca.crt --cert data/pki/kubelet-client-current.pem";
    for digest in [&id, &layers[1]] {
        let url = format!("https://{}:10250/images/layers?key=sha256:{digest}&layer=1", first.machine.address());
        worker.prints(&format!("{curl} '{url}'"), "no such image or blob")?;
    }
    // A later pull that the registry authorizes gets it from the node.
    registry.runs("second", "two", "private")?;
    registry.has_sent(&layers[1], 1)
}

fn bad_peers(registry: &Registry<'_>, one: &Host, two: &Host) -> Result<()> {
    let layers = registry.push("hidden")?;
    registry.runs("behind", "one", "hidden")?;
    one.sh("nft 'add table inet test; add chain inet test input { type filter hook input priority 0; }
        add rule inet test input tcp dport 10250 drop'")?;
    registry.runs("outside", "two", "hidden")?;
    // The first of this node's peers is silent, and the second has the image.
    registry.runs("last", "first", "hidden")?;
    registry.has_sent(&layers[1], 2)?;

    let layers = registry.push("damaged")?;
    registry.runs("intact", "two", "damaged")?;
    two.sh(&format!("printf X | dd of=data/node/images/blobs/sha256/{} bs=1 seek=20 conv=notrunc", layers[1]))?;
    registry.runs("repaired", "first", "damaged")?;
    registry.has_sent(&layers[1], 2)
}

impl Registry<'_> {
    fn image(&self, name: &str) -> String {
        format!("{}/{name}:1", self.address)
    }

    /// Pushes an image with a layer of its own, and returns the hex digests of its layers.
    fn push(&self, name: &str) -> Result<Vec<String>> {
        let local = format!("127.0.0.1:5000/{name}:1");
        let layers = self.first.sh(&format!(
            r#"printf 'FROM {IMAGE}\nCOPY <<E /text\n{name}\nE\n' | coracle build {BUILDER} -q -t {local} - >/dev/null
            coracle push {BUILDER} -q --creds me:secret {local} >/dev/null
            curl -s -u me:secret -H 'Accept: application/vnd.oci.image.manifest.v1+json' \
              http://127.0.0.1:5000/v2/{name}/manifests/1 | sed 's/.*"layers"//' | grep -oE '[0-9a-f]{{64}}'"#
        ))?;
        Ok(layers.lines().map(str::to_owned).collect())
    }

    /// Waits until the access log has `count` downloads of a blob.
    fn has_sent(&self, hex: &str, count: usize) -> Result<()> {
        let script = format!(r#"grep -c '"GET /v2/.*/blobs/sha256:{hex} HTTP/1.1" 20' registry.log"#);
        self.first.prints(&script, &count.to_string())
    }

    fn create_pod(&self, pod: &str, node: &str, name: &str, has_secret: bool) -> Result<()> {
        let secret = if has_secret { format!(", {SECRET}") } else { String::new() };
        let overrides = format!(r#"{{"spec": {{"nodeName": "{node}"{secret}}}}}"#);
        let run = format!("kubectl run {pod} --image {} --restart Never --overrides '{overrides}'", self.image(name));
        self.first.prints(&format!("{run} --command -- grep {name} /text"), &format!("pod/{pod} created"))
    }

    fn runs(&self, pod: &str, node: &str, name: &str) -> Result<()> {
        self.create_pod(pod, node, name, true)?;
        self.first.prints(&format!("kubectl get pod {pod} -o jsonpath='{{.status.phase}}'"), "Succeeded")?;
        // Not even the first attempt has failed.
        let failures = format!("kubectl get events -o name --field-selector involvedObject.name={pod},reason=Failed");
        self.first.prints(&failures, "")
    }

    fn fails_with(&self, pod: &str, message: &str) -> Result<()> {
        let waiting = format!("kubectl get pod {pod} -o jsonpath='{{.status.containerStatuses[0].state.waiting}}'");
        self.first.prints(&format!("{waiting} | grep -o '{message}' | head -n 1"), message)
    }
}
