//! Passes the cluster's CAs to the components that follow them, and connects those to a rotation.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use coracle_apiserver::{Authorities, Server};
use coracle_bootstrap::{Credentials, Rotation};
use coracle_controllers::ClusterCa;
use coracle_tasks::blocking;
use tokio::sync::{Mutex, watch};

use super::refresh::Refresher;
use crate::cluster::Config;

/// The CAs in use.
#[derive(Clone)]
pub(crate) struct SharedCas {
    pub controllers: watch::Sender<ClusterCa>,
    /// The client CAs of the scheduler's and the controller manager's ports.
    pub clients: watch::Sender<String>,
}

impl SharedCas {
    pub fn new(config: &Config, credentials: &Credentials) -> Result<Self> {
        let clients = config.api.certificates.client_ca_bundle(&credentials.ca_cert_pem)?;
        Ok(Self { controllers: watch::Sender::new(cluster_ca(credentials)), clients: watch::Sender::new(clients) })
    }

    /// Puts the CAs of `credentials` into use.
    pub async fn replace(&self, config: &Config, credentials: &Credentials, server: &Arc<Server>) -> Result<()> {
        let clients_pem = blocking(|| config.api.certificates.client_ca_bundle(&credentials.ca_cert_pem))?;
        let retired_pem = blocking(|| coracle_bootstrap::retired_cas(&config.data_dir))?;
        self.controllers.send_replace(cluster_ca(credentials));
        self.clients.send_replace(clients_pem.clone());
        let cluster_pem = credentials.ca_cert_pem.clone();
        Ok(server.set_authorities(Authorities { cluster_pem, clients_pem, retired_pem, proxies_pem: None }).await?)
    }
}

fn cluster_ca(credentials: &Credentials) -> ClusterCa {
    ClusterCa {
        roots_pem: credentials.ca_cert_pem.clone(),
        cert_pem: credentials.ca_cert_pem.clone(),
        key_pem: credentials.ca_key_pem.clone(),
        cross_pem: credentials.ca_cross_pem.clone(),
    }
}

/// A control plane as a rotation sees it.
pub(crate) struct Rotating {
    pub refresher: Arc<Mutex<Refresher>>,
    pub server: Arc<Server>,
}

impl coracle_ca_rotation::ControlPlane for Rotating {
    async fn adopt(&mut self, rotation: &Rotation) -> Result<String> {
        let mut refresher = self.refresher.lock().await;
        blocking(|| rotation.apply(&refresher.config.data_dir))?;
        refresher.reload(jiff::Timestamp::now(), true).await?;
        Ok(refresher.credentials.ca_cert_pem.clone())
    }

    fn clients_of(&self, pem: &str) -> Vec<(String, IpAddr)> {
        self.server.clients_of(pem)
    }
}
