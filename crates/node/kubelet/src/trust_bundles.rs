//! Reads ClusterTrustBundles for projected volumes. They are watched only while a pod uses one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coracle_api_meta::LabelSelector;
use coracle_api_types::Object as _;
use coracle_client::{Api, Client, Informer, ListParams};
use coracle_tasks::{Task, locked};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::source::Workers;
use crate::{Error, Result};

const SYNC_WAIT_MAX: Duration = Duration::from_secs(10);

pub(crate) struct TrustBundles {
    client: Client,
    workers: Workers,
    stop: CancellationToken,
    watch: Mutex<Option<Watch>>,
}

struct Watch {
    informer: Informer<ClusterTrustBundle>,
    /// The UIDs of the pods to wake.
    users: Arc<Mutex<BTreeSet<String>>>,
    _stop: DropGuard,
}

impl TrustBundles {
    pub(crate) fn new(client: &Client, workers: &Workers, stop: &CancellationToken) -> Self {
        Self { client: client.clone(), workers: workers.clone(), stop: stop.clone(), watch: Mutex::default() }
    }

    /// Returns the content of a source's file. The pod's worker is woken when any bundle changes.
    pub(crate) async fn get(&self, pod_uid: &str, source: &ClusterTrustBundleProjection) -> Result<String> {
        let informer = {
            let mut watch = locked(&self.watch);
            let watch = watch.get_or_insert_with(|| self.start());
            locked(&watch.users).insert(pod_uid.to_owned());
            watch.informer.clone()
        };
        let synced = tokio::time::timeout(SYNC_WAIT_MAX, informer.wait_synced()).await;
        synced.map_err(|_| Error::message("failed to sync the ClusterTrustBundle cache"))?;
        content(&informer.list(), source)
    }

    /// Forgets a pod, and ends the watch with the last one.
    pub(crate) fn release(&self, pod_uid: &str) {
        locked(&self.watch).take_if(|watch| {
            let mut users = locked(&watch.users);
            users.remove(pod_uid);
            users.is_empty()
        });
    }

    fn start(&self) -> Watch {
        let stop = self.stop.child_token();
        let informer = Informer::start(Api::all(&self.client), ListParams::default(), stop.clone());
        let users: Arc<Mutex<BTreeSet<String>>> = Arc::default();

        let mut changes = informer.subscribe();
        let workers = self.workers.clone();
        let to_wake = users.clone();
        let wake = async move {
            loop {
                changes.next().await;
                let uids = locked(&to_wake).clone();
                uids.iter().for_each(|uid| workers.wake(uid));
            }
        };
        Task::until("watch of trust bundles", &stop, wake).spawn();
        Watch { informer, users, _stop: stop.drop_guard() }
    }
}

fn content(bundles: &[Arc<ClusterTrustBundle>], source: &ClusterTrustBundleProjection) -> Result<String> {
    // A missing selector matches nothing, and an empty one everything.
    let selector = source.label_selector.as_ref().and_then(|selector| coracle_json::to_value(selector).ok());
    let selector = selector.and_then(|selector| LabelSelector::from_value(&selector).ok());
    let is_selected = |bundle: &ClusterTrustBundle| match &source.name {
        Some(name) => bundle.name() == name,
        None => {
            bundle.spec.signer_name == source.signer_name
                && selector.as_ref().is_some_and(|selector| selector.matches_with(|key| bundle.label(key)))
        }
    };

    let selected: Vec<&str> =
        bundles.iter().filter(|bundle| is_selected(bundle)).map(|bundle| &*bundle.spec.trust_bundle).collect();
    if selected.is_empty() && source.optional != Some(true) {
        return Err(Error::message(match &source.name {
            Some(name) => {
                format!("while getting ClusterTrustBundle: clustertrustbundle.certificates.k8s.io {name:?} not found")
            }
            None => "combination of signerName and labelSelector matched zero ClusterTrustBundles".to_owned(),
        }));
    }
    Ok(coracle_pki::workload::merge_trust_bundles(&selected))
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn selects_by_name_or_by_signer_and_labels() {
        let bundle = |name: &str, signer: &str, text: &str| {
            let pem = format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
            let bundle = json!({"metadata": {"name": name, "labels": {"name": name}}, "spec": {"signerName": signer, "trustBundle": pem}});
            Arc::new(from_value::<ClusterTrustBundle>(bundle).expect("a bundle"))
        };
        let bundles = [bundle("a", "s", "AAAA"), bundle("b", "s", "BBBB"), bundle("c", "t", "CCCC")];
        let selected = |mut source: Value| {
            source["path"] = "ca.crt".into();
            let pem = content(&bundles, &from_value(source).expect("a source")).ok()?;
            Some(pem.lines().filter(|line| !line.starts_with('-')).collect::<String>())
        };

        assert_eq!(selected(json!({"name": "c"})).as_deref(), Some("CCCC"));
        assert_eq!(selected(json!({"signerName": "s", "labelSelector": {}})).as_deref(), Some("AAAABBBB"));
        assert_eq!(
            selected(json!({"signerName": "s", "labelSelector": {"matchLabels": {"name": "b"}}})).as_deref(),
            Some("BBBB")
        );
        assert_eq!(selected(json!({"signerName": "s"})), None);
        assert_eq!(selected(json!({"name": "d"})), None);
        assert_eq!(selected(json!({"name": "d", "optional": true})).as_deref(), Some(""));
    }
}
