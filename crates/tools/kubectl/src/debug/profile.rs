//! The profiles of `debug`. Source: KEP-1441.

use clap::ValueEnum;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use super::CopyFlags;
use crate::fields::{items_mut, merge, remove, strings};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    Legacy,
    General,
    Baseline,
    Restricted,
    Netadmin,
    Sysadmin,
}

impl Profile {
    /// Sets the security context of the debugging container.
    pub(super) fn secure(self, container: &mut Value, is_on_node: bool) {
        let mut grant = |names: &[&str]| {
            let added = &mut container["securityContext"]["capabilities"]["add"];
            let all = [&strings(added), names].concat();
            *added = json!(all);
        };
        match self {
            Self::General if !is_on_node => grant(&["SYS_PTRACE"]),
            Self::Netadmin => grant(&["NET_ADMIN", "NET_RAW"]),
            Self::Legacy | Self::General => {}
            Self::Baseline => remove(container, "securityContext"),
            Self::Sysadmin => container["securityContext"]["privileged"] = true.into(),
            Self::Restricted => {
                container["securityContext"] = json!({"runAsNonRoot": true, "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}});
            }
        }
    }

    /// Gives a pod of one container the namespaces and the files of its node, as far as the profile allows.
    pub(super) fn expose_node(self, spec: &mut Value) {
        if !matches!(self, Self::Baseline | Self::Restricted) {
            merge(spec, &json!({"hostNetwork": true, "hostPID": true, "hostIPC": true}));
        }
        if matches!(self, Self::Legacy | Self::General | Self::Sysadmin) {
            spec["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
            spec["containers"][0]["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
        }
    }

    /// Removes from a copy what would send it traffic or restart it.
    pub(super) fn strip(self, pod: &mut Value, flags: &CopyFlags) {
        let keep_only = |object: &mut Value, fields: &[(&str, bool)]| {
            fields.iter().filter(|(_, is_kept)| !is_kept).for_each(|(field, _)| remove(object, field));
        };
        if self == Self::Legacy {
            return remove(&mut pod["metadata"], "labels");
        }

        keep_only(&mut pod["metadata"], &[("labels", flags.keep_labels), ("annotations", flags.keep_annotations)]);
        let spec = &mut pod["spec"];
        keep_only(spec, &[("initContainers", flags.keep_init_containers)]);
        for container in items_mut(spec, "containers") {
            keep_only(
                container,
                &[
                    ("livenessProbe", flags.keep_liveness),
                    ("readinessProbe", flags.keep_readiness),
                    ("startupProbe", flags.keep_startup),
                ],
            );
        }
        if spec["shareProcessNamespace"].is_null() {
            spec["shareProcessNamespace"] = true.into();
        }
    }
}

/// Returns whether a container is granted privileges that it lacks in effect, because the pod's user is not root.
pub fn has_unusable_privileges(pod: &Value, container: &str) -> bool {
    let Some(container) = crate::pod::containers(pod).find(|it| it["name"] == container) else { return false };
    let own = &container["securityContext"];

    let is_granted = own["privileged"] == true || !own["capabilities"]["add"].items().is_empty();
    let pod_user = pod["spec"]["securityContext"]["runAsUser"].as_i64().unwrap_or_default();
    is_granted && pod_user != 0 && own["runAsUser"].as_i64() != Some(0)
}
