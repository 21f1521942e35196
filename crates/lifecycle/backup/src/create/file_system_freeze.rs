//! Finds the hooks that would freeze a file system of the node.
//!
//! Velero's usual pre hook runs `fsfreeze` on the pod's volume. If that volume is a directory of the node, every writer
//! on the node's disk then hangs, the store and the post hook included.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, bail};
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_kubelet::BackupHook;
use coracle_plan_restore::item::full_name;

use crate::LocalVolume;

const PROGRAMS: [&str; 2] = ["fsfreeze", "xfs_freeze"];

/// Returns the PVCs, as `NAMESPACE/NAME`, whose PVs may have a file system of their own.
pub(super) fn claims_with_own_file_system(volumes: &[Value]) -> BTreeSet<String> {
    let may_have_one = |volume: &&Value| LocalVolume::of(volume).is_none() && volume["spec"]["hostPath"].is_null();
    let bound = volumes.iter().filter(|volume| volume["status"]["phase"] == "Bound");
    bound.filter(may_have_one).map(|volume| full_name(&volume["spec"]["claimRef"])).collect()
}

/// Fails if a hook freezes a file system, unless all the mounts that it names are of `allowed` PVCs.
pub(super) fn check(hook: &BackupHook, pod: &Value, allowed: &BTreeSet<String>) -> Result<()> {
    let is_separator = |it: char| it.is_whitespace() || "\"'`;&|()".contains(it);
    let words = Vec::from_iter(hook.command.iter().flat_map(|argument| argument.split(is_separator)));
    let is_named = |program: &&str| words.iter().any(|word| Path::new(word).ends_with(program));
    let Some(program) = PROGRAMS.into_iter().find(is_named) else { return Ok(()) };

    let is_allowed = |volume: &&Value| {
        let claim = volume.str_at(&["persistentVolumeClaim", "claimName"]);
        allowed.contains(&format!("{}/{claim}", pod.namespace()))
    };
    let spec = &pod["spec"];
    let allowed = BTreeSet::from_iter(spec["volumes"].items().iter().filter(is_allowed).map(|it| it.str_at(&["name"])));

    let containers = spec["containers"].items().iter().chain(spec["initContainers"].items());
    let mounts =
        containers.filter(|it| it["name"] == hook.container.as_str()).flat_map(|it| it["volumeMounts"].items());
    let is_allowed_at = |mount: &Value| allowed.contains(mount.str_at(&["name"]));
    let (own, of_node): (Vec<_>, Vec<_>) = mounts.partition(|mount| is_allowed_at(mount));

    let paths = BTreeSet::from_iter(words.iter().map(Path::new));
    let is_target = |mount: &&Value| {
        let root = Path::new(mount.str_at(&["mountPath"]));
        paths.range(root..).next().is_some_and(|path| path.starts_with(root))
    };
    if own.iter().any(is_target) && !of_node.iter().any(is_target) {
        return Ok(());
    }
    bail!(
        "they were not run, because {program} would freeze the node's own file system, which holds local-path volumes: \
         remove the annotations, since the backup freezes the pod itself"
    )
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;
    use crate::volumes::tests::volume;

    #[test]
    fn only_a_volume_with_its_own_file_system_may_be_frozen() {
        let mut volumes =
            [volume("local", "one"), json!({"spec": {"claimRef": {"namespace": "shop", "name": "disk"}}})];
        volumes.iter_mut().for_each(|volume| volume["status"] = json!({"phase": "Bound"}));
        let allowed = claims_with_own_file_system(&volumes);

        let mounts =
            Vec::from(["local", "disk", "host"].map(|name| json!({"name": name, "mountPath": format!("/{name}")})));
        let of_claim = |name: &str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let volumes = [of_claim("local"), of_claim("disk"), json!({"name": "host", "hostPath": {"path": "/srv"}})];
        let spec = json!({"containers": [{"name": "db", "volumeMounts": mounts}], "volumes": Vec::from(volumes)});
        let pod = json!({"metadata": {"namespace": "shop"}, "spec": spec});

        for (command, may_run) in [
            (&["/sbin/fsfreeze", "--freeze", "/local"][..], false),
            (&["sh", "-c", "sync&&fsfreeze -f '/local/db'"], false),
            (&["sh", "-c", "fsfreeze -f $DATA"], false),
            (&["sh", "-c", "fsfreeze -f /disk; fsfreeze -f /local"], false),
            (&["xfs_freeze", "-f", "/host"], false),
            (&["/sbin/fsfreeze", "--freeze", "/disk/"], true),
            (&["touch", "/local/no-fsfreeze"], true),
        ] {
            let words = command.iter().map(|word| (*word).to_owned()).collect();
            let hook = BackupHook { container: "db".to_owned(), command: words, timeout: Default::default() };
            assert_eq!(check(&hook, &pod, &allowed).is_ok(), may_run, "{command:?}");
        }
    }
}
