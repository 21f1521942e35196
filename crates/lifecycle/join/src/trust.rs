//! How a worker follows a rotation of the cluster's CA: it takes the CAs from `coracle-config`, and reports on its Node
//! what it has. Its certificates are replaced by [`crate::certificates`] once another CA signs.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_types::k8s_openapi::api::core::v1::{ConfigMap, Node};
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, Informer, Patch, PatchParams};
use coracle_instance::cluster_network::CONFIG_MAP;
use coracle_json::json;
use coracle_pki::{is_issued_by, key_hashes, split_bundle};
use coracle_tasks::{blocking, warn_limited};
use coracle_well_known::names;

use crate::Membership;
use crate::certificates::Purpose;

/// The key of `coracle-config` with the CAs to trust, the signing one first. It is absent before the first rotation.
pub const BUNDLE_KEY: &str = "caBundle";
/// The key of `coracle-config` with the cross-signed certificates that vouch for those CAs.
pub const CROSS_KEY: &str = "caCrossCertificates";
/// The annotation in which a worker's Node has the [`report`] of the CAs that it uses.
pub const ANNOTATION: &str = names::CERTIFICATE_AUTHORITIES;

/// How often the files are checked until the Node's annotation is current.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns what a worker reports once it trusts exactly `bundle` and has both its certificates from the first CA in it.
#[must_use]
pub fn report(bundle: &str) -> String {
    key_hashes(bundle).iter().map(|hash| hash.get(..16).unwrap_or(hash)).collect::<Vec<_>>().join(",")
}

/// Follows `maps`, which holds `coracle-config`. `installed` has the CAs and the certificate that the kubelet serves
/// with. Never returns.
pub async fn follow(
    client: Client,
    maps: Informer<ConfigMap>,
    data_dir: DataDir,
    installed: tokio::sync::watch::Receiver<(String, String)>,
) {
    let mut changes = maps.subscribe();
    loop {
        changes.next().await;
        while let Some(data) = maps.get("kube-system", CONFIG_MAP).and_then(|map| map.data.clone()) {
            let installed = installed.borrow().clone();
            match step(&client, &data, &data_dir, &installed).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => warn_limited!("failed to follow the rotation of the cluster's CA: {error:#}"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Returns whether the worker has reached the published state and reported it.
async fn step(
    client: &Client,
    data: &BTreeMap<String, String>,
    data_dir: &DataDir,
    (installed_cas, installed_certificate): &(String, String),
) -> Result<bool> {
    let Some(offered) = data.get(BUNDLE_KEY) else { return Ok(true) };
    let member = blocking(|| Membership::load(data_dir))?;
    // Whoever may edit the ConfigMap must not be able to choose whom the kubelet obeys.
    let cross = data.get(CROSS_KEY).map_or("", String::as_str);
    let bundle = coracle_pki::vouched_for(offered, cross, &member.ca_pem)
        .with_context(|| format!("the node's CA does not vouch for the one in ConfigMap kube-system/{CONFIG_MAP}"))?;
    if key_hashes(&bundle) != key_hashes(&member.ca_pem) {
        blocking(|| store(data_dir, &member.ca_pem, &bundle))?;
        return Ok(false);
    }
    let own = blocking(|| member.certificates.load(Purpose::Client));
    if *installed_cas != member.ca_pem
        || !is_issued_by(installed_certificate, &bundle)
        || !own.is_some_and(|own| is_issued_by(&own.issued.cert_pem, &bundle))
    {
        return Ok(false);
    }
    blocking(|| crate::membership::update_node_kubeconfigs(data_dir))?;
    // The transport reads its files at most once a second, so the report goes out with the new certificate.
    tokio::time::sleep(CHECK_INTERVAL).await;
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: report(offered)}}}));
    Api::<Node>::all(client).patch(&member.settings.node_name, &patch, &PatchParams::default()).await?;
    Ok(true)
}

/// Replaces the CAs that the worker trusts, and remembers those that it gives up.
pub(crate) fn store(data_dir: &DataDir, current: &str, bundle: &str) -> Result<()> {
    let kept = key_hashes(bundle);
    let is_dropped = |ca: &String| !key_hashes(ca).iter().any(|hash| kept.contains(hash));
    coracle_bootstrap::record_retired(
        data_dir,
        &split_bundle(current).into_iter().filter(is_dropped).collect::<String>(),
    )?;
    Ok(coracle_bootstrap::write_private(&data_dir.pki("ca.crt"), bundle.as_bytes())?)
}
