//! The flags and files behind the HTTPS port of a separate component.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_client::Client;
use coracle_driver::secure_port::Server;
use coracle_instance::Scope;

use super::KeyPairFiles;
use super::certificates::{for_localhost, read_ca_bundle, read_key_pair};
use crate::control_plane::ports::Metrics;

/// Configuration of the port.
#[derive(Debug, Clone)]
pub struct SecurePort {
    /// Port 0 disables it.
    pub address: SocketAddr,
    /// Whether the user has chosen the port. If so, failing to listen on it is an error, and else a warning.
    pub is_chosen: bool,
    /// `None` generates a self-signed certificate.
    pub certificate: Option<KeyPairFiles>,
    /// `None` accepts only tokens.
    pub client_ca_file: Option<PathBuf>,
    /// For TokenReviews. `None` uses the component's own kubeconfig.
    pub authentication_kubeconfig: Option<PathBuf>,
    /// For SubjectAccessReviews. `None` uses the component's own kubeconfig.
    pub authorization_kubeconfig: Option<PathBuf>,
    /// Paths that need no credentials. A trailing `*` stands for any rest.
    pub open_paths: Vec<String>,
}

impl SecurePort {
    pub(super) async fn serve(&self, client: &Client, metrics: Metrics, scope: &Scope) -> Result<()> {
        if self.address.port() == 0 {
            return Ok(());
        }
        let delegate = |flag: &str, path: &Option<PathBuf>| match path {
            Some(path) => Client::connect(super::load_kubeconfig(flag, path)?, "coracle").context(flag.to_owned()),
            None => Ok(client.clone()),
        };
        let read_certificate = |files| read_key_pair(files, "--tls-cert-file", "--tls-private-key-file");
        let read_client_ca =
            |path| read_ca_bundle("--client-ca-file", path).map(|pem| tokio::sync::watch::channel(pem).1);
        let certificate = self.certificate.as_ref().map(read_certificate).transpose()?;
        let server = Server {
            component: Box::new(metrics),
            open_paths: self.open_paths.clone(),
            reviews_anonymous: self.authorization_kubeconfig.is_some(),
            authenticator: delegate("--authentication-kubeconfig", &self.authentication_kubeconfig)?,
            authorizer: delegate("--authorization-kubeconfig", &self.authorization_kubeconfig)?,
            certificate: Box::new(move || certificate.clone().map_or_else(for_localhost, Ok)),
            client_ca_pem: self.client_ca_file.as_deref().map(read_client_ca).transpose()?,
        };
        server.check_tls()?;
        match super::bind(self.address, "--bind-address and --secure-port").await {
            Ok(listener) => {
                tracing::info!("serving on https://{}", self.address);
                scope.spawn("secure port", server.serve(listener, scope.stop.clone()));
            }
            Err(error) if self.is_chosen => return Err(error),
            // `coracle up` on the same host has the default port.
            Err(error) => tracing::warn!("serving no health checks or metrics: {error:#}"),
        }
        Ok(())
    }
}
