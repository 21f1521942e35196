//! Private registries, node credentials and `coracle image`, with the real binary.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use coracle_testkit::{
    Cluster, Kubectl, Options, Registry, busybox_files, coracle_binary, isolated_command, wait_for, write_layout,
};

const LIMIT: Duration = Duration::from_secs(180);

fn options(arguments: &[&str], home: &Path) -> Options {
    Options {
        binary: coracle_binary().into(),
        pod_cidr: "10.231.7.0/24".to_owned(),
        service_cidr: "10.131.0.0/16".to_owned(),
        arguments: arguments.iter().map(ToString::to_string).collect(),
        environment: vec![("HOME".to_owned(), home.display().to_string())],
    }
}

/// Runs a shell script in `dir`, with `image COMMAND` standing for `coracle image COMMAND` on the cluster.
fn shell(cluster: &Cluster, dir: &Path, script: &str) -> Result<String, String> {
    let binary = coracle_binary();
    let data_dir = cluster.data_dir();
    let script = format!("image() {{ {binary} image \"$@\" --data-dir {}; }}\n{script}", data_dir.display());
    let mut command = isolated_command("bash");
    command.args(["-ec", &script]).current_dir(dir).env("DOCKER_CONFIG", dir.join("caller")).stdin(Stdio::null());
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn run_pod(kubectl: &Kubectl, name: &str, image: &str, spec: &str) {
    kubectl.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\n\
         spec: {{restartPolicy: Never, containers: [{{name: main, image: '{image}', command: ['true']}}], {spec}}}"
    ));
}

fn expect_success(kubectl: &Kubectl, name: &str) {
    kubectl.wait(&format!("pod/{name}"), ".status.phase", "Succeeded", LIMIT);
}

fn expect_denial(kubectl: &Kubectl, name: &str) {
    let message = || kubectl.value(&format!("pod/{name}"), ".status.containerStatuses[0].state.waiting.message");
    wait_for("a denied pull", LIMIT, || message().contains("pull access denied").then_some(()));
    let _ = kubectl.ok(&["delete", "pod", name, "--wait=false"]);
}

/// Writes two credential providers: one for the repository `node`, and one for `account` that needs an annotation.
fn write_providers(dir: &Path, server: &str) {
    let response = format!(
        r#"{{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse",
        "cacheKeyType": "Image", "auth": {{"{server}": {{"username": "me", "password": "secret"}}}}}}"#
    );
    let mut config = "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n".to_owned();
    let attributes = "tokenAttributes: {serviceAccountTokenAudience: registry, requireServiceAccount: true, \
                      cacheType: ServiceAccount, requiredServiceAccountAnnotationKeys: [example.test/role]}";
    for (name, extra, expected) in [("node", "", "Request"), ("account", attributes, "serviceAccountToken")] {
        config += &format!(
            "- {{name: {name}, apiVersion: credentialprovider.kubelet.k8s.io/v1, matchImages: ['{server}/{name}'], \
             defaultCacheDuration: 1m, {extra}}}\n"
        );
        std::fs::write(dir.join(name), format!("#!/bin/sh\ngrep -q {expected} && echo '{response}'")).unwrap();
        std::fs::set_permissions(dir.join(name), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    std::fs::write(dir.join("providers.yaml"), config).unwrap();
}

/// The node may request tokens for an audience only with this permission.
const SERVICE_ACCOUNT: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: puller, annotations: {example.test/role: reader}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: registry-tokens}
rules: [{verbs: [request-serviceaccounts-token-audience], apiGroups: [''], resources: [registry]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: registry-tokens}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: registry-tokens}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: 'system:nodes'}]
";

#[test]
fn pulls_with_every_source_of_credentials_and_loads_from_pipes() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let registry = Registry::start_locked().unwrap();
    let server = registry.image("").trim_end_matches('/').to_owned();
    let layout = write_layout(&dir.join("layout"), "1", &busybox_files().unwrap()).unwrap();
    for name in ["node", "account", "secret", "file"] {
        registry.push(&layout, "1", &format!("{name}:1")).unwrap();
    }
    write_providers(dir, &server);
    let config = format!("--image-credential-provider-config={}/providers.yaml", dir.display());
    let bin_dir = format!("--image-credential-provider-bin-dir={}", dir.display());
    let cluster = Cluster::start(options(&[&config, &bin_dir], dir)).unwrap();
    let kubectl = cluster.kubectl("default");
    let shell = |script: &str| shell(&cluster, dir, script);
    let image = |name: &str| registry.image(&format!("{name}:1"));

    kubectl.apply(SERVICE_ACCOUNT);
    let server_flag = format!("--docker-server=http://{server}/v2/secret");
    let login = ["--docker-username=me", "--docker-password=secret"];
    let _ = kubectl.ok(&["create", "secret", "docker-registry", "login", &server_flag, login[0], login[1]]);
    run_pod(&kubectl, "node", &image("node"), "");
    expect_success(&kubectl, "node");
    run_pod(&kubectl, "account", &image("account"), "serviceAccountName: puller");
    run_pod(&kubectl, "secret", &image("secret"), "imagePullSecrets: [{name: login}]");
    expect_success(&kubectl, "account");
    expect_success(&kubectl, "secret");
    run_pod(&kubectl, "other-account", &image("account"), "");
    run_pod(&kubectl, "no-file", &image("file"), "");
    expect_denial(&kubectl, "other-account");
    expect_denial(&kubectl, "no-file");

    let pull = format!("image pull {}", image("file"));
    assert!(shell(&pull).unwrap_err().contains("pull access denied"));
    shell(&format!("{pull} --creds me:secret; echo secret | {pull} --username me --password-stdin")).unwrap();
    let docker_config = format!(r#"{{"auths": {{"{server}": {{"auth": "bWU6c2VjcmV0"}}}}}}"#);
    shell(&format!("mkdir caller; echo '{docker_config}' >caller/config.json; {pull}")).unwrap();
    shell(&format!("mv caller .docker; {pull}")).unwrap();
    run_pod(&kubectl, "file", &image("file"), "");
    expect_success(&kubectl, "file");

    let loaded = shell(
        "tar -C layout -c . | image load /dev/stdin --name a
         tar -C layout -c . | gzip -1 | image load - --name b
         image load <(tar -C layout -c .) --name c",
    );
    assert_eq!(loaded.unwrap().lines().count(), 3);
    assert!(shell("echo junk | image load /dev/stdin").unwrap_err().contains("load /dev/stdin: neither"));
}

#[test]
fn reports_that_a_cluster_without_a_node_has_no_images() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(options(&["--no-node"], dir.path())).unwrap();
    let error = shell(&cluster, dir.path(), "image ls").unwrap_err();
    assert!(error.contains("has no node, and so no images"), "{error}");
}
