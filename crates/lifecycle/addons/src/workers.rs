//! The add-ons that workers need. A cluster gets them with `init`, its first bootstrap token or its first worker.

use anyhow::{Context as _, Result};
use coracle_api_meta::{KubeVersion, Value, yaml};
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_client::{Api, Client, Informer, Patch, PatchParams};
use coracle_instance::cluster_network::{CONFIG_MAP, ClusterNetwork};
use coracle_instance::nodes::AGENT_ANNOTATION;
use coracle_join::cluster_info::ClusterInfo;
use coracle_json::json;
use coracle_well_known::ports;
use tokio_util::sync::CancellationToken;

use crate::serving_certificates::Approver;
use crate::{
    Config, RETRY_DELAY, apply, apply_all, create_if_missing, departures, ensure_storage_class, rbac, server_names,
};

/// The ConfigMaps in `kube-system` that a machine reads before it has a certificate.
pub(crate) const JOIN_CONFIG_MAPS: [&str; 3] = [CONFIG_MAP, "kubeadm-config", "kubelet-config"];

pub(crate) struct Workers {
    pub admin: Client,
    pub config: Config,

    pub network: ClusterNetwork,
    pub nodes: Informer<Node>,
}

impl Workers {
    /// Publishes `--control-plane-endpoint` as the cluster's address.
    pub async fn publish_endpoint(&self, port: u16, ca_pem: &str) -> Result<()> {
        let Some(endpoint) = self.config.settings.init.as_ref().and_then(|init| init.endpoint()) else {
            return Ok(());
        };
        let server = coracle_instance::Endpoint::parse(&endpoint).context("--control-plane-endpoint")?.url(port);
        apply(&self.admin, ClusterInfo::object(&server, ca_pem)).await
    }

    pub async fn run(self, stop: CancellationToken) {
        if self.config.settings.init.is_none() {
            self.wait_until_needed(&stop).await;
        }
        while let Err(error) = self.create_objects().await {
            tracing::warn!("failed to create the add-ons that workers need: {error:#}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let Self { admin, config, network, nodes, .. } = self;
        let approver =
            Approver { admin: admin.clone(), nodes: nodes.clone(), network, data_dir: config.data_dir.clone() };
        tokio::join!(
            server_names::publish(&admin, &config, &nodes),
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

    /// The settings go last, because a joining machine waits for them.
    async fn create_objects(&self) -> Result<()> {
        ensure_storage_class(&self.config, &self.admin).await?;
        apply_all(&self.admin, rbac::workers()).await?;
        // Administrators may edit these.
        create_if_missing(&self.admin, self.kubeadm_config(self.admin.kubernetes_version().await?)).await?;
        create_if_missing(&self.admin, self.kubelet_config()).await?;
        self.change_domain().await?;
        self.edit("kubeadm-config", "ClusterConfiguration", json_to_yaml).await?;
        apply(&self.admin, config_map(CONFIG_MAP, json!(self.network.to_config_map()))).await
    }

    /// Replaces the domain that was published last in kubeadm's ConfigMaps.
    async fn change_domain(&self) -> Result<()> {
        let api = Api::<ConfigMap>::namespaced(&self.admin, "kube-system");
        let published = api.get_opt(CONFIG_MAP).await?.and_then(|map| ClusterNetwork::from_config_map(&map.data?).ok());
        let Some(old) = published.filter(|old| old.domain != self.network.domain) else { return Ok(()) };

        for (name, key, field) in [
            ("kubeadm-config", "ClusterConfiguration", "/networking/dnsDomain"),
            ("kubelet-config", "kubelet", "/clusterDomain"),
        ] {
            self.edit(name, key, |text| replace_field(text, field, &old.domain, &self.network.domain)).await?;
        }
        Ok(())
    }

    /// Replaces one value of a ConfigMap in `kube-system`, unless `change` returns `None`.
    async fn edit(&self, name: &str, key: &str, change: impl FnOnce(&str) -> Option<String>) -> Result<()> {
        let api = Api::<ConfigMap>::namespaced(&self.admin, "kube-system");
        let map = api.get(name).await?;
        let Some(text) = map.data.as_ref().and_then(|data| change(data.get(key)?)) else { return Ok(()) };

        let patch = json!({"metadata": {"resourceVersion": map.resource_version()}, "data": {(key): text}});
        api.patch(name, &Patch::Merge(patch), &PatchParams::default()).await?;
        Ok(())
    }

    /// What `kubeadm join` and network plugins read about the cluster.
    fn kubeadm_config(&self, version: KubeVersion) -> Value {
        let [pods, services] = [self.network.cluster_cidrs(), self.network.service_cidrs()]
            .map(|cidrs| coracle_instance::names::comma_separated(&cidrs));
        let configuration = json!({
            "apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration",
            "kubernetesVersion": version.release(),
            "networking": {"dnsDomain": self.network.domain, "podSubnet": pods, "serviceSubnet": services},
        });
        // Calico does not parse the document: it takes its IP pool from the rest of the line that has `podSubnet: `.
        let text = yaml::to_yaml_unfolded(&configuration);
        config_map("kubeadm-config", json!({"ClusterConfiguration": text}))
    }

    /// The configuration that `kubeadm join` gives its kubelet.
    fn kubelet_config(&self) -> Value {
        let configuration = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true},
                "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}},
            "authorization": {"mode": "Webhook"},
            "cgroupDriver": "systemd",
            "clusterDNS": [self.config.names.dns.to_string()],
            "clusterDomain": self.network.domain,
            "healthzBindAddress": "127.0.0.1",
            "healthzPort": ports::KUBELET_HEALTH,
            "rotateCertificates": true,
            "serverTLSBootstrap": true,
            "staticPodPath": "/etc/kubernetes/manifests",
        });
        config_map("kubelet-config", json!({"kubelet": configuration.to_string()}))
    }
}

/// Returns `None` unless the document has the value `old` at the JSON pointer, so an administrator's own value stays.
fn replace_field(document: &str, pointer: &str, old: &str, new: &str) -> Option<String> {
    let mut document = yaml::first(document).ok()?.value;
    *document.pointer_mut(pointer).filter(|value| value.as_str() == Some(old))? = new.into();
    Some(document.to_string())
}

/// Converts what 0.3.0 and [`replace_field`] write. Returns `None` for YAML, which so keeps an administrator's comments.
fn json_to_yaml(document: &str) -> Option<String> {
    Some(yaml::to_yaml_unfolded(&coracle_json::from_str::<Value>(document).ok().filter(Value::is_object)?))
}

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "kube-system"}, "data": data})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_subnet_is_a_line_without_quotes() {
        for subnet in ["10.244.0.0/16", "fd00:10:244::/56", "10.244.0.0/16,fd00::/56", "2001:db8::/56,10.244.0.0/16"] {
            let document = json!({"networking": {"podSubnet": subnet}});
            let text = json_to_yaml(&document.to_string()).expect("JSON is converted");

            assert_eq!(text, format!("networking:\n  podSubnet: {subnet}\n"));
            assert_eq!(json_to_yaml(&text), None);
        }
    }
}
