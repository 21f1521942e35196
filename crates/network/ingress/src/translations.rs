//! Watches the addresses that nodes translate to pods, from the first route that names a host outside the cluster.

use std::sync::Arc;

use coracle_api_types::Object;
use coracle_client::{Api, Client, ListParams, Summaries};
use coracle_plan_routes::{Model, SharedMap, Translation};
use tokio_util::sync::{CancellationToken, DropGuard};

/// With its key in [`Model::translations`].
type Keyed = (String, Arc<Translation>);

#[derive(Default)]
pub(crate) struct Translations {
    /// Once started they stay, so that a route that comes and goes cannot make all nodes list the pods again.
    sources: Option<([Summaries<Keyed>; 4], DropGuard)>,
    /// `None` until all sources have been listed.
    current: Option<SharedMap<Arc<Translation>>>,
}

impl Translations {
    /// Returns the model with the translations that it needs, or `None` until they have been listed.
    pub fn complete(&mut self, model: Model, client: &Client, node_name: &str) -> Option<Model> {
        self.sources.get_or_insert_with(|| {
            let stop = CancellationToken::new();
            let own_name = node_name.to_owned();
            let sources = [
                start(client, &stop, Translation::of_service_cidr),
                start(client, &stop, move |node| Some(Translation::of_node(node, &own_name))),
                start(client, &stop, Translation::of_pod),
                start(client, &stop, Translation::of_service),
            ];
            (sources, stop.drop_guard())
        });
        Some(Model { translations: self.current.clone()?, ..model })
    }

    /// Waits for the first lists, or for a change. Cancel safe.
    pub async fn changed(&mut self) {
        let Some((sources, _)) = &self.sources else { return std::future::pending().await };
        let changes = if self.current.is_some() {
            let [cidrs, nodes, pods, services] = sources;
            tokio::select! {
                changes = cidrs.next() => changes,
                changes = nodes.next() => changes,
                changes = pods.next() => changes,
                changes = services.next() => changes,
            }
        } else {
            for source in sources {
                source.wait_synced().await;
            }
            sources.iter().flat_map(Summaries::take).collect()
        };

        let current = self.current.get_or_insert_default();
        for (old, new) in changes {
            if let Some((key, _)) = old.as_deref() {
                current.remove(key);
            }
            current.apply(new.as_deref().cloned().map(|(key, translation)| (key, Some(translation))));
        }
    }
}

fn start<K: Object>(
    client: &Client,
    stop: &CancellationToken,
    read: impl Fn(&K) -> Option<Translation> + Send + Sync + 'static,
) -> Summaries<Keyed> {
    Summaries::start(&Api::<K>::all(client), ListParams::default(), stop, move |object: &K| {
        let translation = Arc::new(read(object)?);
        Some((format!("{} {}/{}", K::KIND, object.namespace(), object.name()), translation))
    })
}
