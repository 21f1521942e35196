//! Tests of the kubeconfigs that `up` writes and `coracle kubectl` reads.

use coracle_testkit::{coracle_binary, isolated_command};

use crate::no_node::TestDir;

#[test]
fn a_kubeconfig_without_a_ca_trusts_the_roots_of_the_host() -> anyhow::Result<()> {
    let dir = TestDir::new();
    let _running = dir.start(&dir.path("data"));
    let mut kubeconfig = std::fs::read_to_string(dir.path("kubeconfig"))?;
    kubeconfig = kubeconfig.split_inclusive('\n').filter(|line| !line.contains("certificate-authority")).collect();
    std::fs::write(dir.path("public"), kubeconfig)?;

    let is_trusted = |variable: &str, path: &str| {
        let mut kubectl = isolated_command(coracle_binary());
        kubectl.args(["kubectl", "get", "--raw", "/version"]).env("KUBECONFIG", dir.path("public"));
        kubectl.env(variable, dir.path(path)).output().expect("run").status.success()
    };
    assert!(is_trusted("SSL_CERT_FILE", "data/pki/ca.crt"));
    assert!(is_trusted("SSL_CERT_DIR", "data/pki"));
    assert!(!is_trusted("SSL_CERT_FILE", "absent"));
    Ok(())
}
