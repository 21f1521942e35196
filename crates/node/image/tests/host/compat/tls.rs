//! Private CAs and client certificates, against Debian's docker-registry.

use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_image::{Config, Credentials, ImageStore};
use coracle_testkit::{free_port, wait_for};

use crate::compat::{open_store, shell, write};

const START_TIME_MAX: Duration = Duration::from_secs(120);
/// Makes a self-signed server certificate as Docker's manual does, a CA, and a server and a client that it signs.
const MAKE_CERTIFICATES: &str = "
new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
$new -x509 -days 2 -subj /CN=self -addext subjectAltName=IP:127.0.0.1 -keyout self.key -out self.pem
$new -x509 -days 2 -subj /CN=ca -keyout ca.key -out ca.pem
echo subjectAltName=IP:127.0.0.1 >extensions
sign='openssl x509 -req -days 2 -CA ca.pem -CAkey ca.key -CAcreateserial'
$new -subj /CN=server -keyout server.key | $sign -extfile extensions -out server.pem
$new -subj /CN=client -keyout client.key | $sign -out client.pem
";

/// An empty registry. A pull that reaches it ends with "not found".
struct Registry {
    process: Child,
    address: String,
}

impl Registry {
    fn start(dir: &Path, tls: &str) -> Self {
        shell(dir, MAKE_CERTIFICATES);
        let address = format!("127.0.0.1:{}", free_port().unwrap());
        let config = format!("version: 0.1\nstorage: {{inmemory: {{}}}}\nhttp: {{addr: '{address}', tls: {{{tls}}}}}");
        write(&dir.join("registry.yml"), config);
        let mut command = Command::new("docker-registry");
        command.args(["serve", "registry.yml"]).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null());
        let registry = Self { process: command.spawn().unwrap(), address };
        wait_for("the registry", START_TIME_MAX, || TcpStream::connect(&registry.address));
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Pulls a missing image. Succeeds if the registry was reached and said so.
async fn reach(store: &ImageStore, address: &str) -> Result<(), String> {
    match store.pull(&format!("{address}/app:v1"), &Credentials::default()).await.unwrap_err() {
        coracle_image::Error::NotFound(_) => Ok(()),
        error => Err(error.to_string()),
    }
}

#[tokio::test]
async fn trusts_a_self_signed_registry_only_as_configured() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::start(dir.path(), "certificate: self.pem, key: self.key");
    let store = open_store(dir.path());
    let address = registry.address.as_str();
    reach(&store, address).await.expect("loopback needs no configuration");

    let configure = |settings: &str| {
        write(&dir.path().join("certs.d/_default/hosts.toml"), format!("server = 'https://{address}'\n{settings}"));
    };
    for rejected in ["", "ca = '../../ca.pem'"] {
        configure(rejected);
        assert!(reach(&store, address).await.unwrap_err().contains("failed to verify certificate"));
    }
    for accepted in ["skip_verify = true", "ca = '../../self.pem'"] {
        configure(accepted);
        reach(&store, address).await.unwrap();
    }
    configure("ca = '../../self.key'");
    assert!(reach(&store, address).await.unwrap_err().ends_with("self.key contains no PEM certificate"));

    configure("");
    let config = Config { ca_file: Some(dir.path().join("self.pem")), ..store.config().clone() };
    reach(&ImageStore::open(config).unwrap(), address).await.expect("SSL_CERT_FILE is trusted");

    let other_name = address.replace("127.0.0.1", "localhost");
    write(&dir.path().join("certs.d").join(&other_name).join("hosts.toml"), "ca = '../../self.pem'");
    assert!(reach(&store, &other_name).await.unwrap_err().contains("not valid for name"));
}

#[tokio::test]
async fn presents_a_client_certificate_from_dockers_layout() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Registry::start(dir.path(), "certificate: server.pem, key: server.key, clientcas: [ca.pem]");
    let store = open_store(dir.path());
    let address = registry.address.as_str();
    shell(dir.path(), &format!("mkdir -p certs.d/{address}; cp ca.pem certs.d/{address}/ca.crt"));
    reach(&store, address).await.unwrap_err();
    for (source, name) in [("self", "a"), ("client", "b")] {
        shell(
            dir.path(),
            &format!("cp {source}.pem certs.d/{address}/{name}.cert; cp {source}.key certs.d/{address}/{name}.key"),
        );
    }
    reach(&store, address).await.unwrap();
}
