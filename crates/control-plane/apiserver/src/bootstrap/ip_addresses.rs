//! Deletes the IPAddresses that no Service has, such as those that a tool has restored from another cluster.
//! Source: `pkg/registry/core/service/ipallocator/controller/repairip.go`.

use coracle_api_meta::object::ObjectExt as _;
use coracle_api_meta::{Status, Value};

use crate::admission::has_cluster_ip;
use crate::registry::delete_options::DeleteOptions;
use crate::registry::internal::target_of;
use crate::registry::{Ctx, delete};
use crate::storage::{self, endpoints};

const MANAGER_LABEL: &str = "ipaddress.kubernetes.io/managed-by";
const ALLOCATOR: &str = "ipallocator.k8s.io";

/// Examines the IPAddresses that were written after the revision `checked`, and advances that. The allocator writes and
/// deletes an address together with its Service, so one that is in order stays so.
pub(super) async fn remove_orphans(ctx: &Ctx, checked: &mut u64) -> Result<(), Status> {
    let Some(resource) = ctx.registry.storage.resources().find("networking.k8s.io", "v1", "ipaddresses") else {
        return Ok(());
    };
    let mut entries = ctx.registry.store.local_range(&resource.collection, "");
    entries.retain(|entry| entry.modified.0 > *checked);

    for entry in &entries {
        let address = storage::object(&resource, entry)?;
        if !is_orphan(ctx, &address)? {
            continue;
        }

        let options = DeleteOptions { uid: Some(address.uid().to_owned()), ..DeleteOptions::default() };
        match delete::delete_object(ctx, &target_of(&ctx.registry, &address)?, &options).await {
            Err(status) if !matches!(status.code, 404 | 409) => return Err(status),
            _ => {}
        }
    }
    *checked = entries.iter().map(|entry| entry.modified.0).max().unwrap_or(*checked);
    Ok(())
}

fn is_orphan(ctx: &Ctx, address: &Value) -> Result<bool, Status> {
    let Ok(ip) = address.name().parse() else { return Ok(false) };
    if address.str_at(&["metadata", "labels", MANAGER_LABEL]) != ALLOCATOR {
        return Ok(false);
    }

    let parent = &address["spec"]["parentRef"];
    let store = &*ctx.registry.store;
    let service = endpoints::load(store, "services", parent.str_at(&["namespace"]), parent.str_at(&["name"]))?;
    Ok(!service.is_some_and(|service| has_cluster_ip(&service, ip)))
}
