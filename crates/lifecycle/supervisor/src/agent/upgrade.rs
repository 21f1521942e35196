//! Connects the kubelet to the node's part of `coracle upgrade`.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_instance::nodes::DNS_PORT;
use coracle_kubelet::{Exporter, Pods};
use coracle_status::self_test::TrialPod;
use coracle_upgrade::{Checks, Role, Upgrader};

use super::clients::Identity;
use super::{AgentContext, cluster_dns};

const POD_TIME_MAX: Duration = Duration::from_secs(60);

/// The kubelet's route `/upgrade`.
pub(crate) struct Route {
    upgrader: Upgrader,
    pod: TrialPod,
}

impl Route {
    pub fn new(context: &AgentContext<'_>) -> Arc<Self> {
        let AgentContext { config, names, host, clients, .. } = *context;
        let manual = |reason: &str| Role::Manual(format!("{reason}: replace its binary, and restart Coracle there"));
        let role = if coracle_instance::names::cluster_of(&config.data_dir).is_some() {
            Role::Local
        } else if config.options.manual_upgrades {
            manual("it runs with --manual-upgrades")
        } else if coracle_rootless::is_inside() {
            manual("it runs without root")
        } else {
            Role::Managed
        };

        let self_test = context.self_test.clone();
        let checks = Checks {
            client: clients.client(Identity::Agent, "coracle-upgrade"),
            pod_creator: clients.replica_sets("coracle-upgrade"),
            node_name: config.settings.node_name.clone(),
            address: host.ips[0],
            dns: SocketAddr::new(cluster_dns(config, names)[0], DNS_PORT),
            domain: config.settings.cluster_domain.clone(),
            probe: Box::new(move || {
                let self_test = self_test.clone();
                Box::pin(async move { drop(self_test.run().await) })
            }),
        };
        Arc::new(Self {
            upgrader: Upgrader::new(&config.data_dir, role, checks),
            pod: context.trial_pod("coracle-upgrade"),
        })
    }

    /// Call it when the start of the whole process is complete.
    pub fn set_started(&self) {
        self.upgrader.set_started();
    }
}

impl std::fmt::Debug for Route {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Route")
    }
}

impl Exporter for Route {
    fn export(&self, request: &[u8], pods: &Pods, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.upgrader.respond(request, &|| self.pod.run(pods, POD_TIME_MAX))?)
    }
}
