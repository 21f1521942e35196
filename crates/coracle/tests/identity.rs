//! Authentication tests in which one cluster trusts another. Uses the real binary and stock kubectl, without a node.

mod alone;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use alone::Folder;
use coracle_testkit::wait_for;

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
    path.to_str().expect("a name without surprises")
}

/// Returns a port that is currently unused.
fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    listener.local_addr().expect("address").port()
}

/// A cluster that issues tokens and has a static token for the user `petra`.
struct Issuer {
    folder: Folder,
    url: String,
    _running: alone::Running,
}

impl Issuer {
    fn start() -> Self {
        let folder = Folder::new();
        let address = format!("127.0.0.1:{}", free_port());
        let url = format!("https://{address}");
        let tokens = folder.path("tokens.csv");
        std::fs::write(&tokens, "petra-token,petra,7,\"readers,writers\"\n").expect("write");
        // Its TokenReview responses are valid for the audience of the trusting cluster.
        let flags =
            ["--service-account-issuer", &url, "--token-auth-file", text(&tokens), "--api-audiences", "believer"];
        let running = folder.started_on(&address, &folder.path("data"), &flags);
        let issuer = Self { folder, url, _running: running };
        let role = "--clusterrole=system:service-account-issuer-discovery";
        issuer
            .kubectl(&["create", "clusterrolebinding", "keys", role, "--group=system:unauthenticated"])
            .expect("a binding");
        issuer
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String, String> {
        kubectl(&self.folder.path("kubeconfig"), arguments)
    }

    fn file(&self, name: &str) -> std::path::PathBuf {
        self.folder.path("data").join("pki").join(name)
    }

    /// Writes a kubeconfig that points at the issuer's TokenReview endpoint.
    fn reviews(&self) -> std::path::PathBuf {
        let path = self.folder.path("reviews");
        std::fs::copy(self.folder.path("kubeconfig"), &path).expect("copy");
        let server = format!("--server={}/apis/authentication.k8s.io/v1/tokenreviews", self.url);
        kubectl(&path, &["config", "set-cluster", "coracle", &server]).expect("a cluster");
        path
    }

    /// Returns an AuthenticationConfiguration that trusts the issuer and allows anonymous access only to `/livez`.
    fn configuration(&self) -> String {
        let authority = std::fs::read_to_string(self.file("ca.crt")).expect("an authority").replace('\n', "\\n");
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
fn one_cluster_believes_another() {
    let issuer = Issuer::start();
    let folder = Folder::new();
    let (config, tokens) = (folder.path("authentication.yaml"), folder.path("tokens.csv"));
    std::fs::write(&config, issuer.configuration()).expect("write");
    std::fs::write(&tokens, "tina-token,tina,1\n").expect("write");
    let (reviews, proxies) = (issuer.reviews(), issuer.file("front-proxy-ca.crt"));
    let flags = [
        ["--authentication-config", text(&config)],
        ["--authentication-token-webhook-config-file", text(&reviews)],
        ["--authentication-token-webhook-version", "v1"],
        ["--token-auth-file", text(&tokens)],
        ["--api-audiences", "believer"],
        ["--requestheader-client-ca-file", text(&proxies)],
    ];
    let running = folder.started_with(&folder.path("data"), &flags.concat());
    let server =
        kubectl(&folder.path("kubeconfig"), &["config", "view", "-o", "jsonpath={.clusters[0].cluster.server}"]);
    let server = server.expect("a server");
    let authority = folder.path("data").join("pki/ca.crt");
    let (to, trust) = (format!("--server={server}"), format!("--certificate-authority={}", authority.display()));
    let ask = |token: &str, arguments: &[&str]| {
        let token = format!("--token={token}");
        kubectl(Path::new("/dev/null"), &[&[to.as_str(), &trust, &token], arguments].concat())
    };
    let who = |token: &str| {
        ask(token, &["auth", "whoami", "-o", "jsonpath={.status.userInfo.username} {.status.userInfo.groups}"])
    };

    assert_eq!(who("tina-token").as_deref(), Ok(r#"tina ["system:authenticated"]"#));
    assert_eq!(who("petra-token").as_deref(), Ok(r#"petra ["readers","writers","system:authenticated"]"#));
    // A controller creates the service account asynchronously.
    let token = wait_for("a token", Duration::from_secs(30), || {
        issuer.kubectl(&["create", "token", "default", "--audience=believer"]).ok()
    });
    assert_eq!(who(&token).as_deref(), Ok(r#"issuer:system:serviceaccount:default:default ["system:authenticated"]"#));
    let other = issuer.kubectl(&["create", "token", "default", "--audience=somebody"]).expect("a token");
    for wrong in [other.as_str(), "nonsense"] {
        assert!(who(wrong).expect_err("refused").contains("Unauthorized"), "{wrong}");
    }

    let nobody = |path: &str| run("curl", &["-s", "--cacert", text(&authority), &format!("{server}{path}")]);
    assert_eq!(nobody("/livez").as_deref(), Ok("ok"));
    assert!(nobody("/version").expect("an answer").contains("Unauthorized"));

    // The front proxy authenticates the user `rosa`.
    let (certificate, key) = (issuer.file("front-proxy-client.crt"), issuer.file("front-proxy-client.key"));
    let url = format!("{server}/apis/authentication.k8s.io/v1/selfsubjectreviews");
    let review = r#"{"apiVersion":"authentication.k8s.io/v1","kind":"SelfSubjectReview"}"#;
    let curl = |identity: &[&str]| {
        let own = [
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
        run("curl", &[&own, identity].concat()).expect("an answer")
    };
    let answer = curl(&["--cert", text(&certificate), "--key", text(&key)]);
    assert!(answer.contains(r#""username": "rosa""#), "{answer}");
    assert!(curl(&[]).contains("Unauthorized"), "nobody else may say so");
    drop(running);
}

/// Writes a private key and submits a CSR for it.
fn ask_for_certificate(folder: &Folder, kubeconfig: &Path, name: &str, subject: &str, signer: &str) {
    let (key, request, file) = (
        folder.path(&format!("{name}.key")),
        folder.path(&format!("{name}.csr")),
        folder.path(&format!("{name}.json")),
    );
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
    kubectl(kubeconfig, &["create", "-f", text(&file)]).expect("the request is taken");
}

/// Waits until the CSR's certificate is issued, and returns the user that it authenticates as.
fn user_of_certificate(folder: &Folder, kubeconfig: &Path, name: &str) -> String {
    let get = ["get", "csr", name, "-o", "jsonpath={.status.certificate}"];
    let encoded = wait_for("the certificate", Duration::from_secs(30), || {
        kubectl(kubeconfig, &get).ok().filter(|text| !text.is_empty())
    });
    let (coded, certificate) = (folder.path("coded"), folder.path(&format!("{name}.crt")));
    std::fs::write(&coded, encoded).expect("write");
    std::fs::write(&certificate, run("base64", &["-d", text(&coded)]).expect("base64")).expect("write");
    let own = folder.path(&format!("{name}.kubeconfig"));
    std::fs::copy(kubeconfig, &own).expect("copy");
    let key = folder.path(&format!("{name}.key"));
    let user = [format!("--client-certificate={}", certificate.display()), format!("--client-key={}", key.display())];
    kubectl(&own, &["config", "set-credentials", name, &user[0], &user[1]]).expect("a user");
    kubectl(&own, &["--user", name, "auth", "whoami", "-o", "jsonpath={.status.userInfo.username}"]).expect("believed")
}

#[test]
fn nodes_join_by_a_token_and_users_by_approval() {
    let folder = Folder::new();
    let running = folder.started_with(&folder.path("data"), &[]);
    let admin = folder.path("kubeconfig");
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

    let joining = folder.path("joining");
    std::fs::copy(&admin, &joining).expect("copy");
    let token = "--token=abcdef.0123456789abcdef";
    kubectl(&joining, &["config", "set-credentials", "node", token]).expect("a user");
    kubectl(&joining, &["config", "set-context", "--current", "--user=node"]).expect("a context");
    ask_for_certificate(
        &folder,
        &joining,
        "far",
        "/O=system:nodes/CN=system:node:far",
        "kube-apiserver-client-kubelet",
    );
    assert_eq!(user_of_certificate(&folder, &admin, "far"), "system:node:far");

    ask_for_certificate(&folder, &admin, "carla", "/CN=carla", "kube-apiserver-client");
    kubectl(&admin, &["certificate", "approve", "carla"]).expect("approved");
    assert_eq!(user_of_certificate(&folder, &admin, "carla"), "carla");
    drop(running);
}
