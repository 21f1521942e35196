//! Keeps a pod from starting on a volume while an orphan, a pod that has left the API, still runs on it.
//!
//! A forced deletion leaves orphans, and so does a restore, which turns the API back in time. The API then cannot say which
//! volumes they have. So before a pod gets a volume, the kubelet records the volume's keys in the pod's directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api_types::Object as _;
use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolumeSpec, Pod, Volume};

use super::blocking;
use crate::context::{Context, Ctx};
use crate::error::IoContext as _;
use crate::{Error, Result};

/// In a pod's directory. It has one file for each volume, with its keys as an array in JSON.
const RECORDS_DIR: &str = "volume-keys.v1";
/// The plugins whose directories are named after PVs.
const PV_PLUGIN_DIRS: [&str; 3] = [super::local::PLUGIN_DIR, super::nfs::PLUGIN_DIR, super::csi::PLUGIN_DIR];
/// These hold no data. Storage and network plugins mount them, and a stuck orphan may need such a plugin to stop.
const SYSTEM_DIRS: [&str; 5] = ["/dev", "/proc", "/sys", "/run", "/var/run"];

/// Two volumes are the same if they have a key in common.
pub(crate) type Keys = BTreeSet<String>;

/// Returns the key of the PVC `NAMESPACE/NAME`.
pub(crate) fn claim_key(claim: &str) -> String {
    format!("pvc:{claim}")
}

/// Returns the keys of the PV `name`. After a restore, another PV and another PVC may stand for the same storage.
pub(super) fn persistent_keys(claim: &str, name: &str, spec: &PersistentVolumeSpec) -> Keys {
    let mut keys = Keys::from([claim_key(claim), pv_key(name)]);
    keys.extend(spec.local.as_ref().map(|source| path_key(&source.path)));
    keys.extend(spec.host_path.as_ref().map(|source| path_key(&source.path)));
    keys.extend(spec.nfs.as_ref().map(nfs_key));
    keys.extend(spec.csi.as_ref().map(|source| format!("csi:{}^{}", source.driver, source.volume_handle)));
    keys
}

/// Returns the keys of a `hostPath` or `nfs` volume that the pod can write to, and none for any other volume.
pub(super) fn inline_keys(pod: &Pod, volume: &Volume) -> Keys {
    let holds_data = |path: &&str| !SYSTEM_DIRS.iter().any(|dir| Path::new(path).starts_with(dir));
    let host_path = volume.host_path.as_ref().map(|source| source.path.as_str()).filter(holds_data);
    let nfs = volume.nfs.as_ref().filter(|source| source.read_only != Some(true));

    let key = host_path.map(path_key).or_else(|| nfs.map(nfs_key));
    key.filter(|_| has_writable_mount(pod, &volume.name)).into_iter().collect()
}

/// Records that the pod's `volume` has these keys. Fails while an orphan runs on it, unless the pod runs already. The pod's
/// worker is woken when the orphan has stopped.
pub(super) async fn take(ctx: &Ctx, pod: &Pod, volume: &str, keys: Keys) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }

    let ctx = ctx.clone();
    let uid = pod.uid().to_owned();
    let volume = volume.to_owned();
    blocking(move || {
        let is_running = ctx.workers.get(&uid).is_some_and(|inbox| inbox.snapshot().runtime.has_running());
        if !is_running {
            check_orphans(&ctx, &uid, &keys)?;
            return record(&ctx.pod_dir(&uid), &volume, &keys);
        }

        // A full disk must not take the volume from a pod that runs.
        if let Err(error) = record(&ctx.pod_dir(&uid), &volume, &keys) {
            coracle_tasks::warn_limited!(%error, object = uid, "failed to record a volume of a running pod");
        }
        Ok(())
    })
    .await
}

/// Returns the UIDs of the orphans that may still run on a volume with one of these keys. Blocks.
pub(crate) fn orphans_on(ctx: &Context, keys: &Keys) -> Vec<String> {
    let mut uids = ctx.workers.running_orphans();
    uids.retain(|uid| !recorded(&ctx.pod_dir(uid)).is_disjoint(keys));
    uids
}

fn check_orphans(ctx: &Context, uid: &str, keys: &Keys) -> Result<()> {
    for orphan in orphans_on(ctx, keys) {
        if orphan != uid && ctx.workers.wake_after_stop(&orphan, uid) {
            return Err(Error::message(format!(
                "volume is already in use by another pod, with the UID {orphan}, which has left the API and is being stopped: \
                 to end its grace period, delete this pod with --force"
            )));
        }
    }
    Ok(())
}

/// The file is not synced, because no pod outlasts a power failure.
fn record(pod_dir: &Path, volume: &str, keys: &Keys) -> Result<()> {
    let dir = pod_dir.join(RECORDS_DIR);
    let file = dir.join(volume);
    // The pod keeps what it has mounted, even if its PVC now names other storage.
    let known = read(&file);
    if known.is_superset(keys) {
        return Ok(());
    }

    let text = coracle_json::to_vec(&(&known | keys)).map_err(|error| Error::message(error.to_string()))?;
    std::fs::create_dir_all(&dir).context(|| format!("create {}", dir.display()))?;
    Ok(coracle_host::fs::replace(&file, &text, false)?)
}

/// Release 0.5.0 wrote no records, so the directories of a pod's PVs count too.
fn recorded(pod_dir: &Path) -> Keys {
    let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let written = entries(pod_dir.join(RECORDS_DIR)).flat_map(|file| read(&file.path()));
    let mounted = PV_PLUGIN_DIRS.iter().flat_map(|plugin| entries(pod_dir.join("volumes").join(plugin)));
    written.chain(mounted.map(|dir| pv_key(&dir.file_name().to_string_lossy()))).collect()
}

/// A file that is missing, or that a power failure has damaged, has no keys.
fn read(file: &Path) -> Keys {
    std::fs::read(file).ok().and_then(|text| coracle_json::from_slice(&text).ok()).unwrap_or_default()
}

fn has_writable_mount(pod: &Pod, volume: &str) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.name == volume && mount.read_only != Some(true))
}

fn pv_key(name: &str) -> String {
    format!("pv:{name}")
}

fn path_key(path: &str) -> String {
    format!("path:{}", PathBuf::from_iter(Path::new(path).components()).display())
}

fn nfs_key(source: &NFSVolumeSource) -> String {
    format!("nfs:{}:{}", source.server, source.path.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn format_1_is_read_and_written_beside_the_directories_of_an_older_release() {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::create_dir_all(dir.path().join("volumes/kubernetes.io~local-volume/old")).expect("directory");
        let spec = coracle_json::from_value(json!({"local": {"path": "/srv//db/"}})).expect("spec");

        record(dir.path(), "data", &persistent_keys("shop/data", "new", &spec)).expect("record");

        let text = std::fs::read_to_string(dir.path().join("volume-keys.v1/data")).expect("file");
        assert_eq!(text, r#"["path:/srv/db","pv:new","pvc:shop/data"]"#);
        assert_eq!(Vec::from_iter(recorded(dir.path())), ["path:/srv/db", "pv:new", "pv:old", "pvc:shop/data"]);
    }

    #[test]
    fn only_inline_volumes_with_writable_data_have_a_key() {
        for (volume, is_read_only, expected) in [
            (json!({"name": "v", "hostPath": {"path": "/srv"}}), false, Some("path:/srv")),
            (json!({"name": "v", "hostPath": {"path": "/srv"}}), true, None),
            (json!({"name": "v", "hostPath": {"path": "/run/xtables.lock"}}), false, None),
            (json!({"name": "v", "nfs": {"server": "nas", "path": "/db/"}}), false, Some("nfs:nas:/db")),
            (json!({"name": "v", "emptyDir": {}}), false, None),
        ] {
            let mount = json!({"name": "v", "mountPath": "/v", "readOnly": is_read_only});
            let pod = Pod::from_value(&json!({"spec": {"containers": [{"name": "c", "volumeMounts": [mount]}]}}));
            let keys = inline_keys(&pod.expect("pod"), &coracle_json::from_value(volume).expect("volume"));
            assert_eq!(keys.first().map(String::as_str), expected);
        }
    }
}
