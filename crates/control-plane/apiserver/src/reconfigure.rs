//! Changes that a running server follows: renewed certificates, other CAs and a new host address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::sync::watch;

use crate::{Config, Server, ServingCertificate, StartError};

/// Current values of [`Config::advertise`] and [`Config::outside`].
pub(crate) struct Addresses(watch::Sender<(SocketAddr, SocketAddr)>);

impl Addresses {
    pub(crate) fn new(config: &Config) -> Self {
        Self(watch::Sender::new((config.advertise, config.external_address)))
    }

    pub(crate) fn advertised(&self) -> SocketAddr {
        self.0.borrow().0
    }

    pub(crate) fn external(&self) -> SocketAddr {
        self.0.borrow().1
    }
}

/// The CAs that a server trusts and publishes, in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authorities {
    /// See [`Config::cluster_ca_pem`].
    pub cluster_pem: String,
    /// See [`Config::client_ca_pem`].
    pub clients_pem: String,
    /// The cluster's former CAs, which are removed from what was published.
    pub retired_pem: String,
    /// The CAs of authenticating proxies, once [`Server::configure_client_cas`] has replaced those of the configuration.
    pub proxies_pem: Option<String>,
}

impl Authorities {
    pub(crate) fn of(config: &Config) -> Self {
        let cluster_pem = config.cluster_ca_pem.clone();
        let clients_pem = config.client_ca_pem.clone();
        Self { cluster_pem, clients_pem, retired_pem: String::new(), proxies_pem: None }
    }
}

impl Server {
    /// Replaces the CAs, and updates `cluster-info` and `extension-apiserver-authentication`.
    pub async fn set_authorities(self: &Arc<Self>, authorities: Authorities) -> Result<(), StartError> {
        self.tls.replace_client_cas(&authorities.clients_pem)?;
        self.authorities.send_replace(authorities);
        crate::bootstrap::publish_authorities(self).await
    }

    /// Replaces the CAs of `--client-ca-file` and `--requestheader-client-ca-file`. Open connections that a removed one
    /// authenticated lose their user. `extension-apiserver-authentication` follows with the next periodic repair.
    pub fn configure_client_cas(&self, clients_pem: &str, proxies_pem: Option<&str>) -> Result<(), StartError> {
        self.tls.replace_all_cas(clients_pem, proxies_pem)?;
        self.authorities.send_modify(|authorities| {
            clients_pem.clone_into(&mut authorities.clients_pem);
            authorities.proxies_pem = proxies_pem.map(str::to_owned);
        });
        Ok(())
    }

    /// Replaces the certificate of the `--tls-sni-cert-key` at `index` for new connections.
    pub fn configure_sni_certificate(&self, index: usize, certificate: &ServingCertificate) -> Result<(), StartError> {
        self.tls.replace_named(index, certificate)
    }

    /// Returns the users, with their addresses, that are connected with a certificate from one of the CAs in `pem`, or
    /// whose last connection within a day was. Nodes are left out.
    #[must_use]
    pub fn clients_of(&self, pem: &str) -> Vec<(String, IpAddr)> {
        self.tls.dependents(pem)
    }

    /// Replaces the serving certificate and the front proxy client certificate that the cluster issued. Open connections
    /// are not affected.
    pub fn renew_certificates(
        &self,
        serving: &ServingCertificate,
        front_proxy: &ServingCertificate,
    ) -> Result<(), StartError> {
        self.outgoing.set_front_proxy(front_proxy);
        self.tls.replace_cluster_certificate(serving)
    }

    /// Sets the addresses for pods and for external clients, and updates the `kubernetes` endpoints and `cluster-info`.
    pub async fn set_addresses(
        self: &Arc<Self>,
        advertised: SocketAddr,
        external: SocketAddr,
    ) -> Result<(), StartError> {
        self.addresses.0.send_replace((advertised, external));
        crate::bootstrap::publish_addresses(self).await
    }
}
