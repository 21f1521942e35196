//! Converts pod and container security contexts to their CRI form.

use std::path::Path;
use std::sync::LazyLock;

use coracle_cri::{
    ContainerSecurityContext, Image, MASKED_PATHS, NamespaceMode, NamespaceOptions, READONLY_PATHS,
    SandboxSecurityContext, SeLinuxOptions, SecurityProfile, UserNamespace,
};
use coracle_host::caps::Caps;
use k8s_openapi::api::core::v1::{Container, Pod, PodSecurityContext, PodSpec, SeccompProfile, SecurityContext};

use crate::{Error, Result};

/// CPU thermal counters are a side channel on the activity of other pods.
static THERMAL_PATHS: LazyLock<Vec<String>> = LazyLock::new(|| thermal_paths(Path::new("/sys/devices/system/cpu")));

/// Returns the namespace modes of a pod.
pub(crate) fn namespaces(spec: &PodSpec, users: Option<UserNamespace>) -> NamespaceOptions {
    let mode = |host: Option<bool>| if host == Some(true) { NamespaceMode::Node } else { NamespaceMode::Pod };
    NamespaceOptions {
        network: mode(spec.host_network),
        ipc: mode(spec.host_ipc),
        pid: match (spec.host_pid, spec.share_process_namespace) {
            (Some(true), _) => NamespaceMode::Node,
            (_, Some(true)) => NamespaceMode::Pod,
            _ => NamespaceMode::Container,
        },
        user: users,
        target_id: String::new(),
    }
}

pub(crate) fn sandbox_context(
    spec: &PodSpec,
    profiles: &Path,
    users: Option<UserNamespace>,
) -> Result<SandboxSecurityContext> {
    let pod_context = spec.security_context.as_ref();
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let privileged = spec
        .containers
        .iter()
        .chain(init)
        .any(|container| container.security_context.as_ref().and_then(|context| context.privileged) == Some(true));
    Ok(SandboxSecurityContext {
        namespaces: namespaces(spec, users),
        run_as_user: pod_context.and_then(|pod_context| pod_context.run_as_user),
        run_as_group: pod_context.and_then(|pod_context| pod_context.run_as_group),
        supplemental_groups: groups(pod_context),
        privileged,
        seccomp: seccomp(pod_context.and_then(|pod_context| pod_context.seccomp_profile.as_ref()), profiles)?,
        selinux: selinux_options(spec, None),
    })
}

fn groups(pod_context: Option<&PodSecurityContext>) -> Vec<i64> {
    let Some(pod_context) = pod_context else { return Vec::new() };
    pod_context.fs_group.into_iter().chain(pod_context.supplemental_groups.iter().flatten().copied()).collect()
}

fn seccomp(profile: Option<&SeccompProfile>, profiles: &Path) -> Result<SecurityProfile> {
    let Some(profile) = profile else { return Ok(SecurityProfile::Unconfined) };
    match profile.type_.as_str() {
        "RuntimeDefault" => Ok(SecurityProfile::RuntimeDefault),
        "Localhost" => match profile.localhost_profile.as_deref() {
            Some(name) if !name.split('/').any(|part| part == "..") => {
                let path = profiles.join(name.trim_start_matches('/'));
                Ok(SecurityProfile::Localhost(path.to_string_lossy().into_owned()))
            }
            _ => Err(Error::message("localhostProfile must be set if seccompProfile type is Localhost.")),
        },
        _ => Ok(SecurityProfile::Unconfined),
    }
}

/// Returns a container's effective security context. Its own fields override the pod's, and the image's user is the
/// default.
pub(crate) fn container_context(
    pod: &Pod,
    container: &Container,
    image: &Image,
    profiles: &Path,
) -> Result<ContainerSecurityContext> {
    let spec = pod.spec.as_ref().ok_or_else(|| Error::message("pod without spec"))?;
    let pod_context = spec.security_context.as_ref();
    let context = container.security_context.as_ref();
    let run_as_user = context.and_then(|context| context.run_as_user).or(pod_context.and_then(|pod| pod.run_as_user));
    verify_non_root(pod, container, run_as_user, image)?;
    let profile = context.and_then(|context| context.seccomp_profile.as_ref());
    let profile = profile.or(pod_context.and_then(|pod| pod.seccomp_profile.as_ref()));
    let privileged = context.and_then(|context| context.privileged) == Some(true);
    let unmasked = context.and_then(|context| context.proc_mount.as_deref()) == Some("Unmasked") || privileged;
    let (masked, readonly) = if unmasked { (Vec::new(), Vec::new()) } else { default_paths() };
    let capabilities = context.and_then(|context| context.capabilities.as_ref());
    let image_user = if run_as_user.is_none() { image.uid } else { None };
    Ok(ContainerSecurityContext {
        add_capabilities: capabilities.and_then(|list| list.add.clone()).unwrap_or_default(),
        drop_capabilities: capabilities.and_then(|list| list.drop.clone()).unwrap_or_default(),
        privileged,
        run_as_user: run_as_user.or(image_user),
        run_as_group: context.and_then(|context| context.run_as_group).or(pod_context.and_then(|pod| pod.run_as_group)),
        run_as_username: match run_as_user {
            None if image.uid.is_none() => Some(image.username.clone()).filter(|name| !name.is_empty()),
            _ => None,
        },
        readonly_rootfs: context.and_then(|context| context.read_only_root_filesystem) == Some(true),
        supplemental_groups: groups(pod_context),
        supplemental_groups_strict: pod_context.and_then(|pod| pod.supplemental_groups_policy.as_deref())
            == Some("Strict"),
        no_new_privs: no_new_privs(context),
        masked_paths: masked,
        readonly_paths: readonly,
        seccomp: if privileged { SecurityProfile::Unconfined } else { seccomp(profile, profiles)? },
        apparmor: apparmor(pod, container)?,
        selinux: selinux_options(spec, Some(container)),
        namespaces: namespaces(spec, None),
    })
}

/// Returns whether the node's default applies: the container is not privileged, and neither it nor its pod names a profile.
pub(crate) fn lacks_seccomp_profile(pod: &Pod, container: &Container) -> bool {
    let pod_context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let context = container.security_context.as_ref();
    pod_context.is_none_or(|context| context.seccomp_profile.is_none())
        && context.is_none_or(|context| context.seccomp_profile.is_none() && context.privileged != Some(true))
}

/// Source: kubelet `getAppArmorProfile`.
fn apparmor(pod: &Pod, container: &Container) -> Result<Option<SecurityProfile>> {
    let Some(profile) = coracle_plan_pods::admission::apparmor_profile(pod, container) else { return Ok(None) };
    match (profile.type_.as_str(), profile.localhost_profile) {
        ("RuntimeDefault", _) => Ok(Some(SecurityProfile::RuntimeDefault)),
        ("Unconfined", _) => Ok(Some(SecurityProfile::Unconfined)),
        ("Localhost", Some(name)) => Ok(Some(SecurityProfile::Localhost(name))),
        ("Localhost", None) => Err(Error::message("missing localhost apparmor profile name")),
        (other, _) => Err(Error::message(format!("unknown apparmor profile type: {other:?}"))),
    }
}

/// Returns the `seLinuxOptions` of a container, which replace the pod's as a whole, or those of the pod.
pub(crate) fn selinux_options(spec: &PodSpec, container: Option<&Container>) -> Option<SeLinuxOptions> {
    let own = container.and_then(|container| container.security_context.as_ref()?.se_linux_options.as_ref());
    let options = own.or_else(|| spec.security_context.as_ref()?.se_linux_options.as_ref())?;
    let [user, role, kind, level] =
        [&options.user, &options.role, &options.type_, &options.level].map(|part| part.clone().unwrap_or_default());
    Some(SeLinuxOptions { user, role, kind, level }).filter(|options| *options != SeLinuxOptions::default())
}

/// Returns the reason and message of a Warning event for each security setting of the container that has no effect.
pub(crate) fn check_unsupported(pod: &Pod, container: &Container, selinux: bool) -> Vec<(&'static str, String)> {
    let context = container.security_context.as_ref();
    let mut warnings = Vec::new();
    if !selinux && pod.spec.as_ref().is_some_and(|spec| selinux_options(spec, Some(container)).is_some()) {
        let message = "seLinuxOptions have no effect: SELinux is not enabled on this node";
        warnings.push(("SELinuxOptionsIgnored", message.to_owned()));
    }

    let capabilities = context.and_then(|context| context.capabilities.as_ref());
    let names = capabilities.into_iter().flat_map(|lists| lists.add.iter().chain(&lists.drop).flatten());
    let unknown = names.filter(|name| !name.eq_ignore_ascii_case("ALL") && Caps::from_name(name).is_none());
    let unknown = unknown.collect::<Vec<_>>();
    if !unknown.is_empty() {
        warnings.push(("UnknownCapability", format!("Ignoring unknown capabilities {unknown:?}")));
    }
    warnings
}

fn default_paths() -> (Vec<String>, Vec<String>) {
    let masked = MASKED_PATHS.iter().map(ToString::to_string);
    let masked = masked.chain(THERMAL_PATHS.iter().cloned()).collect();
    (masked, READONLY_PATHS.iter().map(ToString::to_string).collect())
}

fn thermal_paths(cpus: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(cpus).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path().join("thermal_throttle")).filter(|path| path.exists());
    paths.map(|path| path.to_string_lossy().into_owned()).collect()
}

/// Source: `allowPrivilegeEscalation`.
fn no_new_privs(context: Option<&SecurityContext>) -> bool {
    context.and_then(|context| context.allow_privilege_escalation) == Some(false)
}

/// Source: kubelet `verifyRunAsNonRoot`.
fn verify_non_root(pod: &Pod, container: &Container, run_as_user: Option<i64>, image: &Image) -> Result<()> {
    let pod_context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let context = container.security_context.as_ref();
    let non_root =
        context.and_then(|context| context.run_as_non_root).or(pod_context.and_then(|pod| pod.run_as_non_root));
    if non_root != Some(true) {
        return Ok(());
    }
    let text = coracle_plan_pods::pod_text(pod);
    let location = format!("(pod: {:?}, container: {})", text, container.name);
    match (run_as_user, image.uid, image.username.as_str()) {
        (Some(0), _, _) => Err(Error::message(format!("container's runAsUser breaks non-root policy {location}"))),
        (Some(_), _, _) => Ok(()),
        (None, Some(0), _) | (None, None, "") => {
            Err(Error::message(format!("container has runAsNonRoot and image will run as root {location}")))
        }
        (None, None, name) => Err(Error::message(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root {location}"
        ))),
        (None, Some(_), _) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_thermal_throttle_paths() {
        let cpus = tempfile::tempdir().unwrap();
        let path = cpus.path().join("cpu1/thermal_throttle");
        std::fs::create_dir_all(&path).unwrap();
        std::fs::create_dir(cpus.path().join("cpufreq")).unwrap();
        assert_eq!(thermal_paths(cpus.path()), [path.to_str().unwrap()]);
    }

    #[test]
    fn ineffective_settings_are_reported_or_rejected() {
        use coracle_json::{Value, from_value, json};
        let reasons = |context: &Value, selinux| {
            let container = from_value(json!({"name": "c", "securityContext": context})).unwrap();
            let warnings =
                check_unsupported(&Pod { spec: Some(PodSpec::default()), ..Pod::default() }, &container, selinux);
            warnings.into_iter().map(|(reason, _)| reason).collect::<Vec<_>>()
        };
        let level = json!({"seLinuxOptions": {"level": "s0:c1,c2"}});
        assert_eq!(reasons(&level, false), ["SELinuxOptionsIgnored"]);
        assert!(reasons(&level, true).is_empty());
        assert!(reasons(&json!({"seLinuxOptions": {}, "capabilities": {"drop": ["all"]}}), false).is_empty());
        assert_eq!(reasons(&json!({"capabilities": {"add": ["FLY"]}}), false), ["UnknownCapability"]);
    }

    #[test]
    fn a_containers_selinux_options_replace_the_pods() {
        let spec: PodSpec = coracle_json::from_value(coracle_json::json!({
            "securityContext": {"seLinuxOptions": {"level": "s0:c1,c2"}},
            "containers": [{"name": "a"}, {"name": "b", "securityContext": {"seLinuxOptions": {"type": "b_t"}}}],
        }))
        .expect("a pod");
        let of_pod = Some(SeLinuxOptions { level: "s0:c1,c2".into(), ..Default::default() });
        assert_eq!(sandbox_context(&spec, Path::new("/"), None).expect("a context").selinux, of_pod);

        let pod = Pod { spec: Some(spec.clone()), ..Pod::default() };
        let of = |container| {
            container_context(&pod, container, &Image::default(), Path::new("/")).expect("a context").selinux
        };
        assert_eq!(of(&spec.containers[0]), of_pod);
        assert_eq!(of(&spec.containers[1]), Some(SeLinuxOptions { kind: "b_t".into(), ..Default::default() }));
    }
}
