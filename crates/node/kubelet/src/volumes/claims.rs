//! Resolves PVCs to the PVs on this node. Source: kubelet `desired_state_of_world_populator.go`, `pkg/volume/local`.

use std::path::{Path, PathBuf};

use coracle_api_meta::Quantity;
use coracle_api_types::Object;
use coracle_client::Api;
use coracle_plan_pods::selector_matches;
use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod, Volume,
};

use super::mount_options::MountOptions;
use super::{
    HOST_PATH_PLUGIN, MountedClaim, PreparedVolume, ProvisionedDir, Repeat, Usage, VolumeInfo, blocking, by_pv_name,
    csi, host_path, in_use, local, nfs, presence, sharing, unsupported,
};
use crate::context::Ctx;
use crate::{Error, Result};

const PROTECTION: &str = "kubernetes.io/pvc-protection";
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const GROUP: &str = "pv.beta.kubernetes.io/gid";
/// Takes precedence over `mountOptions`. Source: `MountOptionFromSpec`.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

/// Sets up a PVC or generic ephemeral volume, and returns `None` for other types. `is_device` means that containers use
/// it as a raw block device.
pub(super) async fn set_up(
    ctx: &Ctx,
    pod: &Pod,
    volume: &Volume,
    is_device: bool,
    repeat: Option<Repeat<'_>>,
    info: &mut VolumeInfo,
) -> Result<Option<PreparedVolume>> {
    let (name, readonly) = match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => (source.claim_name.clone(), source.read_only == Some(true)),
        (None, Some(_)) => (format!("{}-{}", pod.name(), volume.name), false),
        (None, None) => return Ok(None),
    };
    let give_up = repeat.map(|repeat| repeat.give_up);
    let (claim, found) = super::fetch_until(give_up, fetch(ctx, pod, volume, &name)).await?;
    let bound_to = found.name().to_owned();
    if !allows_node(&found, &ctx.admission.node()) && !has_sandbox(ctx, pod) {
        return Err(Error::NodeAffinity(bound_to));
    }
    let capacity = found.annotation(PROVISIONED_BY).and_then(|_| capacity_of(&found));
    info.group = found.annotation(GROUP).and_then(|group| group.parse().ok());
    let spec = PersistentVolumeSpec { mount_options: mount_options_of(&found), ..follow_move(ctx, found).await? };
    check_mode(&volume.name, spec.volume_mode.as_deref(), is_device).map_err(Error::message)?;
    let keys = in_use::persistent_keys(&format!("{}/{name}", pod.namespace()), &bound_to, &spec);
    in_use::take(ctx, pod, &volume.name, keys).await?;
    if spec.csi.is_some() {
        let prepared = csi::set_up(ctx, csi::Request::persistent(pod, claim, spec), readonly, info)?;
        if let PreparedVolume::Device { path, .. } = &prepared {
            by_pv_name::link_device(ctx, pod, csi::PLUGIN_DIR, &bound_to, path).await?;
        }
        return Ok(Some(prepared));
    }
    let is_exclusive = spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod");
    // A `local` file system is taken when its ownership is set.
    if is_exclusive && (spec.local.is_none() || is_device) {
        sharing::take_exclusively(ctx, pod, &volume.name, &name).await?;
    }
    let mount_options = spec.mount_options.as_deref().unwrap_or_default();
    if let Some(source) = spec.nfs.as_ref().filter(|_| !is_device) {
        info.plugin = nfs::PLUGIN;
        let options = MountOptions::parse(mount_options, readonly || source.read_only == Some(true));
        let readonly = options.is_read_only();
        let path = nfs::set_up(ctx, pod, &volume.name, source, options).await?;
        by_pv_name::show(ctx, pod, nfs::PLUGIN_DIR, &volume.name, &bound_to, &path).await;
        return Ok(Some(PreparedVolume::Directory { path, readonly }));
    }
    if let Some(source) = spec.host_path.clone().filter(|_| !is_device) {
        info.plugin = HOST_PATH_PLUGIN;
        if !mount_options.is_empty() {
            return Err(Error::message("mount options are not supported for this volume type"));
        }
        let path = set_up_host_path(ctx, pod, source, repeat, info).await?;
        return Ok(Some(PreparedVolume::Directory { path, readonly }));
    }
    let Some(mut source) = spec.local.clone() else {
        return Err(unsupported(&spec, &["capacity", "claimRef", "nodeAffinity"]));
    };
    info.plugin = local::PLUGIN;
    let absolute = coracle_tasks::blocking(|| ctx.config.host_paths.absolute(Path::new(&source.path)))?;
    source.path = absolute.to_string_lossy().into_owned();
    if is_device {
        let path = PathBuf::from(&source.path);
        blocking(move || host_path::check(Path::new(&source.path), "BlockDevice")).await?;
        by_pv_name::link_device(ctx, pod, local::PLUGIN_DIR, &bound_to, &path).await?;
        return Ok(Some(PreparedVolume::Device { path, readonly }));
    }
    let options = MountOptions::parse(mount_options, readonly);
    let readonly = options.is_read_only();
    let names = local::Names { volume: &volume.name, claim: &name, pv: &bound_to };
    let path = local::set_up(ctx, pod, names, source, options, is_exclusive).await?;
    by_pv_name::show(ctx, pod, local::PLUGIN_DIR, &volume.name, &bound_to, &path).await;
    let dir = |capacity| ProvisionedDir { volume: bound_to, path: path.clone(), capacity };
    info.provisioned = capacity.filter(|_| !readonly).map(dir);
    info.claim = Some(MountedClaim { namespace: pod.namespace().to_owned(), name, usage: Usage::Of(path.clone()) });
    Ok(Some(PreparedVolume::Directory { path, readonly }))
}

/// Returns the path of a `hostPath` PV. A missing directory is created only for the pod's first use of the volume.
async fn set_up_host_path(
    ctx: &Ctx,
    pod: &Pod,
    source: HostPathVolumeSource,
    repeat: Option<Repeat<'_>>,
    info: &mut VolumeInfo,
) -> Result<PathBuf> {
    let path = match repeat.map(|repeat| repeat.prepared) {
        Some(PreparedVolume::Directory { path, .. }) => path.clone(),
        _ => {
            let path = host_path::set_up(ctx, pod, source.path.into(), source.type_.unwrap_or_default()).await?;
            blocking(move || host_path::create_if_missing(&path).map(|()| path)).await?
        }
    };

    let files = path.clone();
    info.disk = Some(blocking(move || presence::disk_of(&files)).await?);
    Ok(path)
}

/// Returns the PVC `name` and its PV, if they are bound to each other.
async fn fetch(ctx: &Ctx, pod: &Pod, volume: &Volume, name: &str) -> Result<(PersistentVolumeClaim, PersistentVolume)> {
    let failed =
        |message: String| Error::message(format!("error processing PVC {}/{name}: {message}", pod.namespace()));
    let claims = Api::<PersistentVolumeClaim>::namespaced(&ctx.client, pod.namespace());
    let claim =
        claims.get(name).await.map_err(|error| failed(format!("failed to fetch PVC from API server: {error}")))?;
    let bound_to = volume_of(&claim).map_err(failed)?;
    if volume.ephemeral.is_some() && !is_owned_by(&claim, pod) {
        let namespace = pod.namespace();
        let pod = pod.name();
        let message = format!("PVC {namespace}/{name} was not created for pod {namespace}/{pod} (pod is not owner)");
        return Err(Error::message(message));
    }
    let found = Api::<PersistentVolume>::all(&ctx.client).get(&bound_to).await;
    let found = found.map_err(|error| failed(format!("failed to fetch PV {bound_to} from API server: {error}")))?;
    check_owner(&found, &claim).map_err(failed)?;
    Ok((claim, found))
}

fn mount_options_of(volume: &PersistentVolume) -> Option<Vec<String>> {
    let Some(list) = volume.annotation(MOUNT_OPTIONS) else { return volume.spec.as_ref()?.mount_options.clone() };
    Some(list.split(',').filter(|option| !option.is_empty()).map(str::to_owned).collect())
}

/// Returns the PV's spec, with the path that a volume of `local-path` has after its data directory was moved or copied.
async fn follow_move(ctx: &Ctx, volume: PersistentVolume) -> Result<PersistentVolumeSpec> {
    let is_own = volume.annotation(PROVISIONED_BY) == Some(coracle_well_known::names::LOCAL_PATH_PROVISIONER);
    let mut spec = volume.spec.unwrap_or_default();
    if let Some(source) = spec.local.as_mut().filter(|_| is_own)
        && let Some((dir, name)) = ctx.config.volumes_dir.as_ref().zip(Path::new(&source.path).file_name())
    {
        // A cluster that was started from a backup directory has none there, and uses those of its original.
        let path = coracle_well_known::volume_dirs::path(dir, &name.to_string_lossy());
        if let Some(path) = blocking(move || Ok(path.is_dir().then_some(path))).await? {
            source.path = path.to_string_lossy().into_owned();
        }
    }
    Ok(spec)
}

/// Returns the capacity of a PV in bytes.
pub(crate) fn capacity_of(volume: &PersistentVolume) -> Option<u64> {
    let size = volume.spec.as_ref()?.capacity.as_ref()?.get("storage")?;
    u64::try_from(Quantity::parse(&size.0).ok()?.value()).ok()
}

/// Source: `volume.CheckNodeAffinity`.
fn allows_node(volume: &PersistentVolume, node: &Node) -> bool {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|selector| selector_matches(selector, node))
}

/// Returns whether an earlier kubelet has set the pod up. It keeps its volumes when the node's labels change.
fn has_sandbox(ctx: &Ctx, pod: &Pod) -> bool {
    ctx.workers.get(pod.uid()).is_some_and(|inbox| inbox.snapshot().runtime.ready_sandbox().is_some())
}

fn check_mode(volume: &str, mode: Option<&str>, is_device: bool) -> std::result::Result<(), String> {
    let mode = mode.unwrap_or("Filesystem");
    if is_device == (mode == "Block") {
        return Ok(());
    }
    let field = if is_device { "volumeDevices" } else { "volumeMounts" };
    Err(format!("volume {volume} has volumeMode {mode}, but is specified in {field}"))
}

/// Returns the name of the PV that a PVC is bound to.
fn volume_of(claim: &PersistentVolumeClaim) -> std::result::Result<String, String> {
    let is_protected = claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == PROTECTION);
    if claim.is_deleting() && !is_protected {
        return Err("PVC is being deleted".to_owned());
    }
    let is_bound = match claim.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Bound") => true,
        Some("Lost") => false,
        // The scheduler binds the pod once it sees this annotation, which is written just before the phase.
        _ => claim.annotation(BIND_COMPLETED).is_some(),
    };
    if !is_bound {
        return Err("PVC is not bound".to_owned());
    }
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).filter(|name| !name.is_empty());
    name.ok_or_else(|| "PVC has empty pvc.Spec.VolumeName".to_owned())
}

/// Returns whether the PVC was created for an ephemeral volume of the pod.
fn is_owned_by(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && owner.uid == pod.uid())
}

/// Checks that the PV's `claimRef` points back to the PVC.
fn check_owner(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> std::result::Result<(), String> {
    let name = volume.name();
    let Some(owner) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else {
        return Err(format!(
            "found PV object {name} but it has a nil pv.Spec.ClaimRef indicating it is not yet bound to the claim"
        ));
    };
    let owner = owner.uid.as_deref().unwrap_or_default();
    let uid = claim.uid();
    if owner == uid {
        return Ok(());
    }
    Err(format!("found PV object {name} but its pv.Spec.ClaimRef.UID {owner} does not point to claim.UID {uid}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_json::json;

    #[test]
    fn volume_mode_must_match_usage() {
        assert_eq!([check_mode("v", None, false), check_mode("v", Some("Block"), true)], [Ok(()), Ok(())]);
        let message = "volume v has volumeMode Filesystem, but is specified in volumeDevices";
        assert_eq!(check_mode("v", None, true).unwrap_err(), message);
        let message = "volume v has volumeMode Block, but is specified in volumeMounts";
        assert_eq!(check_mode("v", Some("Block"), false).unwrap_err(), message);
    }

    #[test]
    fn node_affinity_must_match_the_node() {
        let node = json!({"metadata": {"name": "a", "labels": {"kubernetes.io/hostname": "a"}}});
        let node = Node::from_value(&node).expect("node");
        let allows = |host: &str| {
            let term = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [host]});
            let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}});
            let value = json!({"metadata": {"name": "v"}, "spec": {"nodeAffinity": affinity}});
            allows_node(&PersistentVolume::from_value(&value).expect("volume"), &node)
        };
        assert!(allows("a") && !allows("b") && allows_node(&PersistentVolume::default(), &node));
    }

    #[test]
    fn requires_a_mutual_pvc_and_pv_binding() {
        let claim = |status: coracle_json::Value, deleted: coracle_json::Value, finalizers: &[&str]| {
            let meta = json!({"name": "c", "uid": "u", "deletionTimestamp": deleted, "finalizers": finalizers});
            let value = json!({"metadata": meta, "spec": {"volumeName": "v"}, "status": status});
            PersistentVolumeClaim::from_value(&value).expect("claim")
        };
        let bound = json!({"phase": "Bound"});
        let when = json!("2026-01-01T00:00:00Z");
        let good = claim(bound.clone(), json!(null), &[]);
        assert_eq!(volume_of(&good).as_deref(), Ok("v"));
        assert_eq!(volume_of(&claim(bound.clone(), when.clone(), &[PROTECTION])).as_deref(), Ok("v"));
        assert!(volume_of(&claim(bound, when, &[])).is_err());
        for (phase, is_bound) in [("Lost", false), ("Pending", true)] {
            let mut claim = claim(json!({"phase": phase}), json!(null), &[]);
            assert!(volume_of(&claim).is_err());
            claim.metadata.annotations = Some([(BIND_COMPLETED.to_owned(), "yes".to_owned())].into());
            assert_eq!(volume_of(&claim).is_ok(), is_bound, "{phase}");
        }
        let volume = |owner: coracle_json::Value| {
            let value = json!({"metadata": {"name": "v"}, "spec": {"claimRef": owner}});
            PersistentVolume::from_value(&value).expect("volume")
        };
        assert_eq!(check_owner(&volume(json!({"uid": "u"})), &good), Ok(()));
        assert!(check_owner(&volume(json!({"uid": "other"})), &good).is_err());
        assert!(check_owner(&volume(json!(null)), &good).is_err());
    }

    #[test]
    fn the_annotation_replaces_the_mount_options() {
        for (annotations, expected) in [(json!({}), "sync"), (json!({(MOUNT_OPTIONS): "ro,,hard"}), "ro hard")] {
            let volume = json!({"metadata": {"annotations": annotations}, "spec": {"mountOptions": ["sync"]}});
            let options = mount_options_of(&PersistentVolume::from_value(&volume).expect("volume"));
            assert_eq!(options.expect("options").join(" "), expected);
        }
    }
}
