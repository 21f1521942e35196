//! Chooses the SELinux level of a pod that has PVCs, so that it takes no volume away from another pod.
//!
//! The runtime gives a volume's files the level of the container that starts. So all pods of a namespace that have PVCs get
//! one level, on every node. Any of them could mount the others' PVCs anyway. A PVC that is in use at another level, as
//! by a pod that names one or that 0.5.0 has started, passes that level on.

use std::collections::{BTreeMap, BTreeSet};

use coracle_api_types::Object as _;
use coracle_cri::PodSandboxConfig;
use coracle_selinux::{Pool, files, free_level};
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{PreparedVolume, Volumes};
use crate::context::Context;
use crate::security::selinux_options;
use crate::{Error, Result};

/// Sets the level of a new sandbox, unless the pod names one. Fails if every level would lock another pod out.
pub(crate) fn apply(ctx: &Context, pod: &Pod, volumes: &Volumes, config: &mut PodSandboxConfig) -> Result<()> {
    if !coracle_selinux::is_enabled() {
        return Ok(());
    }

    let level_of_files = |volume: &str| {
        let PreparedVolume::Directory { path, .. } = volumes.by_name.get(volume)? else { return None };
        let label = coracle_tasks::blocking(|| files::label_of(path))?;
        label.splitn(4, ':').nth(3).filter(|level| level.contains(":c")).map(str::to_owned)
    };
    let others = ctx.admission.pods();
    if let Some(level) = choose(pod, &Vec::from_iter(others.iter().map(|other| &**other)), level_of_files)? {
        config.linux.security_context.selinux.get_or_insert_default().level = level;
    }
    Ok(())
}

/// `on_node` are the pods that have not ended. `level_of_files` takes the name of a volume of `pod`.
fn choose(pod: &Pod, on_node: &[&Pod], level_of_files: impl Fn(&str) -> Option<String>) -> Result<Option<String>> {
    if named_level(pod).is_some() {
        return Ok(None);
    }

    let neighbors = || on_node.iter().filter(|other| other.namespace() == pod.namespace() && other.uid() != pod.uid());
    let mut in_use = BTreeMap::new();
    for (volume, claim) in claims(pod) {
        let users: Vec<_> = neighbors().filter(|other| claims(other).any(|(_, name)| name == claim)).collect();
        if !users.is_empty() {
            // A pod that names a level may not have labelled the files yet.
            let level = users.iter().find_map(|user| named_level(user)).or_else(|| level_of_files(&volume.name));
            in_use.extend(level.map(|level| (level, claim)));
        }
    }

    if in_use.len() > 1 {
        let list = Vec::from_iter(in_use.iter().map(|(level, claim)| format!("{claim} at {level}"))).join(", ");
        return Err(Error::message(format!(
            "other pods use its PVCs at different SELinux levels ({list}): give those pods one seLinuxOptions.level"
        )));
    }
    // An ephemeral volume belongs to one pod, which so keeps a level of its own.
    if !in_use.is_empty() || claims(pod).all(|(volume, _)| volume.ephemeral.is_some()) {
        return Ok(in_use.into_keys().next());
    }
    let of_namespace = free_level(&format!("namespace/{}", pod.namespace()), Pool::Pods, &BTreeSet::new());
    of_namespace.map(Some).map_err(|error| Error::message(error.to_string()))
}

fn named_level(pod: &Pod) -> Option<String> {
    Some(selinux_options(pod.spec.as_ref()?, None)?.level).filter(|level| !level.is_empty())
}

/// Returns the pod's volumes that have a PVC, each with the PVC's name.
fn claims(pod: &Pod) -> impl Iterator<Item = (&Volume, String)> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
        let generated = || volume.ephemeral.as_ref().map(|_| format!("{}-{}", pod.name(), volume.name));
        Some((volume, named.or_else(generated)?))
    })
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn pod(key: &str, claims: &[&str], level: &str) -> Pod {
        let (namespace, name) = key.split_once('/').expect("a key");
        let volume = |claim: &&str| json!({"name": *claim, "persistentVolumeClaim": {"claimName": *claim}});
        let volumes = Vec::from_iter(claims.iter().map(volume));
        let spec =
            json!({"containers": [], "volumes": volumes, "securityContext": {"seLinuxOptions": {"level": level}}});
        let metadata = json!({"namespace": namespace, "name": name, "uid": key});
        Pod::from_value(&json!({"metadata": metadata, "spec": spec})).expect("a pod")
    }

    #[test]
    fn pods_with_pvcs_have_the_level_of_their_namespace() {
        let level = |pod: Pod| choose(&pod, &[&pod], |_| Some("of an ended pod".to_owned())).expect("a choice");
        let of_database = level(pod("shop/db", &["a"], ""));
        assert!(of_database.is_some());
        assert_eq!(level(pod("shop/backup", &["a", "b"], "")), of_database);
        assert_ne!(level(pod("blog/db", &["a"], "")), of_database);
        assert_eq!([level(pod("shop/web", &[], "")), level(pod("shop/db", &["a"], "s0:c1"))], [None, None]);
    }

    #[test]
    fn a_pvc_in_use_passes_its_level_on() {
        let running =
            [pod("shop/old", &["a"], ""), pod("shop/named", &["b"], "s0:c7"), pod("blog/db", &["a"], "s0:c9")];
        let level = |claims: &[&str]| {
            choose(&pod("shop/backup", claims, ""), &running.each_ref(), |_| Some("s0:c1".to_owned()))
        };
        assert_eq!(level(&["a", "c"]).expect("a choice").as_deref(), Some("s0:c1"));
        assert_eq!(level(&["b"]).expect("a choice").as_deref(), Some("s0:c7"));
        assert!(level(&["a", "b"]).expect_err("a conflict").to_string().contains("a at s0:c1, b at s0:c7"));
    }
}
