//! Sends the server's outgoing connections through proxies. Source: `k8s.io/apiserver/pkg/server/egressselector`.

mod config;
mod environment;
mod konnectivity;
mod proxy;

use std::sync::Arc;

use coracle_client::{ClientConfig, Dial};
use coracle_http_client::Proxies;

use super::Config;
use super::access::{Authorization, Mode};

pub(crate) use self::environment::HostDialer;
pub(crate) use self::proxy::{Proxy, dial_unix};

/// The kinds of destinations that can have a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Network {
    /// Kubelets, pods and Services.
    Cluster,
    /// Webhooks with a URL or a kubeconfig, other API servers, and the collector of traces.
    ControlPlane,
}

/// The proxies of an EgressSelectorConfiguration. By default, all connections are direct.
#[derive(Debug, Clone, Default)]
pub struct Egress {
    cluster: Option<Arc<Proxy>>,
    control_plane: Option<Arc<Proxy>>,
    /// For the URLs of a network that has no proxy of its own.
    pub(crate) environment: HostDialer,
}

impl Egress {
    /// Sends the requests to token issuers and to the URLs of webhooks through the proxy of `HTTPS_PROXY`.
    pub fn use_environment(&mut self, proxies: Proxies) {
        self.environment = HostDialer(proxies);
    }

    pub(crate) fn proxy(&self, network: Network) -> Option<&Arc<Proxy>> {
        match network {
            Network::Cluster => self.cluster.as_ref(),
            Network::ControlPlane => self.control_plane.as_ref(),
        }
    }

    /// Makes the pod dialer and the webhooks of `config` use its proxies.
    pub(crate) fn apply_to(config: &mut Config) {
        let egress = &config.options.egress;
        if let Some(proxy) = &egress.cluster {
            config.pods = proxy.clone();
        }
        if let Some(webhook) = &mut config.access.token_webhook {
            egress.route(&mut webhook.server);
        }
        if let Some(webhook) = config.audit.as_mut().and_then(|audit| audit.webhook.as_mut()) {
            egress.route(&mut webhook.server);
        }
        egress.route_authorizers(&mut config.access.authorization);
    }

    pub(crate) fn route_authorizers(&self, authorization: &mut Authorization) {
        for mode in &mut authorization.modes {
            if let Mode::Webhook(webhook) = mode {
                self.route(&mut webhook.server);
            }
        }
    }

    fn route(&self, webhook: &mut ClientConfig) {
        let uses_environment = !self.environment.0.https.is_empty() && !webhook.server.starts_with("http://");
        if let Some(proxy) = &self.control_plane {
            webhook.dialer = Some(proxy.clone() as Arc<dyn Dial>);
        } else if uses_environment && webhook.dialer.is_none() {
            webhook.dialer = Some(Arc::new(self.environment.clone()));
        }
    }
}
