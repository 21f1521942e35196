//! The parts of the configuration that change while the server runs.

use std::net::SocketAddr;

use tokio::sync::watch;

use super::Config;

/// Current values of [`Config::advertise`] and [`Config::outside`].
pub(crate) struct Addresses(watch::Sender<(SocketAddr, SocketAddr)>);

impl Addresses {
    pub(crate) fn new(config: &Config) -> Self {
        Self(watch::Sender::new((config.advertise, config.external_address)))
    }

    pub(crate) fn set(&self, advertised: SocketAddr, external: SocketAddr) {
        self.0.send_replace((advertised, external));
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
    /// The CAs of authenticating proxies, once `Server::configure_client_cas` has replaced those of the configuration.
    pub proxies_pem: Option<String>,
}

impl Authorities {
    pub(crate) fn of(config: &Config) -> Self {
        let cluster_pem = config.cluster_ca_pem.clone();
        let clients_pem = config.client_ca_pem.clone();
        Self { cluster_pem, clients_pem, retired_pem: String::new(), proxies_pem: None }
    }
}
