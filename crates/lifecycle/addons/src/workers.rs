//! The controllers that workers need. A cluster gets them with `init`, its first bootstrap token or its first worker.

use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_client::{Client, Informer};
use coracle_instance::cluster_network::ClusterNetwork;
use coracle_instance::nodes::AGENT_ANNOTATION;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::serving_certificates::Approver;
use crate::{Config, agreement, departures};

pub(crate) struct Workers {
    pub admin: Client,
    pub config: Config,

    pub network: ClusterNetwork,
    pub nodes: Informer<Node>,
}

impl Workers {
    /// Sets `has_workers` once the cluster may have a worker. Never returns.
    pub async fn run(self, has_workers: watch::Sender<bool>, stop: CancellationToken) {
        if !*has_workers.borrow() {
            self.wait_until_needed(&stop).await;
            has_workers.send_replace(true);
        }

        let Self { admin, config, network, nodes, .. } = self;
        let approver =
            Approver { admin: admin.clone(), nodes: nodes.clone(), network, data_dir: config.data_dir.clone() };
        tokio::join!(
            agreement::warn(&admin, &config),
            departures::run(admin.clone(), nodes.clone()),
            approver.run(stop)
        );
    }

    async fn wait_until_needed(&self, stop: &CancellationToken) {
        let stop = stop.child_token();
        let _stop_informer = stop.clone().drop_guard();
        let (api, params) = coracle_join::tokens::secrets(&self.admin);
        let tokens = Informer::start(api, params, stop);
        let mut tokens = tokens.subscribe();
        let mut nodes = self.nodes.subscribe();
        let is_worker = |node: &Node| {
            let is_local = self.config.node && node.name() == self.config.settings.node_name;
            !is_local && node.annotation(AGENT_ANNOTATION).is_some()
        };
        let first_worker =
            async { while !nodes.next().await.iter().any(|change| change.new.as_deref().is_some_and(is_worker)) {} };
        tokio::select! {
            _ = tokens.next() => {}
            () = first_worker => {}
        }
    }
}
