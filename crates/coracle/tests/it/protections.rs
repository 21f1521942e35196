//! A protection in a file or a flag is in force, also in a cluster that comes from a backup.

use std::io::Result;

use coracle_client::{Client, Kubeconfig};
use coracle_testkit::wait_for;

use crate::backup::{TIMEOUT, unpack_directory};
use crate::no_node::TestDir;

const ADMISSION: &str = "{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [
    {name: PodNodeSelector, path: selector.yaml}, {name: PodSecurity, configuration: {defaults: {enforce: baseline},
      apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration}}]}";
/// Upstream reads this key in any letter case.
const SELECTOR: &str = "PodNodeSelectorPluginConfig: {clusterDefaultNodeSelector: pool=tenants}";

#[track_caller]
fn check_admission(dir: &TestDir) {
    wait_for("the ServiceAccount", TIMEOUT, || dir.coracle("kubectl get serviceaccount default").0.then_some(()));
    let run = "kubectl run a --image=a --dry-run=server -o jsonpath={.spec.nodeSelector.pool}";
    assert_eq!(dir.succeeds(run), "tenants");
    dir.fails(&format!("{run} --privileged"), "violates PodSecurity");
}

#[test]
fn a_restored_cluster_keeps_its_protections_and_leaves_the_originals_backups_alone() -> Result<()> {
    let dir = TestDir::new();
    std::fs::create_dir(dir.path("etc"))?;
    std::fs::write(dir.path("etc/admission.yaml"), ADMISSION)?;
    std::fs::write(dir.path("etc/selector.yaml"), SELECTOR)?;
    let flag = |name: &str, path: &str| format!("--{name}={}", dir.path(path).display());

    let file = flag("admission-control-config-file", "etc/admission.yaml");
    let original = dir.start_with(
        &dir.path("data"),
        &[&file, "--enable-admission-plugins=PodNodeSelector", &flag("backup-to", "elsewhere")],
    );
    check_admission(&dir);
    dir.succeeds("backup --data-dir data --file saved");
    unpack_directory(&dir, "directory");
    drop(original);
    std::fs::remove_dir_all(dir.path("etc"))?;

    let from = flag("from", "saved");
    for (data, flags) in [("copy", &[from.as_str()][..]), ("copy", &[]), ("directory", &[])] {
        std::fs::remove_file(dir.path("kubeconfig"))?;
        let _running = dir.start_with(&dir.path(data), flags);
        check_admission(&dir);
        let shown = dir.succeeds(&format!("config show --data-dir {data}"));
        assert!(shown.contains("restored-settings/config.yaml") && !shown.contains("elsewhere"), "{shown}");
    }
    Ok(())
}

#[test]
fn a_token_that_a_restore_has_replaced_stays_revoked() -> Result<()> {
    let dir = TestDir::new();
    let flag = |name: &str, path: &str| format!("--{name}={}", dir.path(path).display());
    let accepts = |token: &str| {
        let server = dir.kubectl(&["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
        let anonymous = "--kubeconfig /dev/null --insecure-skip-tls-verify";
        dir.coracle(&format!("kubectl get --raw /api {anonymous} --server {server} --token {token}")).0
    };

    std::fs::write(dir.path("tokens.csv"), "leaked,ada,1")?;
    let original = dir.start_with(&dir.path("data"), &[&flag("token-auth-file", "tokens.csv")]);
    assert!(accepts("leaked"));
    dir.succeeds("backup --data-dir data --file saved");
    drop(original);

    std::fs::write(dir.path("tokens.csv"), "fresh,ada,1")?;
    std::fs::remove_file(dir.path("kubeconfig"))?;
    let restored = dir.start_with(&dir.path("copy"), &[&flag("from", "saved"), &flag("token-auth-file", "tokens.csv")]);
    assert!(accepts("fresh") && !accepts("leaked"));
    drop(restored);

    let _running = dir.start(&dir.path("copy"));
    assert!(!accepts("leaked"));
    Ok(())
}

#[test]
fn a_restored_cluster_writes_to_the_originals_place_for_backups_only_after_a_flag_has_named_it() -> Result<()> {
    let dir = TestDir::new();
    let flag = |name: &str, path: &str| format!("--{name}={}", dir.path(path).display());
    std::fs::write(dir.path("config.yaml"), format!("backup-to: {}", dir.path("shared").display()))?;
    let config = flag("config", "config.yaml");
    let original = dir.start_with(&dir.path("data"), &[&config]);
    dir.succeeds("backup --data-dir data --file saved");
    drop(original);
    std::fs::remove_file(dir.path("kubeconfig"))?;

    let status = || dir.coracle("status --data-dir copy").1;
    let from = flag("from", "saved");
    for flags in [&[config.as_str(), from.as_str(), "--backup-interval=1s"][..], &[&config], &[]] {
        let running = dir.start_with(&dir.path("copy"), flags);
        wait_for("the warning", TIMEOUT, || status().find("automatic backups are off"));
        drop(running);
        // The next start must find that out again.
        std::fs::remove_file(dir.path("copy/backups/status.json"))?;
    }
    assert!(!dir.path("shared").exists());

    let _running = dir.start_with(&dir.path("copy"), &[&config, &flag("backup-to", "shared")]);
    wait_for("a backup", TIMEOUT, || status().find("/shared/"));
    assert!(!status().contains("backups are off") && !dir.path("copy/restored-settings/original-backup-to").exists());
    Ok(())
}

/// Components and webhooks make their clients in this way.
#[tokio::test]
async fn a_client_acts_as_the_user_that_its_kubeconfig_impersonates() -> anyhow::Result<()> {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    let mut kubeconfig = Kubeconfig::load(&dir.path("kubeconfig"))?;
    kubeconfig.users[0].body.get_mut("user").expect("a user")["as"] = "nobody".into();

    let client = Client::connect(kubeconfig.client_config(None, &dir.path(""))?, "test")?;
    let error = client.get("/api/v1/nodes").await.expect_err("forbidden").to_string();
    assert!(error.contains("User \"nobody\" cannot list"), "{error}");
    Ok(())
}
