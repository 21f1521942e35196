//! Causes of a container's failure in its volumes: files that one hides, locks on a shared one, and `/dev/shm`.

use std::path::Path;

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault};
use super::fields::{command_line, controller, keys, mentions_any, name};

/// No image works with these replaced by a few files.
const SYSTEM_DIRS: [&str; 7] = ["/etc", "/bin", "/lib", "/usr", "/usr/bin", "/usr/lib", "/var"];
/// The volumes that hold nothing but their keys.
const PROJECTIONS: [&str; 4] = ["configMap", "secret", "projected", "downwardAPI"];
const NOT_FOUND: &str = "no such file|not found|does not exist";
/// What flock, SQLite, LevelDB, Prometheus, PostgreSQL, MySQL, MongoDB, Lucene and Bolt print.
const LOCKED: &str = "flock| lock|.lock|/lock|locked|lockfile|resource temporarily unavailable|already running|\
                      another process|another instance|postmaster.pid";
const SHM_DIR: &str = "/dev/shm";

/// Finds a ConfigMap or Secret that is mounted over files of the image that the container needs.
pub fn hidden_files(exam: &Exam<'_>, spec: &Value, said: &str) -> Option<Fault> {
    let missing: Vec<&str> = said.lines().filter(|line| mentions_any(line, NOT_FOUND)).flat_map(paths).collect();

    mounted(exam.object, spec).find_map(|(mount, volume)| {
        let dir = mount.str_at(&["mountPath"]).trim_end_matches('/');
        let is_projection = PROJECTIONS.iter().any(|kind| volume.get(*kind).is_some());
        if !is_projection || mount.get("subPath").or(mount.get("subPathExpr")).is_some() {
            return None;
        }

        let fault = Fault::new(format!("volume {} hides all files that the image has in {dir}", name(volume)))
            .remedy(format!("mount each file alone: its key as `subPath`, and {dir}/KEY as `mountPath`"));
        if SYSTEM_DIRS.contains(&dir) {
            return Some(fault);
        }

        let map = exam.view.find("configmaps", exam.namespace(), volume["configMap"]["name"].as_str()?)?;
        let is_absent = |file: &&&str| {
            let inner = Path::new(file).strip_prefix(dir).ok().and_then(Path::to_str).unwrap_or_default();
            !inner.is_empty() && !keys(&map["data"]).chain(keys(&map["binaryData"])).any(|key| key == inner)
        };
        let file = missing.iter().find(is_absent).filter(|_| volume["configMap"].get("items").is_none())?;
        let summary = format!("{}, and configmap/{} has no key for {file}", fault.summary, map.name());
        Some(Fault { summary, ..fault }.remedy(format!("or add that file to configmap/{}", map.name())))
    })
}

/// Finds a `hostPath` that is mounted where a file is expected. The node creates a directory for a path that it lacks.
pub fn missing_host_file(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let lines = said.lines().filter(|line| mentions_any(line, "not a directory|is a directory"));
    let named: Vec<&str> = lines.flat_map(paths).collect();

    mounted(pod, spec).find_map(|(mount, volume)| {
        let path = volume["hostPath"]["path"].as_str()?;
        let may_be_created = matches!(volume.str_at(&["hostPath", "type"]), "" | "DirectoryOrCreate");
        let is_named = named.iter().any(|named| *named == path || named.ends_with(mount.str_at(&["mountPath"])));
        (may_be_created && is_named).then(|| {
            Fault::new(format!("the hostPath {path} is not of the expected type: a missing path becomes a directory"))
                .remedy("replace that directory on the node with the file, and set the volume's `type: File`")
        })
    })
}

/// Finds a `hostPath` that the node could not create or open for the container.
pub fn refused_host_path(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let is_refused = mentions_any(said, "permission denied|read-only file system|operation not permitted");
    let mut host_paths = mounted(pod, spec).filter_map(|(_, volume)| volume["hostPath"]["path"].as_str());
    // The error may name only the first directory that is missing.
    let is_named = |path: &&str| paths(said).any(|named| named != "/" && Path::new(path).starts_with(named));
    let path = host_paths.find(is_named).filter(|_| is_refused && !said.contains("exec"))?;

    Some(Fault::new(format!("the node may not create or open the hostPath {path}")).remedy(
        "create it on the node, for the user who runs the node, or use a PVC; without root, choose a path that you own",
    ))
}

/// Finds the volume of a file that the container's user may not use.
pub fn denied_file(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let lines = said.lines().filter(|line| line.starts_with("| ") && mentions_any(line, "permission denied"));
    let named: Vec<&str> = lines.filter(|line| !line.contains("exec")).flat_map(paths).collect();
    let holds_file = |mount: &Value| named.iter().any(|path| Path::new(path).starts_with(mount.str_at(&["mountPath"])));
    let holders = mounted(pod, spec).filter(|(mount, _)| holds_file(mount));
    let (_, volume) = holders.max_by_key(|(mount, _)| mount.str_at(&["mountPath"]).len())?;

    let has_group = pod["spec"]["securityContext"].get("fsGroup").is_some();
    match volume["hostPath"]["path"].as_str() {
        Some(path) => Some(Fault::new(format!("its user may not use the hostPath {path}")).remedy(format!(
            "set `securityContext.runAsUser` to the owner of {path} on the node, or give it to the container's user"
        ))),
        None if has_group || volume.get("nfs").is_some() || volume.get("persistentVolumeClaim").is_none() => None,
        None => Some(Fault::new(format!("its user may not use volume {}", name(volume))).remedy(
            "set `securityContext.fsGroup`; for a PV on NFS or a hostPath, set `runAsUser` to the files' owner",
        )),
    }
}

/// Finds a running pod that shares a volume on which the container could not get a lock.
pub fn held_lock(exam: &Exam<'_>, spec: &Value, said: &str) -> Option<Fault> {
    let pod = exam.object;
    if !said.lines().any(|line| line.starts_with("| ") && mentions_any(line, LOCKED)) {
        return None;
    }

    let others = exam.view.peek("pods", exam.namespace()).iter().filter(|it| it.uid() != pod.uid() && has_running(it));
    let mut pairs = others.flat_map(|other| mounted(pod, spec).map(move |(_, volume)| (other, volume)));
    let (holder, storage) = pairs.find_map(|(other, volume)| Some((other, shared_storage(pod, volume, other)?)))?;

    let fault = Fault::new(format!("pod/{} uses {storage} too, and probably holds the lock", holder.name()));
    Some(match deployment_of(pod).filter(|own| deployment_of(holder) == Some(*own)) {
        _ if holder.is_deleting() => fault.remedy("wait until that pod has stopped"),
        Some(deployment) if controller(pod) != controller(holder) => fault.remedy(format!(
            "set `strategy.type: Recreate` in deployment/{deployment}: a rolling update stops the old pod only once \
             the new one is ready"
        )),
        _ => fault.remedy("run one pod on that volume, or give each its own with a StatefulSet"),
    })
}

/// Finds that the container has run out of shared memory.
pub fn full_shared_memory(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let uses_it = said.contains(SHM_DIR) || command_line(spec).any(|item| item.contains(SHM_DIR));
    let is_full = mentions_any(said, "no space left|bus error");
    if !(is_full && (uses_it || mentions_any(said, "shared memory|shm_open|shm file"))) {
        return None;
    }

    let volume = mounted(pod, spec).find(|(mount, _)| mount.str_at(&["mountPath"]).trim_end_matches('/') == SHM_DIR);
    Some(match volume {
        Some((_, volume)) => Fault::new(format!("{SHM_DIR} is full"))
            .remedy(format!("raise the `sizeLimit` of volume {}, and the memory limit with it", name(volume))),
        None => Fault::new(format!("{SHM_DIR} is full: a pod gets only 64 MiB there"))
            .remedy(format!("mount an emptyDir with `medium: Memory` and a larger `sizeLimit` at {SHM_DIR}")),
    })
}

/// Returns each mount of a container with its volume.
fn mounted<'a>(pod: &'a Value, spec: &'a Value) -> impl Iterator<Item = (&'a Value, &'a Value)> {
    spec["volumeMounts"].items().iter().filter_map(|mount| {
        Some((mount, pod["spec"]["volumes"].items().iter().find(|volume| name(volume) == name(mount))?))
    })
}

fn paths(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "\"'`:,()".contains(c)).filter(|word| word.starts_with('/'))
}

fn has_running(pod: &Value) -> bool {
    pod["status"]["containerStatuses"].items().iter().any(|status| status["state"].get("running").is_some())
}

/// Names what a volume of `pod` stands for, if `other` has the same files.
fn shared_storage(pod: &Value, volume: &Value, other: &Value) -> Option<String> {
    let shared = |field: [&str; 2]| {
        let own = Some(volume.str_at(&field)).filter(|own| !own.is_empty())?;
        other["spec"]["volumes"].items().iter().any(|theirs| theirs.str_at(&field) == own).then_some(own)
    };
    if let Some(claim) = shared(["persistentVolumeClaim", "claimName"]) {
        return Some(format!("persistentvolumeclaim/{claim}"));
    }

    let is_beside = pod["spec"]["nodeName"] == other["spec"]["nodeName"];
    shared(["hostPath", "path"]).filter(|_| is_beside).map(|path| format!("the hostPath {path}"))
}

fn deployment_of(pod: &Value) -> Option<&str> {
    let hash = pod["metadata"]["labels"]["pod-template-hash"].as_str()?;
    name(controller(pod)?).strip_suffix(hash)?.strip_suffix('-')
}
