//! Authentication tests in which one cluster trusts another. Uses the real binary and stock kubectl, without a node.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use coracle_testkit::wait_for;

use crate::no_node;
use crate::no_node::TestDir;

/// Runs a program and returns its standard output, or its standard error on failure.
fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).output().expect("run");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn kubectl(kubeconfig: &Path, arguments: &[&str]) -> Result<String, String> {
    let kubeconfig = format!("--kubeconfig={}", kubeconfig.display());
    run("kubectl", &[&[kubeconfig.as_str()], arguments].concat())
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

/// Returns a port that is currently unused.
fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    listener.local_addr().expect("address").port()
}

/// A cluster that issues tokens and has a static token for the user `petra`.
struct Issuer {
    dir: TestDir,
    url: String,
    _running: no_node::Running,
}

impl Issuer {
    fn start() -> Self {
        let dir = TestDir::new();
        let address = format!("127.0.0.1:{}", free_port());
        let url = format!("https://{address}");
        let tokens = dir.path("tokens.csv");
        std::fs::write(&tokens, "petra-token,petra,7,\"readers,writers\"\n").expect("write");
        // Its TokenReview responses are valid for the audience of the trusting cluster.
        let flags =
            ["--service-account-issuer", &url, "--token-auth-file", text(&tokens), "--api-audiences", "believer"];
        let running = dir.start_on(&address, &dir.path("data"), &flags);
        let issuer = Self { dir, url, _running: running };
        let role = "--clusterrole=system:service-account-issuer-discovery";
        issuer
            .kubectl(&["create", "clusterrolebinding", "keys", role, "--group=system:unauthenticated"])
            .expect("a binding");
        issuer
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String, String> {
        kubectl(&self.dir.path("kubeconfig"), arguments)
    }

    fn file(&self, name: &str) -> std::path::PathBuf {
        self.dir.path("data").join("pki").join(name)
    }

    /// Writes a kubeconfig that points at the issuer's TokenReview endpoint.
    fn reviews(&self) -> std::path::PathBuf {
        let path = self.dir.path("reviews");
        std::fs::copy(self.dir.path("kubeconfig"), &path).expect("copy");
        let server = format!("--server={}/apis/authentication.k8s.io/v1/tokenreviews", self.url);
        kubectl(&path, &["config", "set-cluster", "coracle", &server]).expect("a cluster");
        path
    }

    /// Returns an AuthenticationConfiguration that trusts the issuer and allows anonymous access only to `/livez`.
    fn configuration(&self) -> String {
        let authority = std::fs::read_to_string(self.file("ca.crt")).expect("a CA").replace('\n', "\\n");
        format!(
            "{{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration,
  anonymous: {{enabled: true, conditions: [{{path: /livez}}]}},
  jwt: [{{issuer: {{url: '{}', audiences: [believer], certificateAuthority: \"{authority}\"}},
    claimMappings: {{username: {{claim: sub, prefix: 'issuer:'}}}}}}]}}\n",
            self.url
        )
    }
}

#[test]
fn cluster_trusts_tokens_and_front_proxy_of_another() {
    let issuer = Issuer::start();
    let dir = TestDir::new();
    let config = dir.path("authentication.yaml");
    let tokens = dir.path("tokens.csv");
    std::fs::write(&config, issuer.configuration()).expect("write");
    std::fs::write(&tokens, "tina-token,tina,1\n").expect("write");
    let reviews = issuer.reviews();
    let proxies = issuer.file("front-proxy-ca.crt");
    let flags = [
        ["--authentication-config", text(&config)],
        ["--authentication-token-webhook-config-file", text(&reviews)],
        ["--authentication-token-webhook-version", "v1"],
        ["--token-auth-file", text(&tokens)],
        ["--api-audiences", "believer"],
        ["--requestheader-client-ca-file", text(&proxies)],
    ];
    let running = dir.start_with(&dir.path("data"), &flags.concat());
    let server = kubectl(&dir.path("kubeconfig"), &["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
    let server = server.expect("a server");
    let authority = dir.path("data").join("pki/ca.crt");
    let to = format!("--server={server}");
    let trust = format!("--certificate-authority={}", authority.display());
    let run_with_token = |token: &str, arguments: &[&str]| {
        let token = format!("--token={token}");
        kubectl(Path::new("/dev/null"), &[&[to.as_str(), &trust, &token], arguments].concat())
    };
    let whoami = |token: &str| {
        run_with_token(
            token,
            &["auth", "whoami", "-o", "jsonpath={.status.userInfo.username} {.status.userInfo.groups}"],
        )
    };

    assert_eq!(whoami("tina-token").as_deref(), Ok(r#"tina ["system:authenticated"]"#));
    assert_eq!(whoami("petra-token").as_deref(), Ok(r#"petra ["readers","writers","system:authenticated"]"#));
    // A controller creates the service account asynchronously.
    let token = wait_for("a token", Duration::from_secs(30), || {
        issuer.kubectl(&["create", "token", "default", "--audience=believer"]).ok()
    });
    assert_eq!(
        whoami(&token).as_deref(),
        Ok(r#"issuer:system:serviceaccount:default:default ["system:authenticated"]"#)
    );
    let other = issuer.kubectl(&["create", "token", "default", "--audience=somebody"]).expect("a token");
    for wrong in [other.as_str(), "nonsense"] {
        assert!(whoami(wrong).expect_err("rejected").contains("Unauthorized"), "{wrong}");
    }

    let anonymous = |path: &str| run("curl", &["-s", "--cacert", text(&authority), &format!("{server}{path}")]);
    assert_eq!(anonymous("/livez").as_deref(), Ok("ok"));
    assert!(anonymous("/version").expect("a response").contains("Unauthorized"));

    // The front proxy authenticates the user `rosa`.
    let certificate = issuer.file("front-proxy-client.crt");
    let key = issuer.file("front-proxy-client.key");
    let url = format!("{server}/apis/authentication.k8s.io/v1/selfsubjectreviews");
    let review = r#"{"apiVersion":"authentication.k8s.io/v1","kind":"SelfSubjectReview"}"#;
    let curl = |identity: &[&str]| {
        let common = [
            "-s",
            "--cacert",
            text(&authority),
            "-H",
            "X-Remote-User: rosa",
            "-H",
            "Content-Type: application/json",
            "-d",
            review,
            &url,
        ];
        run("curl", &[&common, identity].concat()).expect("a response")
    };
    let response = curl(&["--cert", text(&certificate), "--key", text(&key)]);
    assert!(response.contains(r#""username": "rosa""#), "{response}");
    assert!(curl(&[]).contains("Unauthorized"), "only the front proxy may set the user");
    drop(running);
}

/// Writes a private key and submits a CSR for it.
fn submit_csr(dir: &TestDir, kubeconfig: &Path, name: &str, subject: &str, signer: &str) {
    let key = dir.path(&format!("{name}.key"));
    let request = dir.path(&format!("{name}.csr"));
    let file = dir.path(&format!("{name}.json"));
    let new = [
        "req",
        "-new",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        subject,
        "-keyout",
        text(&key),
        "-out",
        text(&request),
    ];
    run("openssl", &new).expect("a request");
    let encoded = run("base64", &["-w0", text(&request)]).expect("base64");
    let object = format!(
        r#"{{"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {{"name": "{name}"}},
        "spec": {{"request": "{encoded}", "signerName": "kubernetes.io/{signer}", "usages": ["digital signature", "client auth"]}}}}"#
    );
    std::fs::write(&file, object).expect("write");
    kubectl(kubeconfig, &["create", "-f", text(&file)]).expect("the CSR is created");
}

/// Waits until the CSR's certificate is issued, and returns the user that it authenticates as.
fn user_of_certificate(dir: &TestDir, kubeconfig: &Path, name: &str) -> String {
    let get = ["get", "csr", name, "-o", "jsonpath={.status.certificate}"];
    let encoded = wait_for("the certificate", Duration::from_secs(30), || {
        kubectl(kubeconfig, &get).ok().filter(|text| !text.is_empty())
    });
    let coded = dir.path("coded");
    let certificate = dir.path(&format!("{name}.crt"));
    std::fs::write(&coded, encoded).expect("write");
    std::fs::write(&certificate, run("base64", &["-d", text(&coded)]).expect("base64")).expect("write");
    let user_kubeconfig = dir.path(&format!("{name}.kubeconfig"));
    std::fs::copy(kubeconfig, &user_kubeconfig).expect("copy");
    let key = dir.path(&format!("{name}.key"));
    let user = [format!("--client-certificate={}", certificate.display()), format!("--client-key={}", key.display())];
    kubectl(&user_kubeconfig, &["config", "set-credentials", name, &user[0], &user[1]]).expect("a user");
    kubectl(&user_kubeconfig, &["--user", name, "auth", "whoami", "-o", "jsonpath={.status.userInfo.username}"])
        .expect("authenticated")
}

#[test]
fn nodes_join_with_bootstrap_token_and_users_with_approved_csr() {
    let dir = TestDir::new();
    let running = dir.start_with(&dir.path("data"), &[]);
    let admin = dir.path("kubeconfig");
    let fields = [
        "token-id=abcdef",
        "token-secret=0123456789abcdef",
        "usage-bootstrap-authentication=true",
        "usage-bootstrap-signing=true",
        "auth-extra-groups=system:bootstrappers:kubeadm:default-node-token",
    ]
    .map(|field| format!("--from-literal={field}"));
    let mut create = vec!["-n", "kube-system", "create", "secret", "generic", "bootstrap-token-abcdef"];
    create.extend(["--type=bootstrap.kubernetes.io/token"]);
    create.extend(fields.iter().map(String::as_str));
    kubectl(&admin, &create).expect("a token");

    // Anonymous clients can read the CA from `cluster-info`, signed with the bootstrap token.
    let get = ["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"];
    let server = kubectl(&admin, &get).expect("a server");
    let info = format!("{server}/api/v1/namespaces/kube-public/configmaps/cluster-info");
    let info = wait_for("the signature", Duration::from_secs(30), || {
        run("curl", &["-sk", &info]).ok().filter(|info| info.contains("jws-kubeconfig-abcdef"))
    });
    assert!(info.contains("certificate-authority-data"), "{info}");

    let joining = dir.path("joining");
    std::fs::copy(&admin, &joining).expect("copy");
    let token = "--token=abcdef.0123456789abcdef";
    kubectl(&joining, &["config", "set-credentials", "node", token]).expect("a user");
    kubectl(&joining, &["config", "set-context", "--current", "--user=node"]).expect("a context");
    submit_csr(&dir, &joining, "far", "/O=system:nodes/CN=system:node:far", "kube-apiserver-client-kubelet");
    assert_eq!(user_of_certificate(&dir, &admin, "far"), "system:node:far");

    submit_csr(&dir, &admin, "carla", "/CN=carla", "kube-apiserver-client");
    kubectl(&admin, &["certificate", "approve", "carla"]).expect("approved");
    assert_eq!(user_of_certificate(&dir, &admin, "carla"), "carla");
    drop(running);
}
