//! Translates a container into what the runtime runs.

use std::path::Path;

use coracle_cri::{self as cri, NamespaceMode, SecurityProfile};
use coracle_host::{Context as _, lxcfs};
use coracle_runtime::standalone::{self, Mount, MountSource};

use super::peers::Peers;
use super::{devices, etc};
use crate::{Container, Engine, Error, IpcMode, Result, Seccomp, Security, parse};

pub(super) fn container(
    engine: &Engine,
    container: &Container,
    peers: &Peers,
    terminal_size: Option<(u16, u16)>,
) -> Result<standalone::Container> {
    let config = container.config();
    let mut root = engine.root(container)?;
    for mount in root.mounts.iter().filter(|mount| mount.propagation != cri::MountPropagation::Private) {
        if let MountSource::Path(path) | MountSource::SingleMount(path) = &mount.source {
            let path = path.canonicalize().context(|| format!("find {}", path.display()))?;
            standalone::share_mount(&path, &engine.names.run_dir())?;
        }
    }
    engine.add_api_socket(container, &mut root.mounts)?;
    let read_only = config.security.read_only;
    // A VPN container changes its `resolv.conf` for all that share its network.
    let network_owner = peers.network_owner.as_ref().unwrap_or(container);
    let mut files =
        Vec::from(etc::FILES.map(|name| (network_owner.dir.join(name), Path::new("/etc").join(name), read_only)));
    if config.lxcfs {
        let found = lxcfs::files().map_err(|error| Error::Invalid(format!("--lxcfs: {error}")))?;
        files.extend(found.into_iter().map(|(source, target)| (source, target, true)));
    }
    for (source, target, read_only) in files {
        if !config.mounts.iter().any(|mount| mount.target == target) {
            let source = MountSource::Path(source);
            let propagation = cri::MountPropagation::Private;
            root.mounts.push(Mount { source, target, read_only, writable_submounts: false, propagation });
        }
    }
    if let Some(size) = config.shm_size.filter(|_| !config.security.host_ipc && config.security.ipc == IpcMode::Private)
    {
        let options = vec![("size".to_owned(), size.to_string()), ("mode".to_owned(), "1777".to_owned())];
        let source = MountSource::Tmpfs { options, exec: false };
        let propagation = cri::MountPropagation::Private;
        let shm = Mount { source, target: "/dev/shm".into(), read_only: false, writable_submounts: false, propagation };
        root.mounts.insert(0, shm);
    }
    // Programs that read the mount table would find the size of a tmpfs that is covered.
    let no_shm = peers.sharing.no_shm || root.mounts.iter().any(|mount| mount.target == Path::new("/dev/shm"));
    let domain = (!config.domainname.is_empty()).then(|| ("kernel.domainname".to_owned(), config.domainname.clone()));
    Ok(standalone::Container {
        root,
        config: process(engine, container)?,
        json_log: container.json_log()?,
        user: config.user.clone(),
        groups: config.groups.clone(),
        hostname: network_owner.config().hostname.clone(),
        host_uts: config.security.host_uts,
        host_cgroups: config.security.has_host_cgroups(),
        init: config.init,
        ulimits: config.ulimits.clone(),
        network: peers.network.clone(),
        sharing: standalone::Sharing { no_shm, ..peers.sharing.clone() },
        device_rules: config.device_rules.iter().map(|rule| parse::device_rule(rule)).collect::<Result<_>>()?,
        sysctls: config.sysctls.clone().into_iter().chain(domain).collect(),
        cgroup: engine.cgroup_path(container.id()),
        terminal_size,
        stop: (config.stop_signal_number(), config.stop_seconds(None).unwrap_or(u64::MAX)),
        instance: engine.names.instance.clone(),
        selinux: container.record.selinux.clone(),
    })
}

fn process(engine: &Engine, container: &Container) -> Result<cri::ContainerConfig> {
    let config = container.config();
    let of_links = engine.link_variables(config)?;
    let variables = of_links.iter().chain(&config.environment).filter_map(|entry| entry.split_once('='));
    let log_path = container.has_log().then(|| container.log_path().to_string_lossy().into_owned());
    let resources =
        cri::LinuxContainerResources { oom_score_adj: config.resources.oom_score_adj, ..Default::default() };
    Ok(cri::ContainerConfig {
        command: config.arguments(),
        working_dir: config.working_dir.clone(),
        envs: variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        devices: devices::find(&config.devices)?,
        cdi_devices: crate::gpus::cdi_devices(config)?,
        log_path: log_path.unwrap_or_default(),
        stdin: config.open_stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: cri::LinuxContainerConfig { resources, security_context: security_context(&config.security) },
        ..cri::ContainerConfig::default()
    })
}

fn security_context(security: &Security) -> cri::ContainerSecurityContext {
    let [masked_paths, readonly_paths] = security.restricted_paths();
    let mode = |of_host: bool| if of_host { NamespaceMode::Node } else { NamespaceMode::Container };
    let apparmor = security.apparmor.as_deref().map(|name| match name {
        "unconfined" => SecurityProfile::Unconfined,
        name => SecurityProfile::Localhost(name.to_owned()),
    });
    let pid = mode(security.host_pid);
    let ipc = mode(security.host_ipc);
    cri::ContainerSecurityContext {
        add_capabilities: security.cap_add.clone(),
        drop_capabilities: security.cap_drop.clone(),
        privileged: security.privileged,
        no_new_privs: security.no_new_privileges,
        masked_paths,
        readonly_paths,
        seccomp: match &security.seccomp {
            Seccomp::Default if security.privileged && !security.names_default_seccomp => SecurityProfile::Unconfined,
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
