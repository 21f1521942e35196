//! Tells a runtime in another process the Node's pod CIDRs, from which it may configure its network.

use std::time::Duration;

use crate::context::Ctx;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Returns once the runtime has them: they never change.
pub(super) async fn run(ctx: Ctx) {
    let mut changes = ctx.admission.node_informer().subscribe();
    let mut last_error = None;
    loop {
        let cidrs = ctx.admission.node().spec.as_ref().and_then(|spec| spec.pod_cidrs.clone()).unwrap_or_default();
        if cidrs.is_empty() {
            changes.next().await;
            continue;
        }
        match ctx.runtime.update_pod_cidr(&cidrs.join(",")).await {
            Ok(()) | Err(coracle_cri::Error::Unimplemented(_)) => return,
            Err(error) if last_error.replace(error.clone()).as_ref() != Some(&error) => {
                tracing::warn!(%error, "failed to pass the pod CIDR to the runtime; retrying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
