//! Checks a container's configuration before anything is created.

use std::collections::BTreeSet;
use std::path::{Component, Path};

use coracle_host::caps::Caps;
use coracle_host::fs as host_fs;
use coracle_host::info::Machine;

use crate::{
    Config, Dns, Error, IpcMode, MountSource, NetworkMode, Propagation, Resources, RestartPolicy, Result, Ulimit,
    health, log, names, parse, signal_number,
};

/// Source: Docker's `linuxMinMemory`.
const MEMORY_BYTES_MIN: u64 = 6 << 20;
/// Each published port takes a descriptor of the monitor and a rule.
const PORTS_MAX: usize = 1024;
/// Of one container.
const NETWORKS_MAX: usize = 32;
/// Source: linux `HOST_NAME_MAX`.
const HOSTNAME_BYTES_MAX: usize = 64;

/// Fails with the message of the first problem that is present.
fn reject(problems: &[(bool, &str)]) -> Result<()> {
    problems.iter().find(|(is_present, _)| *is_present).map_or(Ok(()), |(_, text)| Err(Error::Invalid((*text).into())))
}

/// Checks what the user has set, before the image's settings are added.
pub(super) fn process(config: &Config) -> Result<()> {
    if let Some(entry) = config.environment.iter().find(|entry| entry.is_empty() || entry.starts_with('=')) {
        return Err(Error::Invalid(format!("invalid environment variable: {entry}")));
    }

    let dir = &config.working_dir;
    reject(&[(!dir.is_empty() && !dir.starts_with('/'), &format!("the working directory {dir:?} must be absolute"))])
}

pub(super) fn config(config: &Config, machine: &Machine) -> Result<()> {
    let security = &config.security;
    let has_stop_signal = config.stop_signal.is_empty() || signal_number(&config.stop_signal).is_some();
    let shares_namespace = security.host_pid
        || security.pid_container.is_some()
        || !has_own_ipc(config)
        || matches!(config.network, NetworkMode::Container(_));
    reject(&[
        (config.arguments().is_empty(), "no command specified"),
        (config.lxcfs && security.user_namespace, "conflicting options: --userns and --lxcfs"),
        (
            security.host_uts && !(config.hostname.is_empty() && config.domainname.is_empty()),
            "--uts host conflicts with --hostname and --domainname",
        ),
        (!has_stop_signal, &format!("invalid stop signal {:?}", config.stop_signal)),
        (
            security.user_namespace && coracle_host::rootless::is_active(),
            "--userns needs root: without it, every container is in a user namespace already",
        ),
        (security.user_namespace && security.privileged, "conflicting options: --userns and --privileged"),
        (
            security.user_namespace && shares_namespace,
            "--userns conflicts with a shared --pid or --ipc, and with --network container:",
        ),
    ])?;
    let is_capability = |name: &&String| name.eq_ignore_ascii_case("ALL") || Caps::from_name(name).is_some();
    if let Some(name) = security.cap_add.iter().chain(&security.cap_drop).find(|name| !is_capability(name)) {
        return Err(Error::Invalid(format!("unknown capability {name:?}: capabilities(7) lists the names")));
    }
    network(config)?;
    sysctls(config)?;
    mounts(config)?;
    networks(config)?;
    config.ulimits.iter().try_for_each(ulimit)?;
    config.healthcheck.iter().try_for_each(health::validate)?;
    config.device_rules.iter().try_for_each(|rule| parse::device_rule(rule).map(drop))?;
    config.device_requests.iter().try_for_each(crate::DeviceRequest::validate)?;
    log::validate(&config.log)?;
    crate::validate_cgroup_parent(&config.cgroup_parent)?;
    changeable(config, machine)
}

/// Checks what `update` can change.
pub(crate) fn update(config: &Config) -> Result<()> {
    let is_refused = config.auto_remove && config.restart != RestartPolicy::No;
    reject(&[(is_refused, "Restart policy cannot be updated because AutoRemove is enabled for the container")])?;
    changeable(config, &coracle_host::info::machine())
}

fn changeable(config: &Config, machine: &Machine) -> Result<()> {
    reject(&[(config.auto_remove && config.restart != RestartPolicy::No, "conflicting options: --restart and --rm")])?;
    resources(&config.resources, machine)
}

pub(crate) fn networks(config: &Config) -> Result<()> {
    let names: BTreeSet<_> = config.networks.iter().map(|endpoint| &endpoint.network).collect();
    reject(&[
        (
            config.network != NetworkMode::Bridge && !names.is_empty(),
            &format!("conflicting options: --network {} and another network", config.network),
        ),
        (names.len() < config.networks.len(), "a network is given more than once"),
        (names.len() > NETWORKS_MAX, &format!("a container can be on at most {NETWORKS_MAX} networks")),
    ])
}

fn ulimit(Ulimit { name, soft, hard }: &Ulimit) -> Result<()> {
    let names: Vec<_> = Ulimit::names().collect();
    reject(&[
        (!names.contains(&name.as_str()), &format!("invalid ulimit {name:?}: use {}", names.join(", "))),
        (*soft < -1 || *hard < -1, &format!("the ulimit {name} must be a number from 0 on, or -1 for none")),
        (soft.cast_unsigned() > hard.cast_unsigned(), &format!("the soft ulimit {name} is above the hard one")),
    ])
}

fn network(config: &Config) -> Result<()> {
    let sets_files = !config.hostname.is_empty() || config.dns != Dns::default() || !config.extra_hosts.is_empty();
    reject(&[
        (
            matches!(config.network, NetworkMode::Container(_)) && !config.ports.is_empty(),
            &format!("conflicting options: published ports and --network {}", config.network),
        ),
        (
            matches!(config.network, NetworkMode::Container(_)) && sets_files,
            "--network container: conflicts with --hostname, --add-host and the DNS options",
        ),
        (config.ports.len() > PORTS_MAX, &format!("more than {PORTS_MAX} published ports: use --network host")),
        (config.hostname.len() > HOSTNAME_BYTES_MAX, "the hostname is longer than 64 bytes"),
        (config.domainname.len() > HOSTNAME_BYTES_MAX, "the domain name is longer than 64 bytes"),
    ])?;
    // These become fields in /etc/hosts and /etc/resolv.conf.
    let hosts = config.extra_hosts.iter().map(|(name, _)| name).chain([&config.hostname, &config.domainname]);
    let mut fields = hosts.chain(&config.dns.searches).chain(&config.dns.options);
    match fields.find(|field| !field.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c))) {
        Some(field) => Err(Error::Invalid(format!("invalid host name or DNS option {field:?}"))),
        None => Ok(()),
    }
}

fn has_own_ipc(config: &Config) -> bool {
    !config.security.host_ipc && !matches!(config.security.ipc, IpcMode::Container(_))
}

/// Only sysctls of the container's own namespaces are allowed. Source: runc `validate.sysctl`.
fn sysctls(config: &Config) -> Result<()> {
    let own_network = matches!(config.network, NetworkMode::Bridge | NetworkMode::None);
    for name in config.sysctls.keys() {
        let is_ipc =
            ["kernel.msg", "kernel.sem", "kernel.shm", "fs.mqueue."].iter().any(|start| name.starts_with(start));
        let is_own = (is_ipc && has_own_ipc(config)) || (name.starts_with("net.") && own_network);
        reject(&[(!is_own, &format!("sysctl {name:?} is not allowed: it would change more than this container"))])?;
    }
    Ok(())
}

fn mounts(config: &Config) -> Result<()> {
    let mut targets = BTreeSet::new();
    for mount in &config.mounts {
        let target = &mount.target;
        let is_clean = target.is_absolute() && !target.components().any(|part| part == Component::ParentDir);
        reject(&[
            (!is_clean, &format!("invalid mount path {target:?}: mount path must be absolute and without \"..\"")),
            (target == Path::new("/"), "invalid mount path: destination can't be '/'"),
            (
                mount
                    .options
                    .sub_path
                    .iter()
                    .flat_map(|path| path.components())
                    .any(|part| matches!(part, Component::RootDir | Component::ParentDir)),
                "subpath must be a relative path within the volume",
            ),
            (
                mount.propagation != Propagation::Private && !matches!(mount.source, MountSource::Bind(_)),
                &format!("invalid mount at {target:?}: only a path of the host can propagate mounts"),
            ),
            (!targets.insert(target), &format!("duplicate mount point {target:?}")),
        ])?;
        if let MountSource::Volume { name, .. } = &mount.source
            && !name.is_empty()
        {
            let hint = |error| Error::Invalid(format!("{error}; for a directory of the host, use an absolute path"));
            names::validate("volume", name).map_err(hint)?;
        }
    }
    Ok(())
}

fn resources(resources: &Resources, machine: &Machine) -> Result<()> {
    let Resources { memory, memory_swap, memory_reservation, nano_cpus, cpu_period, cpu_quota, .. } = *resources;
    let is_outside = |value: u64, range: std::ops::RangeInclusive<u64>| value != 0 && !range.contains(&value);
    let cpus = machine.cpus as u64;
    reject(&[
        (is_outside(memory, MEMORY_BYTES_MIN..=u64::MAX), "the minimum memory limit is 6MB"),
        (memory_swap > 0 && memory == 0, "--memory-swap needs --memory"),
        (memory_swap > 0 && memory_swap.unsigned_abs() < memory, "--memory-swap must not be less than --memory"),
        (memory != 0 && memory_reservation > memory, "--memory-reservation must not be more than --memory"),
        (nano_cpus != 0 && (cpu_period != 0 || cpu_quota != 0), "--cpus conflicts with --cpu-period and --cpu-quota"),
        (is_outside(nano_cpus, 10_000_000..=cpus * 1_000_000_000), &format!("--cpus must be from 0.01 to {cpus}")),
        (is_outside(cpu_period, 1000..=1_000_000), "--cpu-period must be from 1000 to 1000000 microseconds"),
        (cpu_quota < -1 || (1..1000).contains(&cpu_quota), "--cpu-quota must be at least 1000 microseconds"),
        (is_outside(resources.cpu_shares, 2..=262_144), "--cpu-shares must be from 2 to 262144"),
        (!is_cpuset(&resources.cpuset_cpus), "--cpuset-cpus must be a list such as 0-2,4"),
        (!is_cpuset(&resources.cpuset_mems), "--cpuset-mems must be a list such as 0-2,4"),
        (is_outside(resources.io_weight.into(), 10..=1000), "--blkio-weight must be from 10 to 1000"),
        (!(-1000..=1000).contains(&resources.oom_score_adj), "--oom-score-adj must be from -1000 to 1000"),
    ])
}

fn is_cpuset(text: &str) -> bool {
    text.split_terminator(',').map(str::trim).all(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if first <= last)
    })
}

/// Checks that an ordinary user's mounts lead to the host's files.
pub(super) fn bind_sources(config: &Config) -> Result<()> {
    for mount in config.mounts.iter().filter(|mount| !mount.options.is_redirected()) {
        if let MountSource::Bind(path) = &mount.source {
            coracle_rootless::check_mount_source(path).map_err(|error| crate::Error::Invalid(error.to_string()))?;
        }
    }
    Ok(())
}

/// Checks that the files and disks of the host exist.
pub(super) fn host_paths(config: &Config) -> Result<()> {
    for mount in config.mounts.iter().filter(|mount| !mount.options.is_redirected()) {
        if let MountSource::Bind(path) = &mount.source {
            reject(&[(!crate::mounts::host_path(path).exists(), &format!("the bind source {path:?} does not exist"))])?;
        }
    }
    for path in config.resources.io_rates.iter().map(|rate| &rate.device) {
        let is_block_device = host_fs::device_node(path).is_some_and(|node| !node.character);
        reject(&[(!is_block_device, &format!("{path:?} is not a block device"))])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mount;

    fn bind(target: &str) -> Mount {
        Mount::new(MountSource::Bind("/".into()), target, false)
    }

    #[test]
    fn rejects_invalid_configurations() {
        let cases: [(fn(&mut Config), &str); 10] = [
            (|config| config.command.clear(), "no command"),
            (|config| config.hostname = "a\n1.2.3.4 b".into(), "invalid host name"),
            (|config| config.security.cap_add.push("FLY".into()), "unknown capability"),
            (|config| config.mounts = vec![bind("data")], "must be absolute"),
            (|config| config.mounts = vec![bind("/a"), bind("/a/")], "duplicate mount point"),
            (|config| config.resources.memory = 1024, "6MB"),
            (|config| config.resources.nano_cpus = 3_000_000_000, "from 0.01 to 2"),
            (|config| config.sysctls = [("vm.swappiness".into(), "1".into())].into(), "not allowed"),
            (|config| (config.auto_remove, config.restart) = (true, RestartPolicy::Always), "--restart and --rm"),
            (|config| config.stop_signal = "SIGNOPE".into(), "invalid stop signal"),
        ];
        let machine = Machine { cpus: 2, ..Machine::default() };
        let valid = Config { command: vec!["true".into()], ..Config::default() };
        config(&valid, &machine).expect("a valid configuration");
        for (change, expected) in cases {
            let mut invalid = valid.clone();
            change(&mut invalid);
            let error = config(&invalid, &machine).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    fn check(change: fn(&mut Config)) -> std::result::Result<(), String> {
        let mut changed = Config { command: vec!["true".into()], ..Config::default() };
        change(&mut changed);
        config(&changed, &Machine { cpus: 2, ..Machine::default() }).map_err(|error| error.to_string())
    }

    #[test]
    fn limits_are_accepted_up_to_their_bounds() {
        type Change = fn(&mut Config);
        let cases: [(Change, Change, &str); 8] = [
            (|it| it.resources.memory = 6 << 20, |it| it.resources.memory = (6 << 20) - 1, "6MB"),
            (|it| it.resources.nano_cpus = 2_000_000_000, |it| it.resources.nano_cpus = 2_000_000_001, "--cpus"),
            (|it| it.resources.nano_cpus = 10_000_000, |it| it.resources.nano_cpus = 9_999_999, "--cpus"),
            (|it| it.resources.cpu_quota = -1, |it| it.resources.cpu_quota = -2, "--cpu-quota"),
            (|it| it.resources.cpu_quota = 1000, |it| it.resources.cpu_quota = 999, "--cpu-quota"),
            (|it| it.resources.cpu_shares = 2, |it| it.resources.cpu_shares = 1, "--cpu-shares"),
            (|it| it.resources.oom_score_adj = -1000, |it| it.resources.oom_score_adj = -1001, "--oom-score-adj"),
            (|it| it.hostname = "a".repeat(64), |it| it.hostname = "a".repeat(65), "longer than 64"),
        ];
        for (inside, outside, expected) in cases {
            assert_eq!(check(inside), Ok(()), "{expected}");
            let error = check(outside).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_sysctls_of_the_containers_own_namespaces_are_allowed() {
        let shared = || NetworkMode::Container("other".into());
        for (name, network, host_ipc, is_allowed) in [
            ("net.core.somaxconn", NetworkMode::Bridge, true, true),
            ("net.core.somaxconn", NetworkMode::None, false, true),
            ("net.core.somaxconn", NetworkMode::Host, false, false),
            ("net.core.somaxconn", shared(), false, false),
            ("kernel.shmmax", NetworkMode::Host, false, true),
            ("kernel.shmmax", NetworkMode::Bridge, true, false),
            ("fs.mqueue.msg_max", shared(), false, true),
            ("fs.file-max", NetworkMode::Bridge, false, false),
        ] {
            let mut config = Config { sysctls: [(name.into(), "1".into())].into(), network, ..Config::default() };
            config.security.host_ipc = host_ipc;
            assert_eq!(sysctls(&config).is_ok(), is_allowed, "{name} on {} with {host_ipc}", config.network);
        }
    }
}
