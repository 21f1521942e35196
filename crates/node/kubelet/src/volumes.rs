//! Pod volumes: set up before the first container starts, kept up to date, and torn down after the last one exits.

mod atomic;
mod by_pv_name;
mod claims;
pub(crate) mod csi;
pub(crate) mod device;
pub(crate) mod empty_dir;
pub(crate) mod events;
pub(crate) mod host_path;
pub(crate) mod in_use;
pub(crate) mod local;
pub(crate) mod mount_options;
mod nfs;
mod ownership;
mod payload;
pub(crate) mod prepared;
pub(crate) mod presence;
mod reservation;
mod selinux;
pub(crate) mod shared_level;
mod sharing;
mod sub_path;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_api_types::Object;
use coracle_host::info::FsStat;
use coracle_host::mount::MountInfo;
use k8s_openapi::api::core::v1::{Pod, Volume};
use serde::{Deserialize, Serialize};

use crate::context::{Context, Ctx};
use crate::error::IoContext;
use crate::fieldpath::DownwardApiValues;
use crate::metrics::STORAGE_OPERATION_DURATION;
use crate::{Error, Result};

pub(crate) use atomic::{create_mount_point, sub_path as sub_path_of_files};
pub(crate) use claims::capacity_of;
pub(crate) use sub_path::{check as check_sub_path, detach as detach_sub_path, prepare as prepare_sub_path};

/// The directory of `emptyDir` volumes in that of a pod.
pub(crate) const EMPTY_DIRS: &str = "volumes/kubernetes.io~empty-dir";

const EMPTY_DIR_PLUGIN: &str = "kubernetes.io/empty-dir";
const HOST_PATH_PLUGIN: &str = "kubernetes.io/host-path";
const SUB_PATH_RETRY: Duration = Duration::from_secs(10);
/// How long a refresh waits for the API server, because a restart of a container may be waiting for the refresh.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(2);

/// Where a volume's content is on the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreparedVolume {
    Directory {
        path: PathBuf,
        readonly: bool,
    },
    /// A directory that only the kubelet writes: a ConfigMap, Secret, projected or downward API volume.
    Files {
        path: PathBuf,
    },
    /// A raw block device.
    Device {
        path: PathBuf,
        readonly: bool,
    },
    /// The file system of an image.
    Image {
        reference: String,
        pull_policy: String,
    },
}

/// The volumes of a pod, by name. [`prepared`] stores them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Volumes {
    pub(crate) by_name: BTreeMap<String, PreparedVolume>,
    /// The pod has had all its volumes, so it waits for none again.
    pub(crate) is_set_up: bool,
    /// When a projected token must next be refreshed, or a failure retried.
    #[serde(skip)]
    pub(crate) refresh: Option<Instant>,
    /// The groups that the PVs give to their users.
    pub(crate) groups: BTreeSet<u32>,
    /// The names of the volumes whose SELinux labels may be changed.
    pub(crate) with_labels: BTreeSet<String>,
    /// The mount point that held each `hostPath` PV when it was first set up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) disks: BTreeMap<String, PathBuf>,
    /// What this kubelet has made of each volume.
    #[serde(skip)]
    pub(crate) infos: Vec<VolumeInfo>,
}

impl Volumes {
    /// Adds the groups of the PVs to a container's supplemental ones.
    pub(crate) fn add_groups(&self, groups: &mut Vec<i64>) {
        for group in self.groups.iter().copied().map(i64::from) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }

    /// Makes the next [`set_up`] set a volume up again.
    pub(crate) fn mark_lost(&mut self, name: &str) {
        self.infos.iter_mut().filter(|info| info.name == name).for_each(|info| info.mounted = false);
    }

    /// Records an attempt to set up a volume.
    fn add(&mut self, mut info: VolumeInfo, prepared: Option<PreparedVolume>) {
        self.groups.extend(info.group);
        if let Some(disk) = info.disk.take() {
            self.disks.entry(info.name.clone()).or_insert(disk);
        }
        if let Some(prepared) = prepared {
            if selinux::is_relabelled(info.plugin, &prepared) {
                self.with_labels.insert(info.name.clone());
            }
            self.by_name.insert(info.name.clone(), prepared);
            info.mounted = true;
        }
        self.infos.push(info);
    }
}

/// What metrics report about one volume of a pod.
#[derive(Debug, Clone)]
pub(crate) struct VolumeInfo {
    pub(crate) name: String,
    /// Upstream's name of the volume plugin.
    pub(crate) plugin: &'static str,
    pub(crate) mounted: bool,
    pub(crate) claim: Option<MountedClaim>,
    /// Set for a provisioned `local` PV, such as one of `local-path`, that the pod can write to.
    pub(crate) provisioned: Option<ProvisionedDir>,
    /// From the PV's annotation `pv.beta.kubernetes.io/gid`.
    pub(crate) group: Option<u32>,
    /// The mount point that holds a `hostPath` PV.
    pub(crate) disk: Option<PathBuf>,
}

impl VolumeInfo {
    fn new(volume: &Volume) -> Self {
        let name = volume.name.clone();
        let plugin = plugin_name(volume);
        Self { name, plugin, mounted: false, claim: None, provisioned: None, group: None, disk: None }
    }
}

/// The directory of a provisioned PV. Nothing may keep it within its capacity.
#[derive(Debug, Clone)]
pub(crate) struct ProvisionedDir {
    /// The name of the PV.
    pub(crate) volume: String,
    pub(crate) path: PathBuf,
    /// In bytes, when the volume was last set up.
    pub(crate) capacity: u64,
}

/// A PVC whose file system can be measured.
#[derive(Debug, Clone)]
pub(crate) struct MountedClaim {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) usage: Usage,
}

/// Where the usage of a volume comes from.
#[derive(Debug, Clone)]
pub(crate) enum Usage {
    /// The file system that holds this path.
    Of(PathBuf),
    /// The last measurement of a CSI driver.
    Reported(tokio::sync::watch::Receiver<Option<FsStat>>),
}

impl Usage {
    pub(crate) fn read(&self) -> Option<FsStat> {
        match self {
            Self::Of(path) => coracle_host::info::statfs(path).ok(),
            Self::Reported(last) => *last.borrow(),
        }
    }
}

/// A volume that failed to be set up.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) volume: String,
    pub(crate) error: Error,
}

/// The pod has had a volume before, from this kubelet or an earlier one.
#[derive(Clone, Copy)]
struct Repeat<'a> {
    prepared: &'a PreparedVolume,
    /// The pod can go on with what it has, so it waits for the API only until then.
    give_up: Instant,
}

/// Sets up the volumes that containers use and that the pod did not have `before`, and refreshes those that the kubelet
/// writes. A volume that fails keeps the files that it has.
pub(crate) async fn set_up(
    ctx: &Ctx,
    pod: &Pod,
    downward_values: &DownwardApiValues,
    before: &Volumes,
) -> (Volumes, Vec<Failure>) {
    let mut volumes = Volumes { infos: Vec::new(), ..before.clone() };
    let mut failures = Vec::new();
    let (mounted, devices) = used_names(pod);
    let mut round = payload::Round::new();
    let give_up = crate::clock::now() + REFRESH_WAIT_MAX;
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let is_device = devices.contains(volume.name.as_str());
        if !is_device && !mounted.contains(volume.name.as_str()) {
            continue;
        }
        let files_dir = payload::plugin_dir(volume).map(|plugin| volume_dir(ctx, pod, plugin, &volume.name));
        let earlier = before.infos.iter().find(|info| info.mounted && info.name == volume.name);
        if let (Some(info), None) = (earlier, &files_dir) {
            volumes.infos.push(info.clone());
            continue;
        }

        let mut info = VolumeInfo::new(volume);
        let started = Instant::now();
        let (prepared, error) = match files_dir {
            Some(path) => set_up_files(ctx, pod, volume, path, downward_values, &mut round, give_up).await,
            None => {
                let repeat = before.by_name.get(&volume.name).map(|prepared| Repeat { prepared, give_up });
                let result = set_up_one(ctx, pod, volume, is_device, downward_values, repeat, &mut info).await;
                result.map_or_else(|error| (None, Some(error)), |prepared| (Some(prepared), None))
            }
        };
        let status = if error.is_none() { "success" } else { "fail-unknown" };
        let labels = [("operation_name", "volume_mount"), ("status", status), ("volume_plugin", info.plugin)];
        if !matches!(error, Some(Error::VolumePending)) {
            ctx.metrics.observe(STORAGE_OPERATION_DURATION, &labels, started.elapsed());
        }
        failures.extend(error.map(|error| Failure { volume: volume.name.clone(), error }));
        volumes.add(info, prepared);
    }

    ctx.metrics.set_volumes(pod.uid(), volumes.infos.clone());
    volumes.is_set_up |= volumes.infos.iter().all(|info| info.mounted);
    volumes.refresh = round.refresh;
    (volumes, failures)
}

/// Writes the files of a ConfigMap, Secret, projected or downward API volume. Returns the volume if it has files, new
/// or old, and why they are not up to date. With old files, it waits for their sources only until `give_up`.
async fn set_up_files(
    ctx: &Ctx,
    pod: &Pod,
    volume: &Volume,
    path: PathBuf,
    downward_values: &DownwardApiValues,
    round: &mut payload::Round,
    give_up: Instant,
) -> (Option<PreparedVolume>, Option<Error>) {
    let target = path.clone();
    let has_files = crate::context::blocking(move || atomic::is_written(&target)).await;
    let payload =
        fetch_until(has_files.then_some(give_up), payload::of(ctx, pod, volume, downward_values, round)).await;

    let target = path.clone();
    let group = fs_group(pod);
    let written = match payload {
        Ok(Some(payload)) => blocking(move || write_files(&target, payload, group)).await,
        Ok(None) => Err(unsupported(volume, &[])),
        Err(error) => Err(error),
    };
    let prepared = (has_files || written.is_ok()).then_some(PreparedVolume::Files { path });
    (prepared, written.err().or(round.renewal_error.take()))
}

/// Waits for the sources of a volume, but only until `give_up` if the pod can go on without them.
async fn fetch_until<T>(give_up: Option<Instant>, fetch: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        result = fetch => result,
        () = crate::clock::sleep_until(give_up) => Err(Error::SlowRefresh),
    }
}

/// Blocks.
fn write_files(path: &Path, payload: payload::Payload, group: Option<u32>) -> Result<()> {
    create_volume_dir(path)?;
    if payload.in_memory {
        mount_tmpfs(path)?;
    }
    let set_ownership = || {
        coracle_selinux::files::inherit(path).map_err(|error| Error::message(error.to_string()))?;
        ownership::apply(path, group, ownership::Access::ReadOnly)
    };
    atomic::write(path, payload.files, set_ownership).map(drop)
}

/// Returns upstream's name of the plugin for a volume. That of a PVC is known only once its PV has been fetched.
fn plugin_name(volume: &Volume) -> &'static str {
    match volume {
        Volume { empty_dir: Some(_), .. } => EMPTY_DIR_PLUGIN,
        Volume { host_path: Some(_), .. } => HOST_PATH_PLUGIN,
        Volume { image: Some(_), .. } => "kubernetes.io/image",
        Volume { config_map: Some(_), .. } => "kubernetes.io/configmap",
        Volume { secret: Some(_), .. } => "kubernetes.io/secret",
        Volume { downward_api: Some(_), .. } => "kubernetes.io/downward-api",
        Volume { projected: Some(_), .. } => "kubernetes.io/projected",
        Volume { nfs: Some(_), .. } => nfs::PLUGIN,
        _ => "N/A",
    }
}

/// Returns the error for a `Volume` or `PersistentVolumeSpec` of a type that is not implemented. The type is the one
/// field that holds an object and is not among `other_fields`.
fn unsupported(spec: &impl serde::Serialize, other_fields: &[&str]) -> Error {
    let spec = coracle_json::to_value(spec).unwrap_or_default();
    let mut fields = spec.as_object().into_iter().flat_map(|fields| fields.iter());
    let source = fields.find(|(name, value)| value.is_object() && !other_fields.iter().any(|other| **name == **other));
    let name = source.map(|(name, _)| name.to_string()).unwrap_or_default();
    Error::message(format!("no volume plugin matched: volume type {name:?} is not supported"))
}

/// Returns the names in all `volumeMounts`, and those in all `volumeDevices`.
fn used_names(pod: &Pod) -> (BTreeSet<&str>, BTreeSet<&str>) {
    let mut mounted = BTreeSet::new();
    let mut devices = BTreeSet::new();
    let Some(spec) = &pod.spec else { return (mounted, devices) };
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let containers = spec.containers.iter().chain(init);
    let containers = containers.map(|container| (&container.volume_mounts, &container.volume_devices));
    let ephemeral = spec.ephemeral_containers.iter().flatten();
    let ephemeral = ephemeral.map(|container| (&container.volume_mounts, &container.volume_devices));
    for (volume_mounts, volume_devices) in containers.chain(ephemeral) {
        mounted.extend(volume_mounts.iter().flatten().map(|mount| mount.name.as_str()));
        devices.extend(volume_devices.iter().flatten().map(|device| device.name.as_str()));
    }
    (mounted, devices)
}

async fn set_up_one(
    ctx: &Ctx,
    pod: &Pod,
    volume: &Volume,
    is_device: bool,
    downward_values: &DownwardApiValues,
    repeat: Option<Repeat<'_>>,
    info: &mut VolumeInfo,
) -> Result<PreparedVolume> {
    in_use::take(ctx, pod, &volume.name, in_use::inline_keys(pod, volume)).await?;

    if let Some(source) = &volume.empty_dir {
        let path = ctx.pod_dir(pod.uid()).join(EMPTY_DIRS).join(&volume.name);
        let allocatable = coracle_plan_pods::resources::quantity(Some(&downward_values.allocatable), "memory");
        let memory = allocatable.map_or(ctx.node.memory_capacity, |memory| memory.value());
        let medium = empty_dir::Medium::of(source, pod, memory)?;
        let target = path.clone();
        let group = fs_group(pod);
        blocking(move || empty_dir::set_up(&target, medium, group)).await?;
        return Ok(PreparedVolume::Directory { path, readonly: false });
    }
    if let Some(source) = &volume.host_path {
        let path = ctx.config.host_path(Path::new(&source.path));
        let path = host_path::set_up(ctx, pod, path, source.type_.clone().unwrap_or_default()).await?;
        return Ok(PreparedVolume::Directory { path, readonly: false });
    }
    if let Some(source) = &volume.csi {
        return csi::set_up(ctx, csi::Request::inline(pod, &volume.name, source), source.read_only == Some(true), info);
    }
    if let Some(source) = &volume.nfs {
        let readonly = source.read_only == Some(true);
        let path =
            nfs::set_up(ctx, pod, &volume.name, source, mount_options::MountOptions::parse(&[], readonly)).await?;
        return Ok(PreparedVolume::Directory { path, readonly });
    }
    if let Some(source) = &volume.image {
        let reference = source.reference.clone().unwrap_or_default();
        let pull_policy = source.pull_policy.clone().unwrap_or_default();
        return Ok(PreparedVolume::Image { reference, pull_policy });
    }
    if let Some(prepared) = claims::set_up(ctx, pod, volume, is_device, repeat, info).await? {
        return Ok(prepared);
    }
    Err(unsupported(volume, &[]))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match coracle_tasks::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(Error::message(format!("volume operation was interrupted: {error}"))),
    }
}

pub(super) fn fs_group(pod: &Pod) -> Option<u32> {
    let group = pod.spec.as_ref()?.security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

/// Source: `fsGroupChangePolicy`.
fn changes_group_on_root_mismatch(pod: &Pod) -> bool {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.and_then(|context| context.fs_group_change_policy.as_deref()) == Some("OnRootMismatch")
}

/// Returns whether `path` is a mount point, without touching the mounted file system, whose server may be gone.
fn is_mounted(path: &Path) -> Result<bool> {
    Ok(find_mount(&coracle_host::mount::mounts()?, path).is_some())
}

/// Returns the topmost mount at `path`, without touching the mounted file system.
fn find_mount<'a>(table: &'a [MountInfo], path: &Path) -> Option<&'a MountInfo> {
    let path = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
    table.iter().rfind(|mount| mount.target == path)
}

fn volume_dir(ctx: &Context, pod: &Pod, plugin: &str, name: &str) -> PathBuf {
    ctx.pod_dir(pod.uid()).join("volumes").join(plugin).join(name)
}

/// Creates a directory with mode 0777, as upstream does; containers mount it read-only. Keeps the bits set for
/// `fsGroup`.
fn create_volume_dir(path: &Path) -> Result<()> {
    std::fs::create_dir_all(path).context(|| format!("create {}", path.display()))?;
    let metadata = std::fs::metadata(path).context(|| format!("stat {}", path.display()))?;
    if metadata.mode() & 0o777 == 0o777 { Ok(()) } else { set_mode(path, 0o777) }
}

/// Mounts a tmpfs on an empty directory. One that has files is left on disk, because containers may be using it.
fn mount_tmpfs(path: &Path) -> Result<()> {
    let mut entries = std::fs::read_dir(path).context(|| format!("read {}", path.display()))?;
    if entries.next().is_none() && !coracle_host::mount::is_mountpoint(path)? {
        empty_dir::mount_memory(path, 0, 0o1777)?;
    }
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
        .context(|| format!("set the mode of {}", path.display()))
}

/// Has the drivers unpublish a pod's CSI volumes, however long that takes. This precedes any teardown of the pod's directory.
pub(crate) async fn unpublish(ctx: &Context, uid: &str) {
    if !ctx.csi.has_pod(uid) {
        return;
    }
    // A subPath is a mount of its own, which would keep the volume's device busy.
    while let Err(error) = tear_down(ctx.pod_dir(uid).join("volume-subpaths")).await {
        tracing::warn!(%error, object = uid, "failed to unmount subPaths; retrying");
        tokio::time::sleep(SUB_PATH_RETRY).await;
    }
    ctx.csi.release(uid).await;
}

/// Removes the directory of a pod that no longer exists.
pub(crate) async fn remove_orphan(ctx: &Context, uid: &str) {
    unpublish(ctx, uid).await;
    if let Err(error) = tear_down(ctx.pod_dir(uid)).await {
        tracing::warn!(%error, object = uid, "failed to remove orphaned pod directory");
    }
}

/// Tears down the volumes of a terminated pod. Termination messages are kept, because a restarted kubelet rereads them.
pub(crate) async fn tear_down_volumes(pod_dir: &Path) -> Result<()> {
    for dir in ["volume-subpaths", "volumes", by_pv_name::DEVICES_DIR] {
        tear_down(pod_dir.join(dir)).await?;
    }
    Ok(())
}

/// Tears down the `emptyDir` volumes of a terminated pod, and the subPaths that would keep their files.
pub(crate) async fn tear_down_empty_dirs(pod_dir: &Path) -> Result<()> {
    tear_down(pod_dir.join("volume-subpaths")).await?;
    tear_down(pod_dir.join(EMPTY_DIRS)).await
}

/// Unmounts everything below a pod's directory, then removes it. Nothing is removed if an unmount fails.
pub(crate) async fn tear_down(pod_dir: PathBuf) -> Result<()> {
    blocking(move || {
        if !pod_dir.exists() {
            return Ok(());
        }
        if let Some((path, error)) = coracle_host::mount::umount_below(&pod_dir)?.into_iter().next() {
            return Err(Error::message(format!("unmount {}: {error}", path.display())));
        }
        coracle_host::fs::remove_all(&pod_dir)?;
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn termination_messages_outlive_volumes() {
        let dir = tempfile::tempdir().expect("create directory");
        for name in ["volumes/a", "volume-subpaths/a", "volumeDevices/a", "containers/c"] {
            std::fs::create_dir_all(dir.path().join(name)).expect("create directory");
        }
        tear_down_volumes(dir.path()).await.expect("tear down");
        let left = std::fs::read_dir(dir.path()).expect("list").flatten().map(|entry| entry.file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["containers"]);
    }

    #[test]
    fn volume_dirs_are_world_writable_and_keep_setgid() {
        let dir = tempfile::tempdir().expect("create directory");
        let path = dir.path().join("a");
        let created_mode = || {
            create_volume_dir(&path).expect("create");
            path.metadata().expect("stat").mode() & 0o7777
        };
        assert_eq!(created_mode(), 0o777);
        set_mode(&path, 0o2777).expect("mode");
        assert_eq!(created_mode(), 0o2777);
    }

    #[test]
    fn unsupported_volume_types_are_named() {
        let volume = coracle_json::json!({"name": "v", "fc": {"lun": 1}});
        let volume: Volume = coracle_json::from_value(volume).expect("valid volume");
        let message = unsupported(&volume, &[]).to_string();
        assert_eq!(message, "no volume plugin matched: volume type \"fc\" is not supported");
    }

    #[test]
    fn volumes_are_mounted_or_devices() {
        let pod = Pod::from_value(&coracle_json::json!({"spec": {
            "containers": [{"name": "a", "volumeMounts": [{"name": "m", "mountPath": "/m"}]}],
            "initContainers": [{"name": "b", "volumeDevices": [{"name": "d", "devicePath": "/dev/d"}]}],
            "volumes": [{"name": "unused"}],
        }}));
        let pod = pod.expect("pod");
        assert_eq!(used_names(&pod), (BTreeSet::from(["m"]), BTreeSet::from(["d"])));
    }
}
