//! Converts namespaces and security contexts.

use coracle_cri::{
    ContainerSecurityContext, Error, IdMapping, NamespaceMode, NamespaceOptions, Result, SandboxSecurityContext,
    SeLinuxOptions, SecurityProfile, UserNamespace,
};

use super::{non_empty, number_of, value_of};
use crate::messages as m;

const MODES: [NamespaceMode; 4] =
    [NamespaceMode::Pod, NamespaceMode::Container, NamespaceMode::Node, NamespaceMode::Target];

pub fn encode_mappings(mappings: &[IdMapping]) -> Vec<m::IdMapping> {
    let encode = |&IdMapping { host_id, container_id, length }| m::IdMapping { host_id, container_id, length };
    mappings.iter().map(encode).collect()
}

fn decode_mappings(mappings: Vec<m::IdMapping>) -> Vec<IdMapping> {
    let decode = |m::IdMapping { host_id, container_id, length }| IdMapping { host_id, container_id, length };
    mappings.into_iter().map(decode).collect()
}

pub fn encode_namespaces(options: &NamespaceOptions) -> m::NamespaceOption {
    m::NamespaceOption {
        network: number_of(&MODES, &options.network),
        pid: number_of(&MODES, &options.pid),
        ipc: number_of(&MODES, &options.ipc),
        target_id: options.target_id.clone(),
        userns_options: options.user.as_ref().map(|user| m::UserNamespace {
            mode: number_of(&MODES, &NamespaceMode::Pod),
            uids: encode_mappings(&user.uids),
            gids: encode_mappings(&user.gids),
        }),
    }
}

pub fn decode_namespaces(options: Option<m::NamespaceOption>) -> Result<NamespaceOptions> {
    let options = options.unwrap_or_default();
    let user = match options.userns_options.map(|user| (value_of(&MODES, user.mode, "userns_options.mode"), user)) {
        None => None,
        Some((Ok(NamespaceMode::Node), user)) if user.uids.is_empty() && user.gids.is_empty() => None,
        Some((Ok(NamespaceMode::Pod), user)) if maps_root(&user.uids) && maps_root(&user.gids) => {
            Some(UserNamespace { uids: decode_mappings(user.uids), gids: decode_mappings(user.gids) })
        }
        Some(_) => {
            let message = "userns_options must be NODE without mappings, or POD with one mapping each that starts at 0";
            return Err(Error::InvalidArgument(message.to_owned()));
        }
    };
    Ok(NamespaceOptions {
        network: value_of(&MODES, options.network, "namespace_options.network")?,
        pid: value_of(&MODES, options.pid, "namespace_options.pid")?,
        ipc: value_of(&MODES, options.ipc, "namespace_options.ipc")?,
        user,
        target_id: options.target_id,
    })
}

fn maps_root(mappings: &[m::IdMapping]) -> bool {
    matches!(mappings, [only] if only.container_id == 0 && only.length > 0)
}

fn encode_profile(profile: &SecurityProfile) -> m::SecurityProfile {
    let (profile_type, name) = match profile {
        SecurityProfile::RuntimeDefault => (0, ""),
        SecurityProfile::Unconfined => (1, ""),
        SecurityProfile::Localhost(name) => (2, name.as_str()),
    };
    m::SecurityProfile { profile_type, localhost_ref: name.to_owned() }
}

/// `legacy` is the deprecated field, which names a profile as a string.
fn decode_profile(profile: Option<m::SecurityProfile>, legacy: &str) -> Result<Option<SecurityProfile>> {
    let local = |name: &str| SecurityProfile::Localhost(name.strip_prefix("localhost/").unwrap_or(name).to_owned());
    Ok(Some(match (profile.as_ref().map(|profile| (profile.profile_type, profile.localhost_ref.as_str())), legacy) {
        (None, "") => return Ok(None),
        (Some((0, "")), _) | (None, "runtime/default" | "docker/default") => SecurityProfile::RuntimeDefault,
        (Some((1, "")), _) | (None, "unconfined") => SecurityProfile::Unconfined,
        (Some((2, name)), _) if !name.is_empty() => local(name),
        (None, name) if name.starts_with("localhost/") => local(name),
        (Some(profile), _) => return Err(Error::InvalidArgument(format!("invalid security profile {profile:?}"))),
        (None, name) => return Err(Error::InvalidArgument(format!("invalid security profile {name:?}"))),
    }))
}

fn encode_selinux(SeLinuxOptions { user, role, kind, level }: SeLinuxOptions) -> m::SeLinuxOption {
    m::SeLinuxOption { user, role, kind, level }
}

fn decode_selinux(m::SeLinuxOption { user, role, kind, level }: m::SeLinuxOption) -> SeLinuxOptions {
    SeLinuxOptions { user, role, kind, level }
}

pub fn encode_id(id: Option<i64>) -> Option<m::Int64Value> {
    id.map(|value| m::Int64Value { value })
}

pub fn encode_sandbox(context: &SandboxSecurityContext) -> m::LinuxSandboxSecurityContext {
    m::LinuxSandboxSecurityContext {
        namespace_options: Some(encode_namespaces(&context.namespaces)),
        selinux_options: context.selinux.clone().map(encode_selinux),
        run_as_user: encode_id(context.run_as_user),
        // containerd rejects a group without a user.
        run_as_group: encode_id(context.run_as_user.and(context.run_as_group)),
        supplemental_groups: context.supplemental_groups.clone(),
        privileged: context.privileged,
        seccomp: Some(encode_profile(&context.seccomp)),
    }
}

pub fn decode_sandbox(context: m::LinuxSandboxSecurityContext) -> Result<SandboxSecurityContext> {
    Ok(SandboxSecurityContext {
        namespaces: decode_namespaces(context.namespace_options)?,
        run_as_user: context.run_as_user.map(|id| id.value),
        run_as_group: context.run_as_group.map(|id| id.value),
        supplemental_groups: context.supplemental_groups,
        privileged: context.privileged,
        seccomp: decode_profile(context.seccomp, "")?.unwrap_or_default(),
        selinux: context.selinux_options.map(decode_selinux),
    })
}

/// `user` is the pod's user namespace, which the request must repeat.
pub fn encode_container(
    context: &ContainerSecurityContext,
    user: Option<&UserNamespace>,
) -> m::LinuxContainerSecurityContext {
    let needs_user = context.run_as_group.is_some() && context.run_as_username.is_none();
    m::LinuxContainerSecurityContext {
        capabilities: Some(m::Capability {
            add_capabilities: context.add_capabilities.clone(),
            drop_capabilities: context.drop_capabilities.clone(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged: context.privileged,
        namespace_options: Some(encode_namespaces(&NamespaceOptions {
            user: user.cloned(),
            ..context.namespaces.clone()
        })),
        // The kubelet has filled in the image's user, so none means root.
        run_as_user: encode_id(context.run_as_user.or(needs_user.then_some(0))),
        run_as_group: encode_id(context.run_as_group),
        run_as_username: context.run_as_username.clone().unwrap_or_default(),
        readonly_rootfs: context.readonly_rootfs,
        supplemental_groups: context.supplemental_groups.clone(),
        supplemental_groups_policy: context.supplemental_groups_strict.into(),
        no_new_privs: context.no_new_privs,
        masked_paths: context.masked_paths.clone(),
        readonly_paths: context.readonly_paths.clone(),
        seccomp: Some(encode_profile(&context.seccomp)),
        apparmor: context.apparmor.as_ref().map(encode_profile),
        selinux_options: context.selinux.clone().map(encode_selinux),
        ..Default::default()
    }
}

pub fn decode_container(context: m::LinuxContainerSecurityContext) -> Result<ContainerSecurityContext> {
    let capabilities = context.capabilities.unwrap_or_default();
    if !capabilities.add_ambient_capabilities.is_empty() {
        return Err(Error::Unimplemented("add_ambient_capabilities is not supported".to_owned()));
    }
    if context.run_as_group.is_some() && context.run_as_user.is_none() && context.run_as_username.is_empty() {
        return Err(Error::InvalidArgument("run_as_group requires run_as_user or run_as_username".to_owned()));
    }
    let policy = context.supplemental_groups_policy;
    Ok(ContainerSecurityContext {
        add_capabilities: capabilities.add_capabilities,
        drop_capabilities: capabilities.drop_capabilities,
        privileged: context.privileged,
        run_as_user: context.run_as_user.map(|id| id.value),
        run_as_group: context.run_as_group.map(|id| id.value),
        run_as_username: non_empty(context.run_as_username),
        readonly_rootfs: context.readonly_rootfs,
        supplemental_groups: context.supplemental_groups,
        supplemental_groups_strict: value_of(&[false, true], policy, "supplemental_groups_policy")?,
        no_new_privs: context.no_new_privs,
        masked_paths: context.masked_paths,
        readonly_paths: context.readonly_paths,
        seccomp: decode_profile(context.seccomp, &context.seccomp_profile_path)?.unwrap_or_default(),
        apparmor: decode_profile(context.apparmor, &context.apparmor_profile)?,
        selinux: context.selinux_options.map(decode_selinux),
        namespaces: decode_namespaces(context.namespace_options)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_comes_from_the_new_field_or_else_the_deprecated_one() {
        use SecurityProfile::{Localhost, RuntimeDefault, Unconfined};

        let local = || Ok(Some(Localhost("p".to_owned())));
        for (profile, legacy, expected) in [
            (None, "", Ok(None)),
            (None, "runtime/default", Ok(Some(RuntimeDefault))),
            (None, "docker/default", Ok(Some(RuntimeDefault))),
            (None, "unconfined", Ok(Some(Unconfined))),
            (None, "localhost/p", local()),
            (None, "p", Err(())),
            (Some((0, "")), "unconfined", Ok(Some(RuntimeDefault))),
            (Some((1, "")), "runtime/default", Ok(Some(Unconfined))),
            (Some((2, "p")), "", local()),
            (Some((2, "localhost/p")), "", local()),
            (Some((2, "")), "unconfined", Err(())),
            (Some((0, "p")), "", Err(())),
            (Some((3, "")), "", Err(())),
        ] {
            let message = profile.map(|(profile_type, name): (i32, &str)| m::SecurityProfile {
                profile_type,
                localhost_ref: name.to_owned(),
            });
            assert_eq!(decode_profile(message, legacy).map_err(drop), expected, "{profile:?} {legacy}");
        }
    }

    #[test]
    fn a_user_namespace_needs_one_mapping_that_includes_root() {
        const POD: i32 = 0;
        const CONTAINER: i32 = 1;
        const NODE: i32 = 2;
        let range = |container_id, length| m::IdMapping { host_id: 100_000, container_id, length };
        for (mode, uids, gids, expected) in [
            (NODE, vec![], vec![], Ok(false)),
            (POD, vec![range(0, 1)], vec![range(0, 1)], Ok(true)),
            (NODE, vec![range(0, 1)], vec![range(0, 1)], Err(())),
            (POD, vec![], vec![], Err(())),
            (POD, vec![range(0, 1)], vec![], Err(())),
            (POD, vec![range(1, 1)], vec![range(0, 1)], Err(())),
            (POD, vec![range(0, 0)], vec![range(0, 1)], Err(())),
            (POD, vec![range(0, 1), range(1, 1)], vec![range(0, 1)], Err(())),
            (CONTAINER, vec![range(0, 1)], vec![range(0, 1)], Err(())),
        ] {
            let options = m::NamespaceOption {
                userns_options: Some(m::UserNamespace { mode, uids, gids }),
                ..Default::default()
            };
            let decoded = decode_namespaces(Some(options.clone())).map(|decoded| decoded.user.is_some());
            assert_eq!(decoded.map_err(drop), expected, "{options:?}");
        }
    }

    #[test]
    fn a_group_is_never_sent_without_a_user() {
        for (run_as_user, name, run_as_group, sent) in [
            (None, None, None, None),
            (None, None, Some(5), Some(0)),
            (Some(7), None, Some(5), Some(7)),
            (None, Some("app".to_owned()), Some(5), None),
        ] {
            let context =
                ContainerSecurityContext { run_as_user, run_as_group, run_as_username: name, ..Default::default() };
            let decoded = decode_container(encode_container(&context, None)).expect("a valid request");
            assert_eq!((decoded.run_as_user, decoded.run_as_group), (sent, run_as_group), "{context:?}");
        }
        let of_sandbox = |run_as_user| {
            encode_sandbox(&SandboxSecurityContext { run_as_user, run_as_group: Some(5), ..Default::default() })
                .run_as_group
        };
        assert_eq!([of_sandbox(None), of_sandbox(Some(0))], [None, encode_id(Some(5))]);
    }

    #[test]
    fn settings_that_cannot_be_honored_are_rejected() {
        let error = |change: fn(&mut m::LinuxContainerSecurityContext)| {
            let mut context = m::LinuxContainerSecurityContext::default();
            change(&mut context);
            decode_container(context).expect_err("invalid").to_string()
        };
        assert_eq!(
            error(|it| it.run_as_group = encode_id(Some(5))),
            "run_as_group requires run_as_user or run_as_username"
        );
        assert_eq!(error(|it| it.supplemental_groups_policy = 2), "supplemental_groups_policy: 2 is out of range");
        assert_eq!(
            error(|it| it.capabilities.get_or_insert_default().add_ambient_capabilities.push("CHOWN".into())),
            "add_ambient_capabilities is not supported"
        );
        assert_eq!(
            error(|it| it.namespace_options.get_or_insert_default().pid = -1),
            "namespace_options.pid: -1 is out of range"
        );
    }
}
