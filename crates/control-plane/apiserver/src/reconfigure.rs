//! Changes that a running server follows: renewed certificates and a new host address.

use std::net::SocketAddr;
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

impl Server {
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
