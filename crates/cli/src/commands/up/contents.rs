//! What a cluster gets once its components run: the manifests of `--apply`.

use std::time::Duration;

use coracle_api_types::k8s_openapi::api::core::v1::ServiceAccount;
use coracle_apply::Applier;
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client};

use super::Options;

/// The controller that creates the ServiceAccount may be turned off.
const ACCOUNT_WAIT_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A webhook that hangs must not keep the cluster from becoming Ready.
const APPLY_TIME_MAX: Duration = Duration::from_secs(45);

/// Does what a script may rely on when it is told that the cluster is Ready.
pub(super) async fn prepare(options: &Options, admin: &Client, data_dir: &DataDir) -> Option<Applier> {
    if (options.is_in_background || options.apply.is_some()) && !options.no_controllers {
        let _ = tokio::time::timeout(ACCOUNT_WAIT_MAX, wait_until_pods_are_admitted(admin)).await;
    }

    // There is none unless the last start had `--apply`.
    let _ = std::fs::remove_file(data_dir.apply_status());
    let mut applier = Applier::new(options.apply.as_ref()?, data_dir, admin);
    applier.start(APPLY_TIME_MAX).await;
    Some(applier)
}

/// Never returns.
pub(super) async fn follow(applier: Option<Applier>) {
    match applier {
        Some(mut applier) => Box::pin(applier.follow()).await,
        None => std::future::pending().await,
    }
}

async fn wait_until_pods_are_admitted(admin: &Client) {
    let accounts = Api::<ServiceAccount>::namespaced(admin, "default");
    while accounts.dynamic().get("default").await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
