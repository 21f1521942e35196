//! Describes containers, networks, volumes and the engine, with the fields of Docker's API that have a meaning here.

mod network;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_host::info;
use coracle_json::{Value, json};
use coracle_runtime::standalone::default_apparmor_profile;

use self::network::port_map;
use crate::{
    Config, Container, Engine, HealthStatus, IoLimitKind, Mount, MountSource, Phase, Resources, RestartPolicy, Result,
    Seccomp, Security, Status, Volume,
};

impl Engine {
    /// Describes a container, and with `size` measures its layers.
    pub fn inspect_container(&self, container: &Container, size: bool) -> Result<Value> {
        let config = container.config();
        let arguments = container.config().arguments();
        let lower: Vec<_> = self.layer_dirs(container)?.iter().rev().map(|dir| dir.display().to_string()).collect();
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
            "LogPath": if container.has_log() { container.log_path() } else { Default::default() },
            "AppArmorProfile": self.apparmor_profile(&config.security),
            "Name": format!("/{}", config.name),
            "RestartCount": container.status.restart_count,
            "Driver": "overlay2",
            "Platform": "linux",
            "HostConfig": merge([host_config(config), security(&config.security), resources(&config.resources)]),
            "GraphDriver": {"Data": layers, "Name": "overlay2"},
            "Mounts": self.inspect_mounts(container),
            "Config": process_config(config),
            "NetworkSettings": container.network_settings(&self.networks()?),
        });
        if let Some(labels) = &container.record.selinux {
            let process = labels.process.as_deref().unwrap_or_default();
            value = merge([value, json!({"ProcessLabel": process, "MountLabel": labels.file})]);
        }
        if size {
            let (own, total) = self.sizes(container)?;
            value = merge([value, json!({"SizeRw": own, "SizeRootFs": total})]);
        }
        Ok(value)
    }

    /// Returns the field `Mounts` of a container.
    #[must_use]
    pub fn inspect_mounts(&self, container: &Container) -> Vec<Value> {
        container.config().mounts.iter().map(|it| mount(self, it)).collect()
    }

    fn apparmor_profile(&self, security: &Security) -> String {
        match (default_apparmor_profile(&self.names.instance), &security.apparmor) {
            (None, _) => String::new(),
            (Some(_), Some(own)) => own.clone(),
            (Some(_), None) if security.privileged => "unconfined".to_owned(),
            (Some(default), None) => default,
        }
    }

    /// Describes a volume.
    #[must_use]
    pub fn inspect_volume(&self, volume: &Volume) -> Value {
        json!({
            "CreatedAt": format!("{:.0}", timestamp(volume.created_at)),
            "Driver": "local",
            "Labels": volume.labels,
            "Mountpoint": self.volume_path(&volume.name),
            "Name": volume.name,
            "Options": (!volume.options.is_empty()).then_some(&volume.options),
            "Scope": "local",
        })
    }

    /// Describes the engine and its host.
    pub fn info(&self) -> Result<Value> {
        let machine = info::machine();
        let (containers, _) = self.containers()?;
        let cgroups = self.cgroups()?;
        let count = |phase| containers.iter().filter(|container| container.status.phase == phase).count();
        let running = count(Phase::Running) + count(Phase::Restarting);
        let paused = count(Phase::Paused);
        let is_confining = coracle_selinux::setting::labels_for(&self.data_dir).is_ok_and(|labels| labels.is_some());
        let mut security_options =
            Vec::from_iter(default_apparmor_profile(&self.names.instance).map(|_| "name=apparmor"));
        security_options.extend(["name=seccomp,profile=builtin", "name=cgroupns"]);
        security_options.extend(coracle_rootless::is_inside().then_some("name=rootless"));
        security_options.extend(is_confining.then_some("name=selinux"));
        let counts = json!({
            "ID": format!("{}-{:08x}", machine.machine_id, self.names.hash),
            "Containers": containers.len(),
            "ContainersRunning": running,
            "ContainersPaused": paused,
            "ContainersStopped": containers.len() - running - paused,
            "Images": self.images()?.list().len(),
            "Driver": "overlay2",
            "LoggingDriver": "json-file",
            "Plugins": {"Volume": ["local"], "Network": ["bridge", "host", "macvlan", "null"], "Log": crate::log::DRIVERS},
            "DockerRootDir": self.data_dir,
            "SecurityOptions": security_options,
            "Swarm": {"LocalNodeState": "inactive"},
        });
        let swap_file =
            if cgroups.is_v2() { "/proc/swaps" } else { "/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes" };
        let forwarding = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward");
        let limits = json!({
            "SwapLimit": cgroups.has_controller("memory") && std::path::Path::new(swap_file).exists(),
            "IPv4Forwarding": forwarding.is_ok_and(|value| value.trim() == "1"),
            "CgroupDriver": "cgroupfs",
            "CgroupVersion": if cgroups.is_v2() { "2" } else { "1" },
            "MemoryLimit": cgroups.has_controller("memory"),
            "CpuCfsPeriod": cgroups.has_controller("cpu"),
            "CpuCfsQuota": cgroups.has_controller("cpu"),
            "CPUShares": cgroups.has_controller("cpu"),
            "CPUSet": cgroups.has_controller("cpuset"),
            "PidsLimit": cgroups.has_controller("pids"),
        });
        let host = json!({
            "SystemTime": time(info::now_nanos()),
            "KernelVersion": machine.kernel_version,
            "OperatingSystem": machine.os_image,
            "OSType": "linux",
            "Architecture": std::env::consts::ARCH,
            "NCPU": machine.cpus,
            "MemTotal": machine.memory,
            "Name": machine.hostname,
            "ServerVersion": env!("CARGO_PKG_VERSION"),
        });
        Ok(merge([counts, limits, host]))
    }
}

impl Container {
    /// Returns the status that `ps` prints, such as `Up 2 minutes (healthy)`.
    #[must_use]
    pub fn status_text(&self) -> String {
        let since = |time: i64| {
            coracle_format::human_duration(Duration::from_nanos((info::now_nanos() - time).try_into().unwrap_or(0)))
        };
        let code = self.status.exit_code;
        let since_start = since(self.status.started_at);
        match (self.status.phase, self.status.health.as_ref().map(|health| health.status)) {
            (Phase::Created, _) => "Created".to_owned(),
            (Phase::Running, None) => format!("Up {since_start}"),
            (Phase::Running, Some(HealthStatus::Starting)) => format!("Up {since_start} (health: starting)"),
            (Phase::Running, Some(health)) => format!("Up {since_start} ({})", health.name()),
            (Phase::Paused, _) => format!("Up {since_start} (Paused)"),
            (Phase::Restarting, _) => format!("Restarting ({code}) {} ago", since(self.status.finished_at)),
            (Phase::Exited, _) => format!("Exited ({code}) {} ago", since(self.status.finished_at)),
        }
    }
}

fn timestamp(nanos: i64) -> jiff::Timestamp {
    jiff::Timestamp::UNIX_EPOCH + jiff::SignedDuration::from_nanos(nanos)
}

/// Joins the fields of several objects.
fn merge(objects: impl IntoIterator<Item = Value>) -> Value {
    let fields =
        objects.into_iter().filter_map(|object| if let Value::Object(map) = object { Some(map) } else { None });
    Value::Object(fields.flatten().collect())
}

fn time(nanos: i64) -> String {
    if nanos == 0 { "0001-01-01T00:00:00Z".to_owned() } else { timestamp(nanos).to_string() }
}

fn state(status: &Status) -> Value {
    let mut state = json!({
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
    });
    if let Some(health) = &status.health {
        let log = health.log.iter().map(|result| {
            json!({"Start": time(result.start), "End": time(result.end), "ExitCode": result.exit_code, "Output": result.output})
        });
        let log: Vec<_> = log.collect();
        state["Health"] = json!({"Status": health.status.name(), "FailingStreak": health.failing_streak, "Log": log});
    }
    state
}

fn process_config(config: &Config) -> Value {
    let exposed: BTreeMap<_, _> = config.exposed_ports.iter().map(|port| (port, json!({}))).collect();
    let volumes = config.mounts.iter().filter(|mount| matches!(mount.source, MountSource::Volume { .. }));
    let volumes: BTreeMap<_, _> = volumes.map(|mount| (mount.target.display().to_string(), json!({}))).collect();
    let mut process = json!({
        "Hostname": config.hostname,
        "Domainname": config.domainname,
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
    });
    if let Some(check) = &config.healthcheck {
        process["Healthcheck"] = json!(check);
    }
    process
}

fn host_config(config: &Config) -> Value {
    let binds = config.mounts.iter().filter_map(|mount| {
        let source = mount.source.name()?;
        Some(format!("{source}:{}{}", mount.target.display(), if mount.read_only { ":ro" } else { "" }))
    });
    let devices = config.devices.iter().map(|device| {
        json!({"PathOnHost": device.source, "PathInContainer": device.target, "CgroupPermissions": device.permissions})
    });
    let retries = if let RestartPolicy::OnFailure(retries) = config.restart { retries } else { 0 };
    let extra_hosts: Vec<_> = config.extra_hosts.iter().map(|(name, ip)| format!("{name}:{ip}")).collect();
    let binds: Vec<_> = binds.collect();
    let devices: Vec<_> = devices.collect();
    let ulimits = config.ulimits.iter().map(|it| json!({"Name": it.name, "Soft": it.soft, "Hard": it.hard}));
    let ulimits: Vec<_> = ulimits.collect();
    let log_driver = if config.log.driver.is_empty() { "json-file" } else { &config.log.driver };
    json!({
        "CgroupParent": config.cgroup_parent,
        "Init": config.init,
        "Ulimits": ulimits,
        "LogConfig": {"Type": log_driver, "Config": config.log.options},
        "VolumesFrom": config.volumes_from,
        "Binds": binds,
        "NetworkMode": config.network_name(),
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
        "DeviceRequests": (!config.device_requests.is_empty()).then_some(&config.device_requests),
        "Runtime": if config.runtime.is_empty() { "runc" } else { &config.runtime },
        "Sysctls": config.sysctls,
        "ShmSize": config.shm_bytes(),
        "DeviceCgroupRules": config.device_rules,
    })
}

fn security(security: &Security) -> Value {
    let seccomp = match &security.seccomp {
        Seccomp::Default => security.names_default_seccomp.then(|| "seccomp=builtin".to_owned()),
        Seccomp::Unconfined => Some("seccomp=unconfined".to_owned()),
        Seccomp::File(path) => Some(format!("seccomp={path}")),
    };
    let apparmor = security.apparmor.as_ref().map(|profile| format!("apparmor={profile}"));
    let no_new_privileges = security.no_new_privileges.then(|| "no-new-privileges".to_owned());
    let labels = security.labels.iter().map(|value| format!("label={value}"));
    let options: Vec<_> = [no_new_privileges, seccomp, apparmor].into_iter().flatten().chain(labels).collect();
    let [masked_paths, readonly_paths] = security.restricted_paths();
    let pid_container = security.pid_container.as_ref().map(|id| format!("container:{id}"));
    json!({
        "MaskedPaths": masked_paths,
        "ReadonlyPaths": readonly_paths,
        "CgroupnsMode": if security.has_host_cgroups() { "host" } else { "private" },
        "CapAdd": security.cap_add,
        "CapDrop": security.cap_drop,
        "Privileged": security.privileged,
        "ReadonlyRootfs": security.read_only,
        "SecurityOpt": options,
        "IpcMode": if security.host_ipc { "host".to_owned() } else { security.ipc.to_string() },
        "PidMode": if security.host_pid { "host" } else { pid_container.as_deref().unwrap_or_default() },
        "UTSMode": if security.host_uts { "host" } else { "" },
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
        "PidsLimit": (resources.pids != 0).then_some(resources.pids.max(0)),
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
        "Propagation": if kind == "bind" { mount.propagation.name() } else { "" },
    })
}
