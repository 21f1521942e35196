//! Translates a container into what the runtime runs.

use std::path::Path;

use coracle_cri::{self as cri, MASKED_PATHS, NamespaceMode, READONLY_PATHS, SecurityProfile};
use coracle_host::{Context as _, lxcfs};
use coracle_runtime::standalone::{self, Mount, MountSource, Network};

use super::etc;
use crate::{Container, Engine, Error, Result, Seccomp, Security};

pub(super) fn container(
    engine: &Engine,
    container: &Container,
    network: Network,
    terminal_size: Option<(u16, u16)>,
) -> Result<standalone::Container> {
    let config = container.config();
    let mut root = engine.root(container)?;
    for mount in root.mounts.iter().filter(|mount| mount.propagation != cri::MountPropagation::Private) {
        if let MountSource::Path(path) = &mount.source {
            let path = path.canonicalize().context(|| format!("find {}", path.display()))?;
            standalone::share_mount(&path, &engine.names.run_dir())?;
        }
    }
    let read_only = config.security.read_only;
    let mut files =
        Vec::from(etc::FILES.map(|name| (container.dir.join(name), Path::new("/etc").join(name), read_only)));
    if config.lxcfs {
        let found = lxcfs::files().map_err(|error| Error::Invalid(format!("--lxcfs: {error}")))?;
        files.extend(found.into_iter().map(|(source, target)| (source, target, true)));
    }
    for (source, target, read_only) in files {
        if !config.mounts.iter().any(|mount| mount.target == target) {
            let (source, propagation) = (MountSource::Path(source), cri::MountPropagation::Private);
            root.mounts.push(Mount { source, target, read_only, writable_submounts: false, propagation });
        }
    }
    if let Some(size) = config.shm_size {
        let options = vec![("size".to_owned(), size.to_string()), ("mode".to_owned(), "1777".to_owned())];
        let source = MountSource::Tmpfs { options, exec: false };
        root.mounts.insert(
            0,
            Mount {
                source,
                target: "/dev/shm".into(),
                read_only: false,
                writable_submounts: false,
                propagation: cri::MountPropagation::Private,
            },
        );
    }
    let domain = (!config.domainname.is_empty()).then(|| ("kernel.domainname".to_owned(), config.domainname.clone()));
    Ok(standalone::Container {
        root,
        config: process(container),
        user: config.user.clone(),
        groups: config.groups.clone(),
        hostname: config.hostname.clone(),
        host_uts: config.security.host_uts,
        init: config.init,
        ulimits: config.ulimits.clone(),
        network,
        sharing: standalone::Sharing::default(),
        device_rules: Vec::new(),
        sysctls: config.sysctls.clone().into_iter().chain(domain).collect(),
        cgroup: engine.names.cgroup(container.id()),
        terminal_size,
        stop: (config.stop_signal_number(), config.stop_seconds(None).unwrap_or(u64::MAX)),
        instance: engine.names.instance.clone(),
    })
}

fn process(container: &Container) -> cri::ContainerConfig {
    let config = container.config();
    let variables = config.environment.iter().filter_map(|entry| entry.split_once('='));
    let devices = config.devices.iter().map(|device| cri::Device {
        container_path: device.target.clone(),
        host_path: device.source.clone(),
        permissions: device.permissions.clone(),
    });
    let has_log = container.record.step.is_none() && config.log.driver != "none";
    let log_path = has_log.then(|| container.log_path().to_string_lossy().into_owned());
    let resources =
        cri::LinuxContainerResources { oom_score_adj: config.resources.oom_score_adj, ..Default::default() };
    cri::ContainerConfig {
        command: config.arguments(),
        working_dir: config.working_dir.clone(),
        envs: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        devices: devices.collect(),
        log_path: log_path.unwrap_or_default(),
        stdin: config.open_stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: cri::LinuxContainerConfig { resources, security_context: security_context(&config.security) },
        ..cri::ContainerConfig::default()
    }
}

fn security_context(security: &Security) -> cri::ContainerSecurityContext {
    let restricted = |paths: &[&str]| paths.iter().filter(|_| !security.privileged).map(ToString::to_string).collect();
    let mode = |of_host: bool| if of_host { NamespaceMode::Node } else { NamespaceMode::Container };
    let apparmor = security.apparmor.as_deref().map(|name| match name {
        "unconfined" => SecurityProfile::Unconfined,
        name => SecurityProfile::Localhost(name.to_owned()),
    });
    let (pid, ipc) = (mode(security.host_pid), mode(security.host_ipc));
    cri::ContainerSecurityContext {
        add_capabilities: security.cap_add.clone(),
        drop_capabilities: security.cap_drop.clone(),
        privileged: security.privileged,
        no_new_privs: security.no_new_privileges,
        masked_paths: restricted(&MASKED_PATHS),
        readonly_paths: restricted(&READONLY_PATHS),
        seccomp: match &security.seccomp {
            Seccomp::Default => SecurityProfile::RuntimeDefault,
            Seccomp::Unconfined => SecurityProfile::Unconfined,
            Seccomp::File(path) => SecurityProfile::Localhost(path.clone()),
        },
        apparmor,
        namespaces: cri::NamespaceOptions { pid, ipc, ..cri::NamespaceOptions::default() },
        ..cri::ContainerSecurityContext::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_privileged_container_sees_the_masked_paths() {
        let confined = security_context(&Security::default());
        assert!(confined.masked_paths.iter().any(|path| path == "/proc/kcore"));
        assert!(confined.readonly_paths.iter().any(|path| path == "/proc/sys"));
        assert_eq!(confined.seccomp, SecurityProfile::RuntimeDefault);
        let privileged = security_context(&Security { privileged: true, ..Security::default() });
        assert!(privileged.masked_paths.is_empty() && privileged.readonly_paths.is_empty());
    }

    #[test]
    fn each_host_namespace_is_shared_separately() {
        let modes = |host_pid, host_ipc| {
            let namespaces = security_context(&Security { host_pid, host_ipc, ..Security::default() }).namespaces;
            (namespaces.pid, namespaces.ipc)
        };
        assert_eq!(modes(true, false), (NamespaceMode::Node, NamespaceMode::Container));
        assert_eq!(modes(false, true), (NamespaceMode::Container, NamespaceMode::Node));
    }
}
