//! Waits until the attach/detach controller has attached a volume to the node.
//!
//! The kubelet first reports the volume in `volumesInUse` and then reads `volumesAttached`. The controller takes a volume
//! out of `volumesAttached` only in a Node that does not use it, and then detaches it. So no mounted volume is detached.

use std::time::Duration;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_plan_pods::Ended;
use coracle_plugins::Code;
use coracle_plugins::csi::Strings;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};

use super::driver::Driver;
use super::publication::Publication;
use super::record::{Record, sha256};
use crate::context::Context;
use crate::{Error, Result};

/// Source: `podAttachAndMountTimeout`.
const WAIT_MAX: Duration = Duration::from_secs(123);
/// How often an attachment is checked for exceeding the node's limit. A node cannot watch VolumeAttachments.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the `publish_context` of the volume once it is attached.
pub(super) async fn wait(
    ctx: &Context,
    publication: &Publication,
    driver: &Driver,
    spec: &CSIDriverSpec,
) -> Result<Strings> {
    let record = &publication.record;
    let name = publication.record.unique_name();
    ctx.csi.change(|_| publication.volume.set_attachable());
    let waiting = async {
        let _ = ctx.csi.reported.subscribe().wait_for(|reported| reported.contains(&name)).await;
        let nodes = ctx.admission.node_informer();
        let mut changes = nodes.subscribe();
        loop {
            if nodes.get("", &ctx.config.node_name).is_some_and(|node| lists(&node, &name))
                && lists(&Api::<Node>::all(&ctx.client).get(&ctx.config.node_name).await?, &name)
            {
                return publish_context(ctx, record).await;
            }
            tokio::select! {
                _ = changes.next() => {}
                () = tokio::time::sleep(LIMIT_INTERVAL), if spec.node_allocatable_update_period_seconds.is_some() => {
                    check_limit(ctx, publication, driver).await?;
                }
            }
        }
    };
    tokio::time::timeout(WAIT_MAX, waiting).await.unwrap_or_else(|_| {
        let driver = &record.driver;
        let attachment = attachment_name(ctx, record);
        Err(Error::message(format!(
            "timed out waiting for CSI driver {driver} to attach it, see VolumeAttachment {attachment}"
        )))
    })
}

fn lists(node: &Node, name: &str) -> bool {
    node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten()).any(|volume| volume.name == name)
}

fn attachment_name(ctx: &Context, record: &Record) -> String {
    format!("csi-{}", sha256(&format!("{}{}{}", record.handle, record.driver, ctx.config.node_name)))
}

async fn publish_context(ctx: &Context, record: &Record) -> Result<Strings> {
    let attachment = Api::<VolumeAttachment>::all(&ctx.client).get(&attachment_name(ctx, record)).await?;
    match attachment.status.as_ref().filter(|status| status.attached && !attachment.is_deleting()) {
        Some(status) => Ok(status.attachment_metadata.clone().unwrap_or_default()),
        None => Err(Error::message(format!(
            "VolumeAttachment {} of CSI driver {} is not attached",
            attachment.name(),
            record.driver
        ))),
    }
}

/// Fails the pod if the node has no room for the volume, so that its controller can replace it on another node.
async fn check_limit(ctx: &Context, publication: &Publication, driver: &Driver) -> Result<()> {
    let attachment = Api::<VolumeAttachment>::all(&ctx.client).get(&attachment_name(ctx, &publication.record)).await;
    let code = attachment.ok().and_then(|attachment| attachment.status?.attach_error?.error_code);
    if code != Some(Code::ResourceExhausted as i32) {
        return Ok(());
    }
    driver.publish_node_info(ctx).await?;
    let message = format!("Node has reached its volume attachment limit of CSI driver {}, rejecting pod", driver.name);
    let ended = Ended { reason: "VolumeAttachmentLimitExceeded".to_owned(), message, ..Ended::default() };
    if let Some(inbox) = ctx.workers.get(&publication.uid) {
        inbox.post(|updates| updates.evict = Some(ended));
    }
    Ok(())
}
