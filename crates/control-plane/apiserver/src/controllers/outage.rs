//! Ends the watches of other processes while the shared store is unavailable, so that they move to another server.
//! Source: `terminateAllWatchers` of `k8s.io/apiserver/pkg/storage/cacher`.

use std::sync::Weak;
use std::time::Duration;

use crate::registry::Registry;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the registry is dropped.
pub(crate) async fn run(registry: Weak<Registry>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(registry) = registry.upgrade() else { return };
        if registry.store.write_error().is_some() {
            registry.end_remote_watches();
        }
    }
}
