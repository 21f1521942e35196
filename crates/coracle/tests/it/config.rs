//! Tests of the configuration file and of `coracle kubeconfig` with a running control plane.

use crate::no_node::TestDir;

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn a_cluster_runs_from_files_as_they_were_saved() -> anyhow::Result<()> {
    let dir = TestDir::new();
    let policy = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Metadata}]\n---\n";
    std::fs::write(dir.path("policy.yaml"), utf16(policy))?;
    std::fs::write(dir.path("kubeconfig"), utf16("kind: Config\nclusters: [{name: other}]\n---\n"))?;
    let file = "audit-policy-file: policy.yaml\naudit-log-path: audit.log\nevent-ttl: 2h\nlisten: 192.0.2.1:1\n";
    std::fs::write(dir.path("config.yaml"), utf16(file))?;

    let dry_run = "up --config config.yaml --no-node --data-dir data --dry-run";
    dir.fails(dry_run, "not an address of this host");
    dir.fails(&format!("{dry_run} --listen 127.0.0.1:0 --authorization-config policy.yaml"), "--authorization-config");
    let dry = dir.succeeds(&format!("{dry_run} --listen 127.0.0.1:0 --feature-gates KubeletPSI=false"));
    assert!(dry.contains("KubeletPSI=false has no effect"), "{dry}");
    assert!(dry.contains("config.yaml:3") && !dir.path("data").exists(), "{dry}");
    dir.fails("up --config config.yaml --no-node --data-dir data --dry-run --pod-cidr 10.96.0.0/24", "overlap");
    let (succeeded, output) =
        dir.coracle("up --no-node --data-dir data --dry-run --listen 127.0.0.1:0 --cri-socket unix:///absent.sock");
    assert!(!succeeded && output.contains("absent.sock: No such file"), "{output}");
    dir.fails("config show up --node-name Upper", "--node-name \"Upper\"");
    dir.fails("config show up --max-pods 254 --pod-cidr 10.244.0.0/24", "has addresses for 253 pods");
    dir.fails("config show init --audit-policy-file config.yaml", "--audit-policy-file");
    assert!(dir.succeeds("config show init --audit-webhook-config-file absent").contains("were not all checked"));

    let _running = dir.start_with(&dir.path("data"), &["--config", &dir.path("config.yaml").to_string_lossy()]);
    assert!(dir.path("audit.log").exists());
    let shown = dir.succeeds("config show");
    let has = |start: &str, end: &str| shown.lines().any(|line| line.starts_with(start) && line.ends_with(end));
    assert!(has("event-ttl: \"2h\"", "config.yaml:3") && has("listen: \"127.0.0.1:0\"", "command line"), "{shown}");
    assert!(has("service-cidr: ", "cluster.json") && !shown.contains("has changed"), "{shown}");
    assert!(dir.kubectl(&["get", "--raw", "/flagz"]).contains("event-ttl"));
    std::fs::write(dir.path("config.yaml"), "event-tll: 3h")?;
    assert!(dir.succeeds("config show").contains("has changed since it started"));
    dir.fails(
        "config show --config config.yaml",
        r#"config.yaml:1: unknown key "event-tll": the nearest is "event-ttl""#,
    );

    let kubeconfig = std::fs::read_to_string(dir.path("kubeconfig"))?;
    assert!(kubeconfig.contains("name: other"), "{kubeconfig}");
    for saved in [utf16(&kubeconfig), format!("{kubeconfig}---\n").into_bytes()] {
        std::fs::write(dir.path("saved"), saved)?;
        dir.succeeds("kubectl --kubeconfig saved get namespaces");
    }
    issues_kubeconfigs(&dir)?;
    a_dry_run_tries_the_key_on_the_store(&dir)
}

fn a_dry_run_tries_the_key_on_the_store(dir: &TestDir) -> anyhow::Result<()> {
    let dry_run = "up --no-node --data-dir data --dry-run";
    dir.succeeds("kubectl -n kube-public create secret generic a --from-literal a=b");
    dir.succeeds(dry_run);

    std::fs::write(dir.path("data/pki/encryption.key"), format!("{}=\n", "A".repeat(43)))?;
    dir.fails(dry_run, "start once with --accept-data-loss");
    dir.succeeds(&format!("{dry_run} --accept-data-loss"));
    Ok(())
}

#[test]
fn a_command_of_kubeadm_upgrade_names_its_counterpart() {
    let (succeeded, output) = TestDir::new().coracle("upgrade plan");
    assert!(
        !succeeded && output.contains("only kubeadm has `upgrade plan`") && output.contains("--dry-run"),
        "{output}"
    );
}

#[test]
fn a_start_that_drops_a_protection_says_so() {
    let dir = TestDir::new();
    drop(dir.start_with(&dir.path("data"), &["--anonymous-auth=false"]));
    let warning = "the last start had --anonymous-auth=false, and this one does not";
    // This start fails, so it does not become the last one.
    let (succeeded, output) = dir.coracle("up --no-node --data-dir data --pod-cidr 10.96.0.0/24");
    assert!(!succeeded && output.contains(warning), "{output}");
    assert!(dir.succeeds("up --no-node --data-dir data --dry-run").contains(warning));
    assert!(!dir.succeeds("up --no-node --data-dir data --dry-run --anonymous-auth=false").contains("last start"));

    let init = "init --no-node --data-dir data --dry-run";
    let kubeconfig = dir.path("kubeconfig");
    let remedy = format!("coracle {init} --kubeconfig={} --anonymous-auth=false", kubeconfig.display());
    let (succeeded, output) = dir.coracle(init);
    assert!(!succeeded && output.contains(&remedy), "{output}");

    std::fs::write(dir.path("data/flags.json"), "{").expect("damage the record");
    assert!(dir.succeeds("up --no-node --data-dir data --dry-run").contains("flags.json is unreadable"));
}

#[test]
fn the_address_of_a_failed_start_is_not_kept() {
    let dir = TestDir::new();
    drop(dir.start(&dir.path("data")));
    let (succeeded, output) = dir.coracle("up --no-node --data-dir data --listen 192.0.2.1:7000");
    assert!(!succeeded && output.contains("not an address of this host"), "{output}");

    let shown = dir.succeeds("config show --data-dir data");
    assert!(shown.contains("listen: \"127.0.0.1:"), "{shown}");
}

fn issues_kubeconfigs(dir: &TestDir) -> anyhow::Result<()> {
    let issue = |flags: &str| {
        let output = dir.succeeds(&format!("kubeconfig {flags}"));
        let (file, messages) = output.split_once("coracle: the certificate").unwrap_or_default();
        std::fs::write(dir.path("issued"), file).map(|()| (file.to_owned(), messages.to_owned()))
    };
    let (file, messages) = issue("--data-dir data")?;
    assert!(messages.contains("only this machine") && !file.contains("dataDir"), "{file}{messages}");
    dir.succeeds("kubectl --kubeconfig issued get secrets");

    let (_, messages) = issue("--user jane --group a,b --group c --ttl 1h -n kube-public")?;
    let expires: jiff::Timestamp = messages.split_whitespace().nth(4).unwrap_or_default().parse()?;
    assert!(expires <= jiff::Timestamp::now() + jiff::SignedDuration::from_hours(1), "{expires}");
    dir.fails("kubectl --kubeconfig issued get secrets", r#"User "jane" cannot list resource "secrets""#);
    dir.succeeds("kubectl -n kube-public create rolebinding c --clusterrole cluster-admin --group c");
    coracle_testkit::wait_for("the group's rights", std::time::Duration::from_secs(60), || {
        dir.coracle("kubectl --kubeconfig issued get secrets").0.then_some(())
    });

    let (file, _) = issue("--server tunnel.example:7443")?;
    assert!(file.contains("https://tunnel.example:7443") && file.contains("tls-server-name: kubernetes"), "{file}");
    dir.fails("kubeconfig --ttl 0", "every certificate expires");
    Ok(())
}
