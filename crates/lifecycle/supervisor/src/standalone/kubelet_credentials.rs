//! Chooses the kubelet's credentials among its kubeconfig, a rotated certificate and TLS bootstrap.
//! Source: `pkg/kubelet/certificate/bootstrap`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use coracle_backoff::Backoff;
use coracle_client::{Client, ClientConfig};
use coracle_join::certificates::{NodeCertificates, Purpose};
use coracle_json::json;
use coracle_pki::CertificateInfo;
use jiff::Timestamp;

use super::{KubeletConfig, load_kubeconfig};

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Returns the connection of TLS bootstrap, if [`prepare`] is going to wait for a certificate.
pub(super) fn pending_bootstrap(
    config: &KubeletConfig,
    certificates: &NodeCertificates,
) -> Result<Option<ClientConfig>> {
    let Some((bootstrap, kubeconfig)) = bootstrap_files(config).filter(|_| !certificates.has_valid_client()) else {
        return Ok(None);
    };
    coracle_bootstrap::check_kubeconfig(kubeconfig).context("--kubeconfig")?;
    load_kubeconfig("--bootstrap-kubeconfig", bootstrap).map(Some)
}

/// Returns the bootstrap kubeconfig and the one to write, unless that has valid credentials.
fn bootstrap_files(config: &KubeletConfig) -> Option<(&Path, &Path)> {
    let files = config.bootstrap_kubeconfig.as_deref().zip(config.connection.kubeconfig.as_deref());
    files.filter(|_| !config.connection.load().is_ok_and(|connection| is_current(&connection)))
}

/// Returns the kubelet's connection. With a bootstrap kubeconfig, this may wait for the API server and for approval.
pub(super) async fn prepare(config: &KubeletConfig, certificates: &NodeCertificates) -> Result<ClientConfig> {
    if config.bootstrap_kubeconfig.is_some() || config.rotate_certificates {
        std::fs::create_dir_all(&config.cert_dir)
            .with_context(|| format!("--cert-dir {}", config.cert_dir.display()))?;
    }
    if let Some((bootstrap, kubeconfig)) = bootstrap_files(config) {
        coracle_bootstrap::check_kubeconfig(kubeconfig).context("--kubeconfig")?;
        let mut connection = load_kubeconfig("--bootstrap-kubeconfig", bootstrap)?;
        let server = connection.clone();
        config.connection.apply_servers(&mut connection)?;
        if !certificates.has_valid_client() {
            request_certificate(certificates, &Client::connect(connection, "kubelet")?).await;
        }
        write_kubeconfig(kubeconfig, &server, &certificates.path(Purpose::Client))?;
    }
    let connection = config.connection.load()?;
    if !config.rotate_certificates {
        return Ok(connection);
    }
    adopt_certificate(&connection, certificates, &config.node.kubelet.node_name).context("--rotate-certificates")?;
    Ok(certificates.client_config(connection))
}

fn client_certificate(connection: &ClientConfig) -> Option<CertificateInfo> {
    let chain = coracle_pki::certificates_from_pem(std::str::from_utf8(connection.client_cert_pem.as_ref()?).ok()?);
    CertificateInfo::from_der(chain.ok()?.first()?).ok()
}

fn is_current(connection: &ClientConfig) -> bool {
    connection.client_cert_pem.is_none()
        || client_certificate(connection).is_some_and(|info| info.not_after > Timestamp::now())
}

async fn request_certificate(certificates: &NodeCertificates, client: &Client) {
    tracing::info!("requesting a client certificate with --bootstrap-kubeconfig");
    let mut delay = RETRY.first;
    while let Err(error) = certificates.request_client(client).await {
        tracing::warn!("TLS bootstrap failed; retrying in {delay:?}: {error:#}");
        tokio::time::sleep(coracle_client::jitter(delay, 0.2)).await;
        delay = RETRY.after(delay);
    }
}

/// Copies the kubeconfig's certificate to where it is rotated, unless a later one is there.
fn adopt_certificate(connection: &ClientConfig, certificates: &NodeCertificates, node_name: &str) -> Result<()> {
    let info = client_certificate(connection).context("the kubeconfig has no client certificate")?;
    if certificates.load(Purpose::Client).is_some_and(|current| current.info.not_before >= info.not_before) {
        return Ok(());
    }
    ensure!(
        info.common_name == format!("system:node:{node_name}"),
        "the kubeconfig's certificate is for {}, not for node {node_name}: correct --hostname-override",
        info.common_name
    );
    let cert = connection.client_cert_pem.as_deref();
    let key = connection.client_key_pem.as_deref();
    let parts = if cert == key { vec![cert] } else { vec![cert, key] };
    let pem = parts.into_iter().flatten().collect::<Vec<_>>().join(&b'\n');
    Ok(coracle_bootstrap::write_private(&certificates.path(Purpose::Client), &pem)?)
}

/// Writes a kubeconfig with the server of `server` and the certificate and key in the file `pem`.
fn write_kubeconfig(path: &Path, server: &ClientConfig, pem: &Path) -> Result<()> {
    let mut cluster = json!({"server": server.server, "insecure-skip-tls-verify": server.insecure_skip_tls_verify});
    if let Some(ca) = &server.ca_pem {
        cluster["certificate-authority-data"] = base64::engine::general_purpose::STANDARD.encode(ca).into();
    }
    if let Some(name) = &server.tls_server_name {
        cluster["tls-server-name"] = name.as_str().into();
    }
    if let Some(url) = &server.proxy_url {
        cluster["proxy-url"] = url.as_str().into();
    }
    let pem = pem.to_str().context("--cert-dir is not UTF-8")?;
    let kubeconfig: coracle_client::Kubeconfig = coracle_json::from_value(json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "default-cluster", "cluster": cluster}],
        "users": [{"name": "default-auth", "user": {"client-certificate": pem, "client-key": pem}}],
        "contexts": [{"name": "default-context", "context": {"cluster": "default-cluster", "user": "default-auth"}}],
        "current-context": "default-context",
    }))?;
    let path = std::path::absolute(path)?;
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    Ok(coracle_bootstrap::write_private(&path, kubeconfig.to_yaml()?.as_bytes())?)
}
