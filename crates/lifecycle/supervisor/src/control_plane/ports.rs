//! The HTTPS ports of the scheduler and the controller manager that run beside the API server.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result};
use coracle_api_meta::UserInfo;
use coracle_client::metrics::{Text, render_informers, render_queues, render_requests_of};
use coracle_controllers::stand_ins::{CONTROLLER_MANAGER, Component, SCHEDULER};
use coracle_driver::secure_port::{self, OPEN_PATHS, Server};
use coracle_instance::Scope;
use tokio::net::TcpListener;

use super::ControlPlane;
use crate::cluster::Config;
use crate::standalone::certificates::for_localhost;

/// The ports of health checks and metrics. 0 turns one off.
#[derive(Debug, Clone, Copy)]
pub struct SecurePorts {
    /// The scheduler's.
    pub scheduler: u16,
    /// The controller manager's.
    pub controller_manager: u16,
}

impl Default for SecurePorts {
    /// Upstream's.
    fn default() -> Self {
        Self { scheduler: SCHEDULER.port, controller_manager: CONTROLLER_MANAGER.port }
    }
}

/// The component whose series a port serves, beside those of the process.
pub(crate) enum Metrics {
    /// A scheduler that runs with this configuration.
    Scheduler(coracle_scheduler::Config),
    /// Controllers whose clients have this user agent.
    Controllers(&'static str),
}

impl secure_port::Component for Metrics {
    fn render_metrics(&self, out: &mut Text) {
        match self {
            Self::Scheduler(config) => {
                config.render_metrics(out);
                render_requests_of(out, "kube-scheduler");
            }
            Self::Controllers(user_agent) => {
                render_queues(out);
                render_informers(out);
                render_requests_of(out, user_agent);
            }
        }
    }

    fn is_listing(&self) -> Option<bool> {
        if let Self::Scheduler(config) = self { Some(config.is_listing()) } else { None }
    }
}

/// The sockets of the components that run in this process.
pub(crate) struct Listeners(Vec<(Component, SocketAddr, TcpListener)>);

impl Listeners {
    /// Where a port is taken, by another cluster for example, warns and takes a free one, which discovery then reports.
    pub async fn bind(config: &Config, ipv6: bool) -> Result<Self> {
        // With a node, pods must reach the ports, as they do the kubelet's.
        let ip: IpAddr = match (config.node, ipv6) {
            (true, true) => Ipv6Addr::UNSPECIFIED.into(),
            (true, false) => Ipv4Addr::UNSPECIFIED.into(),
            (false, _) => config.listen.ip(),
        };
        let ports = config.parts.secure_ports;
        let mut listeners = Vec::new();
        for (component, is_enabled, port, flag) in [
            (SCHEDULER, config.parts.scheduler, ports.scheduler, "--scheduler-secure-port"),
            (
                CONTROLLER_MANAGER,
                config.parts.controllers,
                ports.controller_manager,
                "--controller-manager-secure-port",
            ),
        ] {
            if !is_enabled || port == 0 {
                continue;
            }
            let name = component.name;
            let listener = match TcpListener::bind((ip, port)).await {
                Ok(listener) => listener,
                Err(error) => {
                    let listener =
                        TcpListener::bind((ip, 0)).await.with_context(|| format!("listen on {ip} for {name}"))?;
                    let free = listener.local_addr()?.port();
                    tracing::warn!("{name} serves its metrics on port {free} instead of {port}: {error}; see {flag}");
                    listener
                }
            };
            listeners.push((component, listener.local_addr()?, listener));
        }
        Ok(Self(listeners))
    }

    pub fn sockets(&self) -> Vec<(Component, SocketAddr)> {
        self.0.iter().map(|(component, socket, _)| (*component, *socket)).collect()
    }

    /// Each component reviews its clients as its own user, as upstream's does.
    pub fn serve(self, config: &Config, plane: &ControlPlane, scope: &Scope) {
        for (component, _, listener) in self.0 {
            let name = component.name;
            let client = plane.client(UserInfo::authenticated(&format!("system:{name}"), &[]), name);
            let metrics = match component {
                SCHEDULER => Metrics::Scheduler(config.scheduler.clone()),
                _ => Metrics::Controllers(name),
            };
            let authenticator = client.clone();
            let client_ca_pem = Some(plane.cas.clients.subscribe());
            let server = Server {
                component: Box::new(metrics),
                authenticator,
                authorizer: client,
                certificate: Box::new(for_localhost),
                client_ca_pem,
                open_paths: OPEN_PATHS.map(str::to_owned).to_vec(),
                reviews_anonymous: false,
            };
            scope.spawn("secure port", server.serve(listener, scope.stop.clone()));
        }
    }
}
