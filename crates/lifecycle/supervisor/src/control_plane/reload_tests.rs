//! Reloading of configuration files in a running control plane.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_api_meta::UserInfo;
use coracle_bootstrap::{ClusterSettings, Credentials, DataDir, FORMAT_VERSION};
use coracle_client::{Client, ClientConfig, HttpTransport};
use coracle_instance::Names;
use coracle_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::addresses::HostAddresses;
use super::{ControlPlane, listen};
use crate::ApiOptions;
use crate::cluster::{Components, Config};
use crate::scope::ProcessScope;

const OLD: &str = "{aescbc: {keys: [{name: old, secret: AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=}]}}";
const NEW: &str = "{secretbox: {keys: [{name: new, secret: AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=}]}}";
const WAIT_MAX: Duration = Duration::from_secs(20);
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// A control plane without node, controllers or scheduler, and the files it watches.
pub(crate) struct Plane {
    pub plane: ControlPlane,
    pub config: Config,
    pub addresses: HostAddresses,
    pub credentials: Credentials,
    dir: tempfile::TempDir,
    stop: CancellationToken,
}

fn encryption(providers: &str) -> String {
    format!(
        "{{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{{resources: [secrets], providers: [{providers}]}}]}}"
    )
}

fn authentication(anonymous: &str) -> String {
    format!("{{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration, anonymous: {{{anonymous}}}}}")
}

fn authorization(modes: &[&str]) -> String {
    let authorizers: Vec<Value> =
        modes.iter().map(|mode| json!({"type": mode, "name": mode.to_ascii_lowercase()})).collect();
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers})
        .to_string()
}

impl Plane {
    async fn start() -> Self {
        Self::start_at(jiff::Timestamp::now()).await
    }

    /// Starts with certificates that were issued at `issued_at`.
    pub async fn start_at(issued_at: jiff::Timestamp) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let file = |name: &str, text: String| -> Option<PathBuf> {
            let path = dir.path().join(name);
            std::fs::write(&path, text).expect("file");
            Some(path)
        };
        let api = ApiOptions {
            encryption_provider_config: file("encryption", encryption(OLD)),
            authentication_config: file("authentication", authentication("enabled: true")),
            authorization_config: file("authorization", authorization(&["Node", "RBAC"])),
            ..ApiOptions::default()
        };
        let settings = ClusterSettings {
            format_version: FORMAT_VERSION,
            node_name: "n".to_owned(),
            pod_cidr: "10.249.0.0/24".to_owned(),
            service_cidr: "10.119.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            listen: "127.0.0.1:0".to_owned(),
            instance: "coracle-00000000".to_owned(),
            ..ClusterSettings::default()
        };
        let data = DataDir::new(&dir.path().join("data"));
        std::fs::create_dir(data.root()).expect("directory");
        let settings = coracle_bootstrap::load_or_create_settings(&data, settings).expect("settings");
        let any_port: SocketAddr = "127.0.0.1:0".parse().expect("address");
        let config = Config {
            simulated_nodes: None,
            data_dir: data,
            listen: any_port,
            node: false,
            agent: Default::default(),
            local_nodes: Default::default(),
            parts: Components {
                scheduler: false,
                controllers: false,
                ingress: false,
                acme: None,
                registry_port: None,
                load_balancer: crate::LoadBalancer::External,
                controller_settings: Default::default(),
                secure_ports: crate::SecurePorts::default(),
            },
            api,
            scheduler: coracle_scheduler::Config::default(),
            accept_data_loss: false,
            settings,
        };
        let names = Names::of(&config.settings).expect("names");
        let addresses = HostAddresses { node: vec![names.gateway], api: any_port.ip() };
        let credentials =
            super::refresh::prepare_credentials(&config, &names, &addresses, issued_at).expect("credentials");
        let scope = ProcessScope::default();
        let stop = scope.stop.clone();
        let listener = listen(config.listen).await.expect("socket");
        let plane = ControlPlane::start(&config, &names, &addresses, &credentials, listener, &scope)
            .await
            .expect("control plane");
        Self { plane, config, addresses, credentials, dir, stop }
    }

    fn admin(&self) -> Client {
        self.plane.client(UserInfo::authenticated("admin", &["system:masters"]), "test")
    }

    /// Replaces a file atomically by renaming, as most tools do.
    fn replace(&self, name: &str, text: &str) {
        let next = self.dir.path().join(format!("{name}.next"));
        std::fs::write(&next, text).expect("file");
        std::fs::rename(next, self.dir.path().join(name)).expect("renamed");
    }

    async fn metrics(&self) -> String {
        let bytes = self.admin().call(http::Method::GET, "/metrics", "", Vec::new()).await.expect("metrics");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Plane {
    fn drop(&mut self) {
        self.plane.server.stop();
        self.stop.cancel();
    }
}

/// Waits until `condition` is true.
async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, poll).await.unwrap_or_else(|_| panic!("{description}"));
}

async fn status_code(client: &Client, path: &str) -> u16 {
    match client.call(http::Method::GET, path, "", Vec::new()).await {
        Ok(_) => 200,
        Err(error) => error.status().map_or(0, |status| status.code),
    }
}

/// Returns whether any file of the store contains `text`.
fn on_disk(dir: &Path, text: &str) -> bool {
    let store = DataDir::new(&dir.join("data")).store();
    let files = std::fs::read_dir(store).expect("store").flatten().filter_map(|file| std::fs::read(file.path()).ok());
    files.into_iter().any(|bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes()))
}

#[tokio::test(flavor = "multi_thread")]
async fn reloads_encryption_config_and_ignores_an_invalid_one() {
    let plane = Plane::start().await;
    let admin = plane.admin();
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": {"k": "v"}});
    let created = admin.call(http::Method::POST, SECRETS, "application/json", secret.to_string().into_bytes()).await;
    let created: Value = coracle_json::from_slice(&created.expect("a secret")).expect("JSON");
    let path = format!("{SECRETS}/a");
    assert!(on_disk(plane.dir.path(), "k8s:enc:aescbc:v1:old:"));
    plane.replace("encryption", &encryption(&format!("{NEW}, {OLD}")));
    let reloads = "apiserver_encryption_config_controller_automatic_reloads_total{apiserver_id_hash=\"sha256:";
    let has_reloaded = async |status: &str| {
        let end = format!("status=\"{status}\"}} 1");
        plane.metrics().await.lines().any(|line| line.starts_with(reloads) && line.ends_with(&end))
    };
    wait_until("the new key", async || has_reloaded("success").await).await;
    // A no-op update re-encrypts the object and so gets a new resource version.
    let updated = admin.call(http::Method::PUT, &path, "application/json", created.to_string().into_bytes()).await;
    let updated: Value = coracle_json::from_slice(&updated.expect("written")).expect("JSON");
    assert_ne!(updated["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
    // The store is replacing its files in the background, so one listing can miss the file that has the Secret.
    wait_until("the new key on disk", async || on_disk(plane.dir.path(), "k8s:enc:secretbox:v1:new:")).await;
    let unchanged = admin.call(http::Method::PUT, &path, "application/json", updated.to_string().into_bytes()).await;
    let unchanged: Value = coracle_json::from_slice(&unchanged.expect("written")).expect("JSON");
    assert_eq!(
        unchanged["metadata"]["resourceVersion"], updated["metadata"]["resourceVersion"],
        "a second no-op update writes nothing"
    );
    plane.replace("encryption", "{kind: Nonsense}");
    wait_until("the failure", async || has_reloaded("failure").await).await;
    assert_eq!(status_code(&admin, &path).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn reloads_authentication_and_authorization_config() {
    let plane = Plane::start().await;
    let server = format!("https://{}", plane.plane.listen);
    let ca_pem = std::fs::read(DataDir::new(&plane.dir.path().join("data")).pki("ca.crt")).expect("authority");
    let config = ClientConfig { server, ca_pem: Some(ca_pem), ..ClientConfig::default() };
    let anonymous = Client::new(std::sync::Arc::new(HttpTransport::new(config).expect("transport")), "test");
    assert_eq!(status_code(&anonymous, "/version").await, 200);
    plane.replace("authentication", &authentication("enabled: true, conditions: [{path: /livez}]"));
    wait_until("anonymous limits", async || status_code(&anonymous, "/version").await == 401).await;
    assert_eq!(status_code(&anonymous, "/livez").await, 200);
    plane.replace("authentication", "{kind: Nonsense}");
    let jane = plane.plane.client(UserInfo::authenticated("jane", &[]), "test");
    assert_eq!(status_code(&jane, SECRETS).await, 403);
    plane.replace("authorization", &authorization(&["AlwaysAllow"]));
    wait_until("everything is allowed", async || status_code(&jane, SECRETS).await == 200).await;
    plane.replace("authorization", "{kind: Nonsense}");
    plane.replace("authorization", &authorization(&["RBAC", "RBAC"]));
    plane.replace("authorization", &authorization(&["AlwaysDeny"]));
    wait_until("nothing is allowed", async || status_code(&jane, SECRETS).await == 403).await;
    assert_eq!(status_code(&anonymous, "/version").await, 401, "an invalid file is ignored");
}
