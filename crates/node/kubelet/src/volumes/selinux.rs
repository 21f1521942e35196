//! Which volumes get the SELinux label of their pod, and how. Source: `pkg/volume/util/selinux.go`, the plugins' `GetAttributes`.

use coracle_cri::SeLinuxOptions;
use coracle_selinux::Labels;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::{EMPTY_DIR_PLUGIN, PreparedVolume, csi, local};
use crate::security::selinux_options;

/// Returns whether a volume of `plugin` may be relabelled. A `hostPath` belongs to the host. The runtime skips file systems
/// without labels.
pub(super) fn is_relabelled(plugin: &str, prepared: &PreparedVolume) -> bool {
    match prepared {
        PreparedVolume::Files { .. } => true,
        PreparedVolume::Directory { .. } => [EMPTY_DIR_PLUGIN, local::PLUGIN, csi::PLUGIN].contains(&plugin),
        _ => false,
    }
}

/// Returns the label with which the pod's PVC `claim` can be mounted, in place of relabelling each file. That needs one label
/// with a level for all containers that use it, and a `seLinuxChangePolicy` other than `Recursive`.
pub(super) fn mount_label(pod: &Pod, claim: &str, of_policy: &Labels) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let change_policy = spec.security_context.as_ref().and_then(|context| context.se_linux_change_policy.as_deref());
    if change_policy == Some("Recursive") {
        return None;
    }

    let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
    let is_claim = |name: &str| {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == name);
        volume.is_some_and(|volume| match &volume.persistent_volume_claim {
            Some(source) => source.claim_name == claim,
            None => volume.ephemeral.is_some() && claim == format!("{pod_name}-{name}"),
        })
    };
    let uses_claim = |container: &&Container| container.volume_mounts.iter().flatten().any(|it| is_claim(&it.name));
    let users = spec.containers.iter().chain(spec.init_containers.iter().flatten()).filter(uses_claim);

    let label = |options: SeLinuxOptions| of_policy.with(&options).ok().filter(|_| !options.level.is_empty());
    let mut labels = users.map(|container| Some(label(selinux_options(spec, Some(container))?)?.file));
    let first = labels.next()??;
    labels.all(|other| other.as_ref() == Some(&first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use coracle_api_types::Object as _;
    use coracle_json::{Value, json};

    use super::*;

    #[test]
    fn only_what_belongs_to_the_pod_is_relabelled() {
        let dir = PreparedVolume::Directory { path: "/a".into(), readonly: false };
        for plugin in [EMPTY_DIR_PLUGIN, local::PLUGIN, csi::PLUGIN] {
            assert!(is_relabelled(plugin, &dir), "{plugin}");
        }
        for plugin in [crate::volumes::HOST_PATH_PLUGIN, crate::volumes::nfs::PLUGIN, "N/A"] {
            assert!(!is_relabelled(plugin, &dir), "{plugin}");
        }
        assert!(is_relabelled("kubernetes.io/secret", &PreparedVolume::Files { path: "/a".into() }));
    }

    #[test]
    fn a_pvc_is_mounted_with_a_label_that_all_its_users_name() {
        let of_policy = Labels { process: None, file: "u:o:t:s0".into(), image: String::new(), privileged: None };
        let label = |of_pod: &Value, of_second: &Value, second_mounts: &str| {
            let pod = json!({"spec": {
                "securityContext": of_pod,
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "other", "emptyDir": {}}],
                "containers": [
                    {"name": "a", "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
                    {"name": "b", "volumeMounts": [{"name": second_mounts, "mountPath": "/v"}], "securityContext": of_second},
                ],
            }});
            mount_label(&Pod::from_value(&pod).expect("a pod"), "c", &of_policy)
        };
        let level = |level: &str| json!({"seLinuxOptions": {"level": level}});
        let none = json!({});

        assert_eq!(label(&level("s0:c1,c2"), &none, "v").as_deref(), Some("u:o:t:s0:c1,c2"));
        assert_eq!(label(&level("s0:c1,c2"), &level("s0:c3"), "other").as_deref(), Some("u:o:t:s0:c1,c2"));
        assert_eq!(label(&level("s0:c1,c2"), &level("s0:c3"), "v"), None);
        assert_eq!(label(&json!({"seLinuxOptions": {"type": "a_t"}}), &none, "v"), None);
        assert_eq!(label(&none, &none, "v"), None);

        let recursive = json!({"seLinuxOptions": {"level": "s0:c1,c2"}, "seLinuxChangePolicy": "Recursive"});
        assert_eq!(label(&recursive, &none, "v"), None);
    }
}
