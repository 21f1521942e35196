//! Names the settings of a container that are accepted and have no effect, and those of dockerd that it does not get.

use crate::mounts::IDLE_TMPFS_OPTIONS;
use crate::{Config, Engine, IpcMode, NetworkMode, RestartPolicy, Result, Seccomp, dockerd, log};

/// The units of `coracle service` that apply restart policies at boot.
const BOOT_UNITS: [&str; 2] = ["/etc/systemd/system/coracle.service", "/etc/systemd/system/coracle-containers.service"];

impl Engine {
    /// Returns a warning if `policy` asks for a start after a reboot, and no unit of this data directory would see to it.
    #[must_use]
    pub fn reboot_warning(&self, policy: RestartPolicy) -> Option<String> {
        if !matches!(policy, RestartPolicy::Always | RestartPolicy::UnlessStopped) {
            return None;
        }

        let is_own = |line: &str| {
            let dir = line.strip_prefix("RequiresMountsFor=");
            dir.is_some_and(|dir| crate::names::canonical(dir.trim_matches('"').as_ref()) == self.data_dir)
        };
        let mut units = BOOT_UNITS.iter().filter_map(|file| std::fs::read_to_string(file).ok());
        if units.any(|unit| unit.lines().any(is_own)) {
            return None;
        }

        let mut remedy = "have `coracle system restore` run at boot".to_owned();
        if !coracle_rootless::is_inside() {
            remedy =
                format!("run `coracle service install-restarts --data-dir {}`, or {remedy}", self.data_dir.display());
        }
        Some(format!("no unit of Coracle starts the container after a reboot: {remedy}"))
    }

    /// Returns a warning for each setting without effect.
    pub fn warnings(&self, config: &Config) -> Result<Vec<String>> {
        let mut networks = config.networks.iter().map(|endpoint| self.network(&endpoint.network));
        let can_publish = config.ports.is_empty()
            || (config.network == NetworkMode::Bridge
                && networks.any(|network| !network.is_ok_and(|it| it.config.macvlan || it.config.internal)));
        let security = &config.security;
        let has_own_shm = !security.host_ipc && matches!(security.ipc, IpcMode::Private | IpcMode::Shareable);
        let fixed = [
            (!can_publish, "published ports have no effect without a bridge network that is not internal"),
            (config.shm_size.is_some() && !has_own_shm, "the size of /dev/shm has no effect in this IPC mode"),
            (
                security.asks_for_label() && !coracle_selinux::is_enabled(),
                "an SELinux label has no effect on this host",
            ),
        ];
        let mut warnings: Vec<_> =
            fixed.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()).collect();

        let tmpfs = config.mounts.iter().flat_map(|mount| &mount.options.tmpfs);
        let idle = tmpfs.filter(|option| IDLE_TMPFS_OPTIONS.contains(&option.as_str()));
        warnings.extend(idle.map(|option| format!("the option {option} has no effect on a tmpfs")));
        for mount in config.mounts.iter().filter(|mount| !mount.options.is_redirected()) {
            if let crate::MountSource::Bind(path) = &mount.source
                && !self.is_api_socket(path)
            {
                warnings.extend(coracle_rootless::mount_source(path, coracle_rootless::MountUser::Container).warning);
            }
        }
        warnings.extend(log::warning(&config.log));
        warnings.extend(self.limits_warning(&config.resources)?);
        if let Seccomp::File(path) = &security.seccomp {
            warnings.extend(coracle_runtime::standalone::seccomp_warnings(path));
        }
        warnings.extend(dockerd::missing_protections(&self.data_dir, Some(config)));
        Ok(warnings)
    }
}
