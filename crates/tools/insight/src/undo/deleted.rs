//! Creates a deleted object again from its history, and says what does not come back with it.

use std::collections::BTreeSet;

use anyhow::Result;
use coracle_api_meta::{Gvr, ObjectExt as _, Value};
use coracle_client::{DynamicApi, ListParams};
use coracle_kubectl::{Connection, Discovery, Resource, kubectl_error};
use coracle_plan_recreate::owners::{self, Uids};
use coracle_plan_recreate::{last_version, prepare, remove, service};

use super::Undone;
use crate::history::{Change, diff};

/// Recreates the `chosen` version of an object.
pub(super) async fn restore(
    connection: &Connection,
    resource: &Resource,
    chosen: &Value,
    changes: &[Change],
    dry_run: bool,
) -> Result<Undone> {
    let versions = changes.iter().flat_map(|change| change.before.iter().chain(&change.after));
    let original = last_version(versions.chain([chosen])).unwrap_or(chosen);
    let path = format!("{}/{}", resource.gvr.group, resource.gvr.resource);
    let collection = path.trim_start_matches('/');
    let mut object = prepare(collection, original);

    let mut notes = link_owners(connection, &mut object).await?;
    let mut lacks_data = false;
    match collection {
        "persistentvolumeclaims" => {
            if let Some(name) = object["spec"]["volumeName"].as_str().map(str::to_owned) {
                let volumes = DynamicApi::all(&connection.client, &Gvr::new("", "v1", "persistentvolumes"));
                let (has_data, note) = rebind(&mut object, &name, &look_up(&volumes, &name).await?);
                lacks_data = !has_data;
                notes.push(note);
            }
        }
        "services" if service::has_own_address(&object) => notes.extend(keep_address(connection, &mut object).await),
        // Unlike a backup, the history is always of this cluster and its nodes.
        "pods" if original["spec"]["nodeName"].is_string() => {
            object["spec"]["nodeName"] = original["spec"]["nodeName"].clone()
        }
        _ => {}
    }

    let api = resource.api(&connection.client, &connection.namespace);
    let lost = lost_claims(&api, original, changes).await?;
    let created = coracle_recreate::create(&api, &object, dry_run).await.map_err(kubectl_error)?;
    notes.extend(created.losses.iter().map(|loss| format!("It {loss}.")));
    if !lost.is_empty() {
        lacks_data = true;
        notes.push(format!(
            "Its PVCs are gone: {}. To get their data from a backup, delete it again with any new PVCs, and run \
             `coracle restore BACKUP --namespace {}`.",
            lost.join(", "),
            connection.namespace
        ));
    }

    let outcome = if lacks_data { "recreated without its data" } else { "restored" };
    let mut text = format!("{} {outcome}", resource.qualified_name(object.name()));
    if dry_run {
        text = format!("{}{text} (dry run)", diff(None, Some(&object)));
    }
    Ok(Undone { text: [vec![text], notes].concat().join("\n") + "\n", lacks_data })
}

/// Keeps the owners that exist, perhaps with a new UID. The garbage collector would delete the object for any other.
async fn link_owners(connection: &Connection, object: &mut Value) -> Result<Vec<String>> {
    let references = Vec::from_iter(owners::references(object).cloned());
    let mut uids = Uids::new();
    if !references.is_empty() {
        let discovery = Discovery::load(&connection.client).await?;
        for owner in &references {
            let Some(resource) = owner.gvk().and_then(|gvk| discovery.find_kind(&gvk)) else { continue };
            let api = resource.api(&connection.client, &connection.namespace);
            if let Lookup::Found(present) = look_up(&api, owner.str_at(&["name"])).await? {
                uids.insert(owner.str_at(&["uid"]).to_owned(), present.uid().to_owned());
            }
        }
    }

    let lost = owners::forget(object, &|uid| !uids.contains_key(uid));
    owners::link(object, &uids);
    Ok(lost.iter().map(|owner| format!("It has lost its owner, {owner}.")).collect())
}

/// Lets a PVC bind again, to its old PV `name` if that stays. Returns whether its data is known to be there, and what the
/// user has to know.
fn rebind(claim: &mut Value, name: &str, volume: &Lookup) -> (bool, String) {
    let is_being_reclaimed = |volume: &Value| {
        volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
            && !volume.str_at(&["spec", "claimRef", "uid"]).is_empty()
            && volume["status"]["phase"] != "Failed"
    };
    let binds = format!("It binds to the PV {name} again once that has no `spec.claimRef.uid`.");
    match volume {
        Lookup::Found(volume) if !is_being_reclaimed(volume) => (true, binds),
        Lookup::Forbidden => (false, format!("You may not read the PV {name}, which may be gone. {binds}")),
        Lookup::Found(_) | Lookup::Gone => {
            remove(claim, "/spec", &["volumeName"]);
            (false, format!("Its PV {name} is gone or being deleted, so it gets a new, empty volume."))
        }
    }
}

async fn keep_address(connection: &Connection, object: &mut Value) -> Option<String> {
    match DynamicApi::all(&connection.client, &Gvr::new("", "v1", "services")).list(&ListParams::default()).await {
        Ok(others) => service::yield_address(object, &others).map(|loss| format!("It {loss}.")),
        Err(error) => {
            remove(object, "", &["status"]);
            Some(format!("It may get another load balancer address: {error}."))
        }
    }
}

/// Returns the names of the PVCs that an object had, and that are gone or about to go.
async fn lost_claims(api: &DynamicApi, original: &Value, changes: &[Change]) -> Result<Vec<String>> {
    let is_own = |change: &&Change| change.before.as_ref().is_some_and(|before| before.uid() == original.uid());
    let deletion = changes.iter().filter(is_own).find(|change| change.verb.starts_with("delete"));
    let mut deleted = Value::Null;
    if let Some(deletion) = deletion.filter(|_| !original.namespace().is_empty()) {
        let path = format!("{}?history=true&claimsDeletedAfter={}", api.path(original.name(), ""), deletion.revision);
        deleted = api.client().get_json(&path).await.map_err(kubectl_error)?;
    }

    let is_custom = coracle_plan_recreate::is_custom(&format!("{}/{}", api.gvr().group, api.gvr().resource));
    let gvr = Gvr::new("", "v1", "persistentvolumeclaims");
    let claims = DynamicApi::namespaced(api.client(), &gvr, original.namespace());
    let mut lost = Vec::new();
    for name in claims_of(original, is_custom, &deleted["deletedClaims"]) {
        if matches!(look_up(&claims, &name).await?, Lookup::Gone) {
            lost.push(name);
        }
    }
    Ok(lost)
}

/// Returns the PVCs that an object's pods use, and those among the `deleted` ones that belonged to it.
fn claims_of(object: &Value, is_custom: bool, deleted: &Value) -> BTreeSet<String> {
    // An operator that deletes the PVCs itself finds them by a label.
    let has_label = |claim: &Value| claim.labels().into_iter().flatten().any(|(_, value)| *value == object.name());
    let is_owned = |claim: &Value| owners::references(claim).any(|owner| owner["uid"] == object.uid());
    let own = deleted.items().iter().filter(|claim| is_owned(claim) || (is_custom && has_label(claim)));
    let mut names = BTreeSet::from_iter(own.map(|claim| claim.name().to_owned()));
    if is_custom {
        return names;
    }

    let spec = &object["spec"];
    let pods = [spec, &spec["template"]["spec"], &spec["jobTemplate"]["spec"]["template"]["spec"]];
    let volumes = pods.into_iter().flat_map(|pod| pod["volumes"].items().iter());
    names.extend(volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned)));

    let first = spec["ordinals"]["start"].as_u64().unwrap_or_default();
    let ordinals = first..first + object["status"]["replicas"].as_u64().unwrap_or_default();
    for template in spec["volumeClaimTemplates"].items() {
        names.extend(ordinals.clone().map(|ordinal| format!("{}-{}-{ordinal}", template.name(), object.name())));
    }
    names
}

enum Lookup {
    Found(Value),
    /// It is deleted, or being deleted.
    Gone,
    Forbidden,
}

async fn look_up(api: &DynamicApi, name: &str) -> Result<Lookup> {
    let object: Value = match api.get(name).await {
        Err(error) if error.is_not_found() => return Ok(Lookup::Gone),
        Err(error) if error.status().is_some_and(|status| status.code == 403) => return Ok(Lookup::Forbidden),
        found => coracle_json::from_slice(&found.map_err(kubectl_error)?)?,
    };
    Ok(if object.is_deleting() { Lookup::Gone } else { Lookup::Found(object) })
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_pvc_has_its_data_only_if_its_pv_is_known_to_stay() {
        let found = |policy: &str, phase: &str| {
            let spec = json!({"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "old"}});
            Lookup::Found(json!({"spec": spec, "status": {"phase": phase}}))
        };
        for (volume, has_data, names_the_pv) in [
            (found("Retain", "Released"), true, true),
            (found("Delete", "Failed"), true, true),
            (found("Delete", "Released"), false, false),
            (Lookup::Gone, false, false),
            (Lookup::Forbidden, false, true),
        ] {
            let mut claim = json!({"spec": {"volumeName": "pv"}});
            let (result, note) = rebind(&mut claim, "pv", &volume);
            assert_eq!((result, claim["spec"].get("volumeName").is_some()), (has_data, names_the_pv), "{note}");
        }
    }
}
