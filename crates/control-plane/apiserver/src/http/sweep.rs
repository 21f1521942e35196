//! Frees what the server keeps for deleted objects, without waiting for a request that would replace it.

use std::sync::Weak;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::server::Server;
use crate::storage::resources::CRDS;

const INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the server stops or is dropped.
pub(super) async fn run(server: Weak<Server>, stopping: CancellationToken) {
    let mut swept_crds = None;
    while stopping.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let Some(server) = server.upgrade() else { return };
        drop_series(&server);
        crate::cache::expire_all();
        server.documents.drop_outdated();
        server.storage.drop_unused();
        server.registry.admission.compile_policies();
        server.registry.authorizer.catch_up(&*server.store);
        server.registry.services.catch_up(&*server.store);

        let crds = server.store.local_collection_revision(CRDS);
        if swept_crds.replace(crds) != Some(crds) {
            coracle_api_meta::regexp::clear_cache();
        }
    }
}

/// Drops the series of deleted CRDs, webhooks, APIServices and FlowSchemas.
pub(super) fn drop_series(server: &Server) {
    let metrics = &server.metrics;
    let resources = server.storage.resources();
    server.requests.forget_unserved(&resources);
    metrics.retain_deprecated(&|group, version, resource| resources.find(group, version, resource).is_some());
    let collections: std::collections::BTreeSet<&str> =
        resources.all().iter().map(|resource| &*resource.collection).collect();
    metrics.storage.retain(&collections);
    metrics.list_counts.retain(&|collection| collections.contains(collection));

    metrics.retain_webhooks(&server.registry.admission.webhook_names());
    metrics.retain_api_services(&server.storage.api_services().all().iter().map(|it| it.name.clone()).collect());
    server.flow_control.forget_deleted();
}
