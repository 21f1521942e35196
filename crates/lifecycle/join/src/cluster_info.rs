//! The public `cluster-info` ConfigMap: the cluster's address and CA, signed with every bootstrap token.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::Value;
use coracle_api_types::k8s_openapi::api::core::v1::ConfigMap;
use coracle_client::{Api, Client};
use coracle_json::json;
use coracle_pki::BootstrapToken;

const NAMESPACE: &str = "kube-public";
const NAME: &str = "cluster-info";
const KUBECONFIG: &str = "kubeconfig";

/// The content of the ConfigMap.
#[derive(Debug, Clone)]
pub struct ClusterInfo {
    pub(crate) server: String,
    pub(crate) ca_pem: String,
    data: BTreeMap<String, String>,
}

impl ClusterInfo {
    pub(crate) async fn fetch(client: &Client) -> Result<Self> {
        let found = Api::<ConfigMap>::namespaced(client, NAMESPACE).get(NAME).await?;
        Self::parse(found.data.unwrap_or_default()).context("ConfigMap kube-public/cluster-info holds no server and CA")
    }

    pub(crate) fn parse(data: BTreeMap<String, String>) -> Option<Self> {
        let kubeconfig = coracle_api_meta::yaml::first(data.get(KUBECONFIG)?).ok()?.value;
        let cluster = kubeconfig.pointer("/clusters/0/cluster")?;
        let ca_pem = String::from_utf8(STANDARD.decode(cluster["certificate-authority-data"].as_str()?).ok()?).ok()?;
        Some(Self { server: cluster["server"].as_str()?.to_owned(), ca_pem, data })
    }

    /// Returns the ConfigMap without signatures.
    pub fn object(server: &str, ca_pem: &str) -> Value {
        let cluster = json!({"server": server, "certificate-authority-data": STANDARD.encode(ca_pem)});
        let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME, "namespace": NAMESPACE},
            "data": {KUBECONFIG: kubeconfig.to_string()}})
    }

    pub(crate) fn signature(&self, token: &BootstrapToken) -> Option<&String> {
        self.data.get(&format!("jws-kubeconfig-{}", token.id))
    }

    pub(crate) fn is_signed_with(&self, token: &BootstrapToken) -> bool {
        let expected = self.data.get(KUBECONFIG).map(|kubeconfig| token.sign_detached(kubeconfig));
        expected.is_some_and(|expected| self.signature(token) == Some(&expected))
    }
}
