//! The flags that configure a new container.

mod health;
pub(crate) mod limits;
mod network;
pub(crate) mod values;

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::{ArgAction, Args};
use coracle_engine::{
    Config, DeviceRequest, Dns, HostAddress, LogConfig, Mount, RestartPolicy, Security, Ulimit, parse,
};

use self::health::HealthFlags;
use self::limits::{FixedLimitFlags, LimitFlags};
use self::network::EndpointFlags;

/// The flags that `run` and `create` share.
#[derive(Debug, Args)]
pub(crate) struct ContainerFlags {
    /// Name of the container [default: a generated one].
    #[arg(long)]
    name: Option<String>,
    /// Removes the container and its anonymous volumes when it exits.
    #[arg(long)]
    rm: bool,
    /// Keeps standard input open.
    #[arg(long, short)]
    interactive: bool,
    /// Allocates a pseudo-terminal.
    #[arg(long, short)]
    tty: bool,
    #[command(flatten)]
    environment: EnvironmentFlags,
    /// User to run as, by name or number [default: the image's].
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Adds a supplementary group.
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Working directory in the container [default: the image's].
    #[arg(long, short, value_name = "DIR", value_parser = values::absolute_path)]
    workdir: Option<String>,
    /// Replaces the image's entrypoint and drops its command.
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Sets a label.
    #[arg(long, short, value_name = "KEY[=VALUE]", value_parser = values::key_value)]
    label: Vec<(String, String)>,
    /// When to restart the container: no, always, unless-stopped or on-failure[:MAX_RETRIES].
    #[arg(long, value_name = "POLICY", default_value = "no", value_parser = values::restart_policy)]
    restart: RestartPolicy,
    /// Signal that stops the container [default: the image's, or SIGTERM].
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Seconds from the stop signal to SIGKILL; -1 waits forever [default: 10].
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    stop_timeout: Option<i64>,
    /// Runs the command below an init process, which forwards signals and reaps orphans.
    #[arg(long)]
    init: bool,
    /// json-file, local, journald, syslog, fluentd or none [default: json-file].
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// An option of the log driver, such as max-size=10m, max-file=3 or syslog-address=udp://HOST.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    log_opt: Vec<(String, String)>,
    /// Cgroup or systemd slice in which the container's cgroup is created.
    #[arg(long, value_name = "CGROUP")]
    cgroup_parent: Option<String>,
    /// Prints help.
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
    /// The image, followed by a command that replaces the image's.
    #[arg(value_names = ["IMAGE", "COMMAND"], required = true, trailing_var_arg = true, num_args = 1..)]
    arguments: Vec<String>,
    #[command(flatten, next_help_heading = "Storage")]
    storage: StorageFlags,
    #[command(flatten, next_help_heading = "Network")]
    network: NetworkFlags,
    #[command(flatten, next_help_heading = "Health check")]
    health: HealthFlags,
    #[command(flatten, next_help_heading = "Limits")]
    limits: LimitFlags,
    #[command(flatten)]
    fixed_limits: FixedLimitFlags,
    /// Limits each process, such as nofile=1024:4096; -1 for no limit.
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = values::ulimit)]
    ulimit: Vec<Ulimit>,
    /// Makes /proc, and so top and free, show the container's limits. lxcfs must be running on the host.
    #[arg(long)]
    lxcfs: bool,
    #[command(flatten, next_help_heading = "Isolation")]
    security: SecurityFlags,
}

#[derive(Debug, Args)]
pub(crate) struct EnvironmentFlags {
    /// Sets an environment variable. Without a value, it is copied from this environment.
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Reads environment variables from a file, one per line.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

#[derive(Debug, Args)]
struct StorageFlags {
    /// Mounts a path of the host, a named volume, or without SOURCE an anonymous volume. Options: ro, rw, nocopy,
    /// rslave, rshared, and z or Z for an SELinux label that all containers or only this one may use.
    #[arg(long, short, value_name = "[SOURCE:]TARGET[:OPTIONS]", value_parser = parse::volume)]
    volume: Vec<Mount>,
    /// Mounts by fields: type (volume, bind or tmpfs), source, target, readonly, bind-propagation, volume-nocopy,
    /// volume-subpath, bind-recursive, tmpfs-size, tmpfs-mode.
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = values::mount)]
    mount: Vec<Mount>,
    /// Mounts a tmpfs. Options: size=SIZE, mode=OCTAL, uid=ID, gid=ID, exec, noexec, ro, rw.
    #[arg(long, value_name = "TARGET[:OPTIONS]", value_parser = parse::tmpfs)]
    tmpfs: Vec<Mount>,
    /// Mounts the volumes and host paths of another container.
    #[arg(long, value_name = "CONTAINER[:ro]")]
    volumes_from: Vec<String>,
    /// Adds a device of the host, all in a directory, or a CDI device such as nvidia.com/gpu=0.
    #[arg(long, value_name = "PATH[:TARGET][:rwm]", value_parser = values::device)]
    device: Vec<values::NamedDevice>,
    /// Adds GPUs: all, a count, or device=ID.
    #[arg(long, value_name = "REQUEST", value_parser = parse::gpus)]
    gpus: Vec<DeviceRequest>,
    /// With nvidia, the variable NVIDIA_VISIBLE_DEVICES chooses GPUs. Both that and runc mean the built-in runtime.
    #[arg(long, value_name = "NAME", value_parser = values::runtime)]
    runtime: Option<String>,
    /// Allows devices by their numbers, such as "c 189:* rwm".
    #[arg(long, value_name = "RULE")]
    device_cgroup_rule: Vec<String>,
    /// Size of /dev/shm [default: 64m].
    #[arg(long, value_name = "SIZE", value_parser = coracle_format::parse_size)]
    shm_size: Option<u64>,
}

#[derive(Debug, Args)]
struct NetworkFlags {
    #[command(flatten)]
    endpoints: EndpointFlags,
    /// Publishes a port or a range of ports on the host. Without HOST_PORT, a free one is chosen.
    #[arg(long, short, value_name = "[[IP:]HOST_PORT:]PORT[/udp]")]
    publish: Vec<String>,
    /// Publishes all exposed ports on free ports of the host.
    #[arg(long, short = 'P')]
    publish_all: bool,
    /// Exposes a port or a range of ports, as the image's EXPOSE does.
    #[arg(long, value_name = "PORT[/udp]")]
    expose: Vec<String>,
    /// Host name of the container [default: the start of its ID].
    #[arg(long, short)]
    hostname: Option<String>,
    /// Domain name of the container.
    #[arg(long)]
    domainname: Option<String>,
    /// Adds an entry to /etc/hosts. The IP `host-gateway` stands for the host.
    #[arg(long, value_name = "NAME:IP", value_parser = parse::host_entry)]
    add_host: Vec<(String, HostAddress)>,
    /// DNS server [default: the host's, except those on its loopback interface].
    #[arg(long, value_name = "IP")]
    dns: Vec<IpAddr>,
    /// DNS search domain [default: the host's].
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Resolver option [default: the host's].
    #[arg(long, alias = "dns-opt", value_name = "OPTION")]
    dns_option: Vec<String>,
}

#[derive(Debug, Args)]
struct SecurityFlags {
    /// Adds a capability, or ALL.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_add: Vec<String>,
    /// Drops a capability, or ALL.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_drop: Vec<String>,
    /// Grants all capabilities and devices, and turns off SELinux and the default seccomp and AppArmor profiles.
    #[arg(long)]
    privileged: bool,
    /// Mounts the root file system read-only.
    #[arg(long)]
    read_only: bool,
    /// no-new-privileges, seccomp=unconfined, seccomp=FILE, apparmor=PROFILE, label=disable, or a part of the SELinux label
    /// such as label=level:s0:c1,c2.
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// With `auto` or no mode, the container gets a user namespace, so that its root is an unprivileged user of the host.
    #[arg(long, value_name = "MODE", value_parser = ["auto", "private", "host"])]
    userns: Option<String>,
    /// The PID namespace: private, host or container:NAME.
    #[arg(long, value_name = "MODE")]
    pid: Option<String>,
    /// The IPC namespace: private, shareable, none, host or container:NAME.
    #[arg(long, value_name = "MODE")]
    ipc: Option<String>,
    /// With `host`, the container shares the host's UTS namespace, and so its name.
    #[arg(long, value_name = "MODE", value_parser = ["private", "host"])]
    uts: Option<String>,
    /// With `host`, the container shares the host's cgroup namespace [default: private, and host with --privileged on cgroup v1].
    #[arg(long, value_name = "MODE", value_parser = ["private", "host"])]
    cgroupns: Option<String>,
    /// Sets a sysctl of the container's network or IPC namespace.
    #[arg(long, value_name = "NAME=VALUE", value_parser = values::key_value)]
    sysctl: Vec<(String, String)>,
}

impl ContainerFlags {
    pub fn into_config(self) -> Result<Config> {
        let mut storage = self.storage;
        let network = self.network;
        let mut arguments = self.arguments.into_iter();
        let ports = |specs: &[String], flag: &str| -> Result<Vec<_>> {
            let parsed = specs.iter().map(|spec| values::ports(spec).with_context(|| format!("invalid {flag} {spec}")));
            Ok(parsed.collect::<Result<Vec<_>>>()?.concat())
        };
        storage.volume.iter_mut().for_each(|mount| mount.options.creates_source = true);
        let mut devices = Vec::new();
        for device in storage.device {
            match device {
                values::NamedDevice::Path(device) => devices.push(device),
                values::NamedDevice::Cdi(request) => storage.gpus.push(request),
            }
        }
        let (mode, networks) = network.endpoints.into_networks()?;
        Ok(Config {
            name: self.name.unwrap_or_default(),
            image: arguments.next().unwrap_or_default(),
            entrypoint: self.entrypoint.map(|program| vec![program]),
            command: arguments.collect(),
            environment: self.environment.entries()?,
            user: self.user.unwrap_or_default(),
            groups: self.group_add,
            working_dir: self.workdir.unwrap_or_default(),
            hostname: network.hostname.unwrap_or_default(),
            labels: self.label.into_iter().collect(),
            tty: self.tty,
            open_stdin: self.interactive,
            stdin_once: false,
            auto_remove: self.rm,
            restart: self.restart,
            stop_signal: self.stop_signal.unwrap_or_default(),
            stop_timeout: self.stop_timeout,
            mounts: [storage.volume, storage.mount, storage.tmpfs].concat(),
            devices,
            device_requests: storage.gpus,
            runtime: storage.runtime.unwrap_or_default(),
            device_rules: storage.device_cgroup_rule,
            volumes_from: storage.volumes_from,
            network: mode,
            networks,
            domainname: network.domainname.unwrap_or_default(),
            exposed_ports: ports(&network.expose, "--expose")?.iter().map(|port| port.exposed_port()).collect(),
            ports: ports(&network.publish, "--publish")?,
            publish_all: network.publish_all,
            dns: Dns { servers: network.dns, searches: network.dns_search, options: network.dns_option },
            extra_hosts: network.add_host,
            sysctls: self.security.sysctl.iter().cloned().collect(),
            shm_size: storage.shm_size,
            resources: self.fixed_limits.add_to(self.limits.into_resources()),
            security: self.security.into_security()?,
            healthcheck: self.health.into_check()?,
            init: self.init,
            ulimits: self.ulimit,
            log: LogConfig { driver: self.log_driver.unwrap_or_default(), options: self.log_opt.into_iter().collect() },
            cgroup_parent: self.cgroup_parent.unwrap_or_default(),
            lxcfs: self.lxcfs,
            ..Config::default()
        })
    }
}

impl EnvironmentFlags {
    /// Returns `NAME=value` entries with distinct names. Later ones win, and flags win over files.
    pub fn entries(&self) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for path in &self.env_file {
            let read = || env_lines(std::fs::read(path)?);
            lines.extend(read().with_context(|| format!("read {}", path.display()))?);
        }
        let mut entries: Vec<String> = Vec::new();
        for entry in lines.iter().chain(&self.env) {
            let (name, value) = match entry.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (entry.as_str(), std::env::var(entry).ok()),
            };
            if name.is_empty() || entry.contains('\0') {
                bail!("invalid environment variable {entry:?}: use NAME=VALUE");
            }
            entries.retain(|earlier| earlier.split('=').next() != Some(name));
            entries.extend(value.map(|value| format!("{name}={value}")));
        }
        Ok(entries)
    }
}

/// Returns the lines of an `--env-file` that are neither empty nor comments.
fn env_lines(file: Vec<u8>) -> Result<Vec<String>> {
    let text = coracle_api_meta::text::decode(file)?;
    let trimmed = text.lines().map(str::trim_start);
    Ok(trimmed.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect())
}

impl SecurityFlags {
    fn into_security(self) -> Result<Security> {
        let mut security = Security {
            privileged: self.privileged,
            read_only: self.read_only,
            cap_add: self.cap_add,
            cap_drop: self.cap_drop,
            user_namespace: self.userns.is_some_and(|mode| mode != "host"),
            ..Security::default()
        };
        parse::namespaces(
            &mut security,
            [&self.pid, &self.ipc, &self.uts].map(|mode| mode.as_deref().unwrap_or_default()),
        )?;
        security.host_cgroups = self.cgroupns.as_ref().map(|mode| mode == "host");
        for option in &self.security_opt {
            parse::security_option(&mut security, option)?;
        }
        Ok(security)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn config(flags: &str) -> Config {
        match crate::tests::parse_line(&format!("coracle create {flags}")) {
            Ok(Command::Create(create)) => create.flags.into_config().expect("a configuration"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn everything_after_the_image_is_the_command() {
        let config = config("-it -h web -e A=1 -e A=2 --name a --name b busybox -c --rm -- --userns --help");
        assert_eq!((config.image.as_str(), config.hostname.as_str(), config.name.as_str()), ("busybox", "web", "b"));
        assert_eq!(config.command, ["-c", "--rm", "--", "--userns", "--help"]);
        assert_eq!(config.environment, ["A=2"]);
        assert!(config.tty && config.open_stdin && !config.auto_remove && !config.security.user_namespace);
    }

    #[test]
    fn a_switch_takes_a_value() {
        let config = config("-it --rm=true --privileged=false -P=1 --init=false --read-only busybox ls --all=x");
        assert!(config.auto_remove && config.publish_all && config.tty && config.security.read_only);
        assert!(!config.security.privileged && !config.init && !self::config("-t=false busybox").tty);
        assert_eq!(config.command, ["ls", "--all=x"]);
        assert!(crate::tests::parse_line("coracle run --rm=maybe busybox").is_err());
    }

    #[test]
    fn the_flags_of_an_endpoint_go_to_the_first_network() {
        let networks = config("--network a --network name=b,alias=x,ip=10.0.0.2 --network-alias y busybox").networks;
        let found = networks.iter().map(|it| format!("{} {:?} {:?}", it.network, it.aliases, it.ipv4));
        assert_eq!(found.collect::<Vec<_>>(), [r#"a ["y"] None"#, r#"b ["x"] Some(10.0.0.2)"#]);
    }

    #[test]
    fn the_mode_of_userns_is_optional() {
        for (flags, expected) in
            [("--userns", true), ("--userns --rm", true), ("--userns auto", true), ("--userns host", false)]
        {
            let config = config(&format!("{flags} busybox"));
            assert_eq!((config.security.user_namespace, config.image.as_str()), (expected, "busybox"), "{flags}");
        }
    }

    #[test]
    fn reads_an_env_file_as_windows_saves_it() -> Result<()> {
        let text = "\u{feff}A=é\r\n\r\n# comment\r\n  B=2\r\n";
        for file in [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            assert_eq!(env_lines(file)?, ["A=é", "B=2"]);
        }
        assert!(env_lines(b"A=1\nB=\xe9".to_vec()).is_err_and(|error| error.to_string().contains("line 2")));
        Ok(())
    }
}
