//! The health check ports of Services with external traffic policy Local (`spec.healthCheckNodePort`).

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use coracle_monitor::{Response, serve};
use coracle_plan_network::HealthCheck;
use coracle_tasks::{Task, warn_limited};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

/// One server per port. They stop when this value is dropped.
pub(crate) struct Servers {
    has_ipv6: bool,
    by_port: BTreeMap<u16, Server>,
}

struct Server {
    sender: watch::Sender<HealthCheck>,
    _stop: DropGuard,
}

impl Servers {
    pub(crate) fn new(has_ipv6: bool) -> Self {
        Self { has_ipv6, by_port: BTreeMap::new() }
    }

    /// Serves these ports and no others.
    pub(crate) async fn set(&mut self, desired: BTreeMap<u16, HealthCheck>) {
        self.by_port.retain(|port, _| desired.contains_key(port));
        for (port, check) in desired {
            match self.by_port.get(&port) {
                Some(server) => {
                    server.sender.send_replace(check);
                }
                None => self.start(port, check).await,
            }
        }
    }

    async fn start(&mut self, port: u16, check: HealthCheck) {
        let listener = match crate::listen::bind((Ipv4Addr::UNSPECIFIED, port).into(), self.has_ipv6).await {
            Ok(listener) => listener,
            Err(error) => {
                warn_limited!(%error, port, object = %check.service, "failed to listen on the health check node port");
                return;
            }
        };
        let (sender, receiver) = watch::channel(check);
        let stop = CancellationToken::new();
        let serve = serve(listener, move |_| response(&receiver.borrow()));
        Task::until("health check node port", &stop, serve).spawn();
        self.by_port.insert(port, Server { sender, _stop: stop.drop_guard() });
    }
}

/// Source: `hcInstance.ServeHTTP` of kube-proxy.
fn response(check: &HealthCheck) -> Response {
    let HealthCheck { service, local_endpoints } = check;
    let namespace = &service.namespace;
    let name = &service.name;
    let body = format!(
        "{{\n\t\"service\": {{\n\t\t\"namespace\": \"{namespace}\",\n\t\t\"name\": \"{name}\"\n\t}},\n\t\
         \"localEndpoints\": {local_endpoints},\n\t\"serviceProxyHealthy\": true\n}}"
    );
    let status = if *local_endpoints == 0 { 503 } else { 200 };
    let mut response = Response::json(status, &body);
    response.headers.push(("x-load-balancing-endpoint-weight", local_endpoints.to_string()));
    response
}
