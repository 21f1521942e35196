//! `inspect`, with the fields of Docker's API that have a meaning here.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use coracle_engine::{
    Config, Container, Engine, Error, IoLimitKind, Mount, MountSource, NetworkMode, Phase, PortBinding, Resources,
    RestartPolicy, Seccomp, Security, Status,
};
use coracle_json::{Value, json};
use coracle_location::ClusterLocation;

use crate::{for_each, open, print};

#[derive(Debug, Args)]
pub struct Inspect {
    #[command(flatten)]
    location: ClusterLocation,
    /// `json`, or a Go template such as '{{.State.Pid}}'.
    #[arg(long, short, value_name = "TEMPLATE")]
    format: Option<String>,
    /// Looks only for objects of this type.
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<Kind>,
    /// Adds the sizes of containers.
    #[arg(long, short)]
    size: bool,
    /// Names or IDs of containers, images or volumes.
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    Container,
    Image,
    Volume,
}

impl Inspect {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        print_objects(&self.names, self.format.as_deref(), |name| self.find(&engine, name))
    }

    fn find(&self, engine: &Engine, name: &str) -> Result<Value> {
        let allows = |kind| self.kind.is_none_or(|selected| selected == kind);
        match allows(Kind::Container).then(|| engine.container(name)) {
            None | Some(Err(Error::NoSuchContainer(_))) => {}
            Some(found) => return self.container(engine, &found?),
        }
        if allows(Kind::Image) {
            let images = engine.images()?;
            if images.resolve(name).is_ok() {
                return crate::images::inspect(&images, name);
            }
        }
        match allows(Kind::Volume).then(|| engine.volume(name)) {
            None | Some(Err(Error::NoSuchVolume(_))) => bail!("No such object: {name}"),
            Some(found) => Ok(crate::volume::details(engine, &found?)),
        }
    }

    fn container(&self, engine: &Engine, container: &Container) -> Result<Value> {
        let (config, arguments) = (container.config(), container.config().arguments());
        let lower: Vec<_> = engine.layer_dirs(container)?.iter().rev().map(|dir| dir.display().to_string()).collect();
        let mounts: Vec<_> = config.mounts.iter().map(|mount| self::mount(engine, mount)).collect();
        let layers = json!({"LowerDir": lower.join(":"), "UpperDir": container.upper_dir(), "WorkDir": container.dir.join("work")});
        let mut value = json!({
            "Id": container.id(),
            "Created": time(container.record.created_at),
            "Path": arguments.first(),
            "Args": arguments.get(1..),
            "State": state(&container.status),
            "Image": container.record.image_id,
            "ResolvConfPath": container.dir.join("resolv.conf"),
            "HostnamePath": container.dir.join("hostname"),
            "HostsPath": container.dir.join("hosts"),
            "LogPath": container.log_path(),
            "Name": format!("/{}", config.name),
            "RestartCount": container.status.restart_count,
            "Driver": "overlay2",
            "Platform": "linux",
            "HostConfig": merge([host_config(config), security(&config.security), resources(&config.resources)]),
            "GraphDriver": {"Data": layers, "Name": "overlay2"},
            "Mounts": mounts,
            "Config": process_config(config),
            "NetworkSettings": network_settings(container),
        });
        if self.size {
            let (own, total) = crate::ps::sizes(engine, container)?;
            value = merge([value, json!({"SizeRw": own, "SizeRootFs": total})]);
        }
        Ok(value)
    }
}

/// Prints the objects that exist, and fails if any does not.
pub(crate) fn print_objects(
    names: &[String],
    format: Option<&str>,
    find: impl Fn(&str) -> Result<Value>,
) -> Result<ExitCode> {
    let mut objects = Vec::new();
    let code = for_each(names, |name| find(name).map(|object| objects.push(object)));
    print(&coracle_format::inspect(format, &objects)?).map(|()| code)
}

/// Joins the fields of several objects.
fn merge(objects: impl IntoIterator<Item = Value>) -> Value {
    let fields =
        objects.into_iter().filter_map(|object| if let Value::Object(map) = object { Some(map) } else { None });
    Value::Object(fields.flatten().collect())
}

fn time(nanos: i64) -> String {
    if nanos == 0 { "0001-01-01T00:00:00Z".to_owned() } else { crate::timestamp(nanos).to_string() }
}

fn state(status: &Status) -> Value {
    json!({
        "Status": status.phase.name(),
        "Running": status.phase.is_active(),
        "Paused": status.phase == Phase::Paused,
        "Restarting": status.phase == Phase::Restarting,
        "OOMKilled": status.oom_killed,
        "Dead": false,
        "Pid": status.pid,
        "ExitCode": status.exit_code,
        "Error": status.error,
        "StartedAt": time(status.started_at),
        "FinishedAt": time(status.finished_at),
    })
}

fn process_config(config: &Config) -> Value {
    let exposed: BTreeMap<_, _> = config.exposed_ports.iter().map(|port| (port, json!({}))).collect();
    let volumes = config.mounts.iter().filter(|mount| matches!(mount.source, MountSource::Volume { .. }));
    let volumes: BTreeMap<_, _> = volumes.map(|mount| (mount.target.display().to_string(), json!({}))).collect();
    json!({
        "Hostname": config.hostname,
        "User": config.user,
        "ExposedPorts": exposed,
        "Tty": config.tty,
        "OpenStdin": config.open_stdin,
        "StdinOnce": config.stdin_once,
        "Env": config.environment,
        "Cmd": config.command,
        "Image": config.image,
        "Volumes": volumes,
        "WorkingDir": config.working_dir,
        "Entrypoint": config.entrypoint,
        "Labels": config.labels,
        "StopSignal": config.stop_signal,
        "StopTimeout": config.stop_timeout,
    })
}

fn host_config(config: &Config) -> Value {
    let binds = config.mounts.iter().filter_map(|mount| {
        let source = match &mount.source {
            MountSource::Bind(path) => path.display().to_string(),
            MountSource::Volume { name, .. } => name.clone(),
            MountSource::Tmpfs { .. } => return None,
        };
        Some(format!("{source}:{}{}", mount.target.display(), if mount.read_only { ":ro" } else { "" }))
    });
    let devices = config.devices.iter().map(|device| {
        json!({"PathOnHost": device.source, "PathInContainer": device.target, "CgroupPermissions": device.permissions})
    });
    let retries = if let RestartPolicy::OnFailure(retries) = config.restart { retries } else { 0 };
    let extra_hosts: Vec<_> = config.extra_hosts.iter().map(|(name, ip)| format!("{name}:{ip}")).collect();
    let (binds, devices): (Vec<_>, Vec<_>) = (binds.collect(), devices.collect());
    json!({
        "Binds": binds,
        "NetworkMode": config.network.to_string(),
        "PortBindings": port_map(&config.ports),
        "PublishAllPorts": config.publish_all,
        "RestartPolicy": {"Name": config.restart.name(), "MaximumRetryCount": retries},
        "AutoRemove": config.auto_remove,
        "Dns": config.dns.servers,
        "DnsOptions": config.dns.options,
        "DnsSearch": config.dns.searches,
        "ExtraHosts": extra_hosts,
        "GroupAdd": config.groups,
        "Devices": devices,
        "Sysctls": config.sysctls,
        "ShmSize": config.shm_size.unwrap_or(64 << 20),
    })
}

fn security(security: &Security) -> Value {
    let seccomp = match &security.seccomp {
        Seccomp::Default => None,
        Seccomp::Unconfined => Some("seccomp=unconfined".to_owned()),
        Seccomp::File(path) => Some(format!("seccomp={path}")),
    };
    let apparmor = security.apparmor.as_ref().map(|profile| format!("apparmor={profile}"));
    let no_new_privileges = security.no_new_privileges.then(|| "no-new-privileges".to_owned());
    let options: Vec<_> = [no_new_privileges, seccomp, apparmor].into_iter().flatten().collect();
    json!({
        "CapAdd": security.cap_add,
        "CapDrop": security.cap_drop,
        "Privileged": security.privileged,
        "ReadonlyRootfs": security.read_only,
        "SecurityOpt": options,
        "IpcMode": if security.host_ipc { "host" } else { "private" },
        "PidMode": if security.host_pid { "host" } else { "" },
        "UsernsMode": if security.user_namespace { "auto" } else { "" },
    })
}

fn resources(resources: &Resources) -> Value {
    let rates = |kind| {
        let of_kind = resources.io_rates.iter().filter(|rate| rate.kind == kind);
        of_kind.map(|rate| json!({"Path": rate.device, "Rate": rate.rate})).collect::<Vec<_>>()
    };
    json!({
        "Memory": resources.memory,
        "MemorySwap": resources.memory_swap,
        "MemoryReservation": resources.memory_reservation,
        "NanoCpus": resources.nano_cpus,
        "CpuPeriod": resources.cpu_period,
        "CpuQuota": resources.cpu_quota,
        "CpuShares": resources.cpu_shares,
        "CpusetCpus": resources.cpuset_cpus,
        "CpusetMems": resources.cpuset_mems,
        "PidsLimit": (resources.pids != 0).then_some(resources.pids),
        "BlkioWeight": resources.io_weight,
        "BlkioDeviceReadBps": rates(IoLimitKind::ReadBytes),
        "BlkioDeviceWriteBps": rates(IoLimitKind::WriteBytes),
        "BlkioDeviceReadIOps": rates(IoLimitKind::Reads),
        "BlkioDeviceWriteIOps": rates(IoLimitKind::Writes),
        "OomScoreAdj": resources.oom_score_adj,
    })
}

fn mount(engine: &Engine, mount: &Mount) -> Value {
    let (kind, name, source) = match &mount.source {
        MountSource::Bind(path) => ("bind", "", path.clone()),
        MountSource::Volume { name, .. } => ("volume", name.as_str(), engine.volume_path(name)),
        MountSource::Tmpfs { .. } => ("tmpfs", "", std::path::PathBuf::new()),
    };
    json!({
        "Type": kind,
        "Name": name,
        "Source": source,
        "Destination": mount.target,
        "Driver": if name.is_empty() { "" } else { "local" },
        "Mode": if mount.read_only { "ro" } else { "" },
        "RW": !mount.read_only,
        "Propagation": if kind == "bind" { "rprivate" } else { "" },
    })
}

fn port_map(ports: &[PortBinding]) -> BTreeMap<String, Option<Vec<Value>>> {
    let mut map = BTreeMap::<_, Option<Vec<_>>>::new();
    for port in ports {
        let host_port = if port.host_port == 0 { String::new() } else { port.host_port.to_string() };
        let binding = json!({"HostIp": port.host_ip.to_string(), "HostPort": host_port});
        map.entry(port.exposed_port()).or_default().get_or_insert_default().push(binding);
    }
    map
}

fn network_settings(container: &Container) -> Value {
    let (config, address) = (container.config(), container.status.address);
    let mut ports = port_map(&container.status.ports);
    for port in config.exposed_ports.iter().filter(|_| address.is_some()) {
        ports.entry(port.clone()).or_default();
    }
    let mac = address.map(|address| address.mac().map(|byte| format!("{byte:02x}")).join(":"));
    let endpoint = json!({
        "Gateway": address.map(|address| address.gateway.to_string()).unwrap_or_default(),
        "IPAddress": address.map(|address| address.ip.to_string()).unwrap_or_default(),
        "IPPrefixLen": address.map_or(0, |address| address.prefix_len),
        "MacAddress": mac.unwrap_or_default(),
    });
    let name = (!matches!(config.network, NetworkMode::Container(_))).then(|| config.network.to_string());
    let networks: BTreeMap<_, _> = name.map(|name| (name, endpoint.clone())).into_iter().collect();
    merge([endpoint, json!({"Ports": ports, "Networks": networks})])
}
