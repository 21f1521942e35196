//! Chooses the SELinux levels of pods and of their PVCs, so that no pod takes a volume away from another.
//!
//! The runtime gives a volume's files the level of the container that starts. So all pods of a namespace that have PVCs get
//! one level, on every node. Any of them could mount the others' PVCs anyway. A PVC that is in use at another level, as
//! by a pod that names one or that 0.5.0 has started, passes that level on. If the levels still differ, the files get the
//! level without categories, until a container starts whose pod is the only user.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_api_types::Object as _;
use coracle_cri::Mount;
use coracle_selinux::{Pool, files, free_level, policy};
use k8s_openapi::api::core::v1::{Container, Pod, Volume};

use super::{PreparedVolume, Volumes, blocking};
use crate::container::ContainerInputs;
use crate::context::Context;
use crate::security::selinux_options;
use crate::{Error, Result};

/// Returns the level of a new sandbox, or `None` to leave it to the pod's options and the runtime.
pub(crate) fn of_sandbox(ctx: &Context, pod: &Pod, volumes: &Volumes) -> Result<Option<String>> {
    if !coracle_selinux::is_enabled() {
        return Ok(None);
    }

    let level_of_files = |volume: &str| {
        let PreparedVolume::Directory { path, .. } = volumes.by_name.get(volume)? else { return None };
        private_level(&coracle_tasks::blocking(|| files::label_of(path))?).map(str::to_owned)
    };
    let pods = ctx.admission.pods();
    choose(pod, &Vec::from_iter(pods.iter().map(|other| &**other)), level_of_files)
}

/// Keeps the runtime from relabelling a new container's `mounts` against other pods, and opens the files where needed.
pub(crate) async fn keep_access(ctx: &Context, inputs: &ContainerInputs<'_>, mounts: &mut [Mount]) -> Result<()> {
    let Some(of_policy) = coracle_selinux::is_enabled().then(policy::contexts).flatten() else { return Ok(()) };
    let pods = ctx.admission.pods();
    let on_node = Vec::from_iter(pods.iter().map(|other| &**other));

    for request in inputs.container.volume_mounts.iter().flatten() {
        let claim = claims(inputs.pod).find(|(volume, _)| volume.name == request.name);
        let Some((_, claim)) = claim.filter(|_| inputs.volumes.with_labels.contains(&request.name)) else { continue };
        let target = Path::new("/").join(&request.mount_path);
        let Some(mount) = mounts.iter_mut().find(|mount| Path::new(&mount.container_path) == target) else { continue };

        let path = PathBuf::from(&mount.host_path);
        let Some(label) = coracle_tasks::blocking(|| files::label_of(&path)) else { continue };
        let open_label = of_policy.shared_file();
        let start = Start {
            named: named_level(inputs.pod, Some(inputs.container)),
            of_sandbox: inputs.sandbox_level,
            is_restart: inputs.attempt > 0,
            others: other_users(inputs.pod, &claim, &on_node),
        };

        let labelling = start.labelling(&label, &open_label);
        mount.selinux_relabel &= labelling == Labelling::ByRuntime;
        if labelling == Labelling::Open {
            blocking(move || files::relabel(&path, &open_label).map_err(|error| Error::message(error.to_string())))
                .await?;
        }
    }
    Ok(())
}

/// The start of a container that mounts a PVC.
struct Start<'a> {
    named: Option<String>,
    of_sandbox: Option<&'a str>,
    is_restart: bool,
    /// See [`other_users`].
    others: Vec<Option<String>>,
}

/// What becomes of the labels of the PVC's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Labelling {
    /// The files get the container's level.
    ByRuntime,
    Keep,
    /// Containers of every level may use the files.
    Open,
}

impl Start<'_> {
    /// `label` is the present label of the mount's top directory.
    fn labelling(&self, label: &str, open_label: &str) -> Labelling {
        let is_mixed = self.others.iter().any(|other| other.is_some() != self.named.is_some());
        if self.others.is_empty() || (self.named.is_some() && !is_mixed) {
            return Labelling::ByRuntime;
        }

        match (private_level(label), self.named.as_deref().or(self.of_sandbox)) {
            (None, _) if !is_mixed && label != open_label => Labelling::ByRuntime,
            (Some(of_files), Some(own)) if of_files == own => Labelling::Keep,
            // The kubelet has restarted and forgotten the level, but the container's previous run had access.
            (Some(_), None) if self.is_restart => Labelling::Keep,
            _ => Labelling::Open,
        }
    }
}

/// `on_node` are the pods that have not ended. `level_of_files` takes the name of a volume of `pod`.
fn choose(pod: &Pod, on_node: &[&Pod], level_of_files: impl Fn(&str) -> Option<String>) -> Result<Option<String>> {
    if named_level(pod, None).is_some() {
        return Ok(None);
    }

    let in_use = claims(pod).find_map(|(volume, claim)| {
        let users = Some(other_users(pod, &claim, on_node)).filter(|users| !users.is_empty())?;
        // A pod that names a level may not have labelled the files yet.
        users.into_iter().flatten().next().or_else(|| level_of_files(&volume.name))
    });

    // An ephemeral volume belongs to one pod, which so keeps a level of its own.
    if in_use.is_some() || claims(pod).all(|(volume, _)| volume.ephemeral.is_some()) {
        return Ok(in_use);
    }
    let of_namespace = free_level(&format!("namespace/{}", pod.namespace()), Pool::Pods, &BTreeSet::new());
    of_namespace.map(Some).map_err(|error| Error::message(error.to_string()))
}

/// Returns an entry for each container of another pod that mounts the PVC `claim`: the level that the container names.
fn other_users(pod: &Pod, claim: &str, on_node: &[&Pod]) -> Vec<Option<String>> {
    let mut levels = Vec::new();
    for other in on_node.iter().filter(|other| other.namespace() == pod.namespace() && other.uid() != pod.uid()) {
        let Some(spec) = &other.spec else { continue };
        let volumes: BTreeSet<_> =
            claims(other).filter(|(_, name)| name == claim).map(|(volume, _)| &volume.name).collect();
        let is_user =
            |container: &&Container| container.volume_mounts.iter().flatten().any(|it| volumes.contains(&it.name));
        let users = spec.containers.iter().chain(spec.init_containers.iter().flatten()).filter(is_user);
        levels.extend(users.map(|container| named_level(other, Some(container))));
    }
    levels
}

fn named_level(pod: &Pod, container: Option<&Container>) -> Option<String> {
    Some(selinux_options(pod.spec.as_ref()?, container)?.level).filter(|level| !level.is_empty())
}

/// Returns the level of a label if it has categories.
fn private_level(label: &str) -> Option<&str> {
    label.splitn(4, ':').nth(3).filter(|level| level.contains(":c"))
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
        let mounts = Vec::from_iter(claims.iter().map(|claim| json!({"name": *claim, "mountPath": *claim})));
        let spec = json!({"containers": [{"name": "main", "volumeMounts": mounts}],
            "volumes": volumes, "securityContext": {"seLinuxOptions": {"level": level}}});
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
        assert_eq!(level(&["a", "b"]).expect("a choice").as_deref(), Some("s0:c1"));
    }

    #[test]
    fn a_container_takes_a_pvc_only_from_pods_that_name_a_level_as_it_does() {
        use Labelling::{ByRuntime, Keep, Open};

        let [one, two] = [Some("s0:c1"), Some("s0:c2")];
        let [new, open, at_one] = ["u:o:var_lib_t:s0", "u:o:file_t:s0", "u:o:file_t:s0:c1"];
        let cases = [
            ("the only user", None, one, vec![], open, ByRuntime),
            ("both name a level", two, None, vec![one], at_one, ByRuntime),
            ("replicas on a new volume", None, one, vec![None], new, ByRuntime),
            ("a level beside none", two, None, vec![None], at_one, Open),
            ("a level beside none, on a new volume", two, None, vec![None], new, Open),
            ("the level was passed on", None, one, vec![one], at_one, Keep),
            ("another PVC has passed its level on", None, two, vec![None], at_one, Open),
            ("the pod with the level has ended", None, one, vec![None], open, Open),
            ("the kubelet has restarted", None, None, vec![None], at_one, Keep),
        ];
        for (case, named, of_sandbox, others, label, expected) in cases {
            let others = others.into_iter().map(|level: Option<&str>| level.map(str::to_owned)).collect();
            let start = Start { named: named.map(str::to_owned), of_sandbox, is_restart: true, others };
            assert_eq!(start.labelling(label, open), expected, "{case}");
        }
    }
}
