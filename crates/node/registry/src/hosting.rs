//! Tells tools where the registry is. Source: KEP-1755.

use coracle_api_meta::Gvr;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, Patch, PatchParams, Result};
use coracle_json::json;

const NAME: &str = "local-registry-hosting";
const LABEL: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "coracle-registry";

/// Creates or updates the ConfigMap.
pub async fn announce(client: &Client, port: u16) -> Result<()> {
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME, "labels": {(LABEL): MANAGER}},
        "data": {"localRegistryHosting.v1": format!("host: \"localhost:{port}\"\n")}});
    api(client).patch(NAME, "", &Patch::Apply(object), &PatchParams::apply(MANAGER)).await.map(drop)
}

/// Deletes the ConfigMap if [`announce`] has written it. Otherwise tools would push to the next process on that port.
pub async fn withdraw(client: &Client) -> Result<()> {
    let own = ListParams::default().fields(&format!("metadata.name={NAME}")).labels(&format!("{LABEL}={MANAGER}"));
    api(client).delete_collection(&DeleteParams::default(), &own).await.map(drop)
}

fn api(client: &Client) -> DynamicApi {
    DynamicApi::namespaced(client, &Gvr::new("", "v1", "configmaps"), "kube-public")
}
