//! Changes that a running server follows: renewed certificates, other CAs and a new host address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::server::Server;
use crate::config::current::Authorities;
use crate::config::{ServingCertificate, StartError};

impl Server {
    /// Replaces the CAs, and updates `cluster-info` and `extension-apiserver-authentication`.
    pub async fn set_authorities(self: &Arc<Self>, authorities: Authorities) -> Result<(), StartError> {
        self.tls.replace_client_cas(&authorities.clients_pem)?;
        self.registry.authorities.send_replace(authorities);
        crate::bootstrap::publish_authorities(&self.registry).await
    }

    /// Replaces the CAs of `--client-ca-file` and `--requestheader-client-ca-file`. Open connections that a removed one
    /// authenticated lose their user. `extension-apiserver-authentication` follows with the next periodic repair.
    pub fn configure_client_cas(&self, clients_pem: &str, proxies_pem: Option<&str>) -> Result<(), StartError> {
        self.tls.replace_all_cas(clients_pem, proxies_pem)?;
        self.registry.authorities.send_modify(|authorities| {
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
        self.storage.outgoing.set_front_proxy(front_proxy);
        self.tls.replace_cluster_certificate(serving)
    }

    /// Sets the addresses for pods and for external clients, and updates the `kubernetes` endpoints and `cluster-info`.
    pub async fn set_addresses(
        self: &Arc<Self>,
        advertised: SocketAddr,
        external: SocketAddr,
    ) -> Result<(), StartError> {
        self.registry.addresses.set(advertised, external);
        crate::bootstrap::publish_addresses(&self.registry).await
    }
}
