//! Translates the settings of a request into the engine's.

use std::net::IpAddr;

use bollard_stubs::models::{
    ContainerCreateBody, DeviceMapping, HealthConfig, HostConfig, HostConfigCgroupnsModeEnum, PortMap,
    RestartPolicyNameEnum,
};
use coracle_engine::{
    Config, Device, DeviceRequest, Dns, IoLimitKind, IoRate, LogConfig, PortBinding, Protocol, Resources,
    RestartPolicy, Security, Ulimit, parse,
};
use coracle_image::Healthcheck;

use crate::error::{Error, Result};
use crate::networks::endpoints;

/// Returns all but the name and the mounts, and the content of a seccomp profile if the request has one.
pub(crate) fn config(body: ContainerCreateBody, host: HostConfig, mac: &str) -> Result<(Config, Option<String>)> {
    let image = body.image.filter(|image| !image.is_empty());
    let image = image.ok_or_else(|| Error::invalid("config cannot be empty in order to create a container"))?;
    let (security, seccomp_profile) = security(&host)?;
    let mode =
        if body.network_disabled == Some(true) { "none" } else { host.network_mode.as_deref().unwrap_or_default() };
    let requested = body.networking_config.and_then(|config| config.endpoints_config).unwrap_or_default();
    let (network, networks) = endpoints::of_container(mode, requested, host.links.as_deref().unwrap_or_default(), mac)?;
    let with_protocol = |port: String| if port.contains('/') { port.to_lowercase() } else { format!("{port}/tcp") };
    let config = Config {
        image,
        entrypoint: body.entrypoint,
        command: body.cmd.unwrap_or_default(),
        environment: body.env.unwrap_or_default(),
        user: body.user.unwrap_or_default(),
        working_dir: body.working_dir.unwrap_or_default(),
        hostname: body.hostname.unwrap_or_default(),
        domainname: body.domainname.unwrap_or_default(),
        labels: body.labels.into_iter().flatten().collect(),
        tty: body.tty == Some(true),
        open_stdin: body.open_stdin == Some(true),
        stdin_once: body.stdin_once == Some(true),
        stop_signal: body.stop_signal.unwrap_or_default(),
        stop_timeout: body.stop_timeout,
        shell: body.shell.unwrap_or_default(),
        healthcheck: body.healthcheck.map(healthcheck),
        exposed_ports: body.exposed_ports.into_iter().flatten().map(with_protocol).collect(),
        network,
        networks,
        security,
        ..host_config(host)?
    };
    Ok((config, seccomp_profile))
}

fn host_config(host: HostConfig) -> Result<Config> {
    let restart = restart_policy(&host)?.unwrap_or_default();
    let resources = resources(&host)?;
    // Older clients send the name of a CDI device as a path.
    let cdi = |device: &DeviceMapping| DeviceRequest::cdi(device.path_on_host.as_deref()?);
    let named: Vec<_> = host.devices.iter().flatten().filter_map(cdi).collect();
    let devices = host.devices.into_iter().flatten().filter(|device| cdi(device).is_none()).map(|device| {
        let source = device.path_on_host.unwrap_or_default();
        let target = device.path_in_container.filter(|path| !path.is_empty()).unwrap_or_else(|| source.clone());
        let permissions = device.cgroup_permissions.filter(|text| !text.is_empty()).unwrap_or_else(|| "rwm".to_owned());
        Device { source, target, permissions }
    });
    let device_requests = host.device_requests.into_iter().flatten().map(|request| DeviceRequest {
        driver: request.driver.unwrap_or_default(),
        count: request.count.unwrap_or_default(),
        ids: request.device_ids.unwrap_or_default(),
        capabilities: request.capabilities.unwrap_or_default(),
        options: request.options.into_iter().flatten().collect(),
    });
    let ulimits = host.ulimits.into_iter().flatten().map(|limit| Ulimit {
        name: limit.name.unwrap_or_default(),
        soft: limit.soft.unwrap_or(0),
        hard: limit.hard.unwrap_or(0),
    });
    let servers = host.dns.iter().flatten().map(|server| parse_text::<IpAddr>("DNS server", server));
    let extra_hosts = host.extra_hosts.iter().flatten().map(|entry| Ok(parse::host_entry(entry)?));
    let log = host.log_config.unwrap_or_default();
    Ok(Config {
        restart,
        resources,
        cgroup_parent: host.cgroup_parent.unwrap_or_default(),
        auto_remove: host.auto_remove == Some(true),
        init: host.init == Some(true),
        groups: host.group_add.unwrap_or_default(),
        devices: devices.collect(),
        device_requests: device_requests.chain(named).collect(),
        runtime: host.runtime.unwrap_or_default(),
        device_rules: host.device_cgroup_rules.unwrap_or_default(),
        ulimits: ulimits.collect(),
        volumes_from: host.volumes_from.unwrap_or_default(),
        ports: ports(host.port_bindings.unwrap_or_default())?,
        publish_all: host.publish_all_ports == Some(true),
        dns: Dns {
            servers: servers.collect::<Result<_>>()?,
            searches: host.dns_search.unwrap_or_default(),
            options: host.dns_options.unwrap_or_default(),
        },
        extra_hosts: extra_hosts.collect::<Result<_>>()?,
        sysctls: host.sysctls.into_iter().flatten().collect(),
        shm_size: convert_number("ShmSize", host.shm_size)?,
        log: LogConfig { driver: log.typ.unwrap_or_default(), options: log.config.into_iter().flatten().collect() },
        ..Config::default()
    })
}

fn security(host: &HostConfig) -> Result<(Security, Option<String>)> {
    let mut security = Security {
        privileged: host.privileged == Some(true),
        read_only: host.readonly_rootfs == Some(true),
        cap_add: host.cap_add.clone().unwrap_or_default(),
        cap_drop: host.cap_drop.clone().unwrap_or_default(),
        user_namespace: matches!(host.userns_mode.as_deref(), Some("auto" | "private")),
        masked_paths: host.masked_paths.clone(),
        readonly_paths: host.readonly_paths.clone(),
        ..Security::default()
    };
    let modes = [&host.pid_mode, &host.ipc_mode, &host.uts_mode].map(|mode| mode.as_deref().unwrap_or_default());
    parse::namespaces(&mut security, modes)?;
    let cgroupns = host.cgroupns_mode.filter(|mode| *mode != HostConfigCgroupnsModeEnum::EMPTY);
    security.host_cgroups = cgroupns.map(|mode| mode == HostConfigCgroupnsModeEnum::HOST);

    let mut profile = None;
    for option in host.security_opt.iter().flatten() {
        match option.split_once(['=', ':']) {
            Some(("seccomp", content)) if !["unconfined", "builtin"].contains(&content) => {
                profile = Some(content.to_owned())
            }
            _ => parse::security_option(&mut security, option)?,
        }
    }
    Ok((security, profile))
}

pub(super) fn resources(host: &HostConfig) -> Result<Resources> {
    let rates = [
        (IoLimitKind::ReadBytes, &host.blkio_device_read_bps),
        (IoLimitKind::WriteBytes, &host.blkio_device_write_bps),
        (IoLimitKind::Reads, &host.blkio_device_read_iops),
        (IoLimitKind::Writes, &host.blkio_device_write_iops),
    ];
    let mut io_rates = Vec::new();
    for (kind, devices) in rates {
        for limit in devices.iter().flatten() {
            let device = limit.path.clone().unwrap_or_default().into();
            let rate = convert_number("Rate", limit.rate)?.unwrap_or(0);
            io_rates.push(IoRate { kind, device, rate });
        }
    }
    Ok(Resources {
        memory: convert_number("Memory", host.memory)?.unwrap_or_default(),
        memory_swap: host.memory_swap.unwrap_or_default(),
        memory_reservation: convert_number("MemoryReservation", host.memory_reservation)?.unwrap_or_default(),
        nano_cpus: convert_number("NanoCpus", host.nano_cpus)?.unwrap_or_default(),
        cpu_period: convert_number("CpuPeriod", host.cpu_period)?.unwrap_or_default(),
        cpu_quota: host.cpu_quota.unwrap_or_default(),
        // The kernel does the same with a weight that is out of range.
        cpu_shares: convert_number::<u64>("CpuShares", host.cpu_shares)?.map_or(0, |shares| shares.clamp(2, 262_144)),
        cpuset_cpus: host.cpuset_cpus.clone().unwrap_or_default(),
        cpuset_mems: host.cpuset_mems.clone().unwrap_or_default(),
        pids: host.pids_limit.unwrap_or_default(),
        io_weight: host.blkio_weight.unwrap_or_default(),
        io_rates,
        oom_score_adj: convert_number("OomScoreAdj", host.oom_score_adj)?.unwrap_or_default(),
    })
}

/// Returns `None` if the request names no policy.
pub(super) fn restart_policy(host: &HostConfig) -> Result<Option<RestartPolicy>> {
    let policy = host.restart_policy.clone().unwrap_or_default();
    Ok(Some(match (policy.name, convert_number("MaximumRetryCount", policy.maximum_retry_count)?) {
        (Some(RestartPolicyNameEnum::ON_FAILURE), retries) => RestartPolicy::OnFailure(retries.unwrap_or(0)),
        (_, Some(_)) => return Err(Error::invalid("maximum retry count can only be used with 'on-failure'")),
        (Some(RestartPolicyNameEnum::NO), _) => RestartPolicy::No,
        (Some(RestartPolicyNameEnum::ALWAYS), _) => RestartPolicy::Always,
        (Some(RestartPolicyNameEnum::UNLESS_STOPPED), _) => RestartPolicy::UnlessStopped,
        (Some(RestartPolicyNameEnum::EMPTY) | None, _) => return Ok(None),
    }))
}

pub(crate) fn healthcheck(check: HealthConfig) -> Healthcheck {
    Healthcheck {
        test: check.test.unwrap_or_default(),
        interval: check.interval.unwrap_or(0),
        timeout: check.timeout.unwrap_or(0),
        start_period: check.start_period.unwrap_or(0),
        start_interval: check.start_interval.unwrap_or(0),
        retries: check.retries.unwrap_or(0),
    }
}

fn ports(map: PortMap) -> Result<Vec<PortBinding>> {
    let mut ports = Vec::new();
    for (exposed, bindings) in map {
        let (port, protocol) = match exposed.to_lowercase().split_once('/').unwrap_or((&exposed, "tcp")) {
            (port, "tcp" | "") => (parse_text("port", port)?, Protocol::Tcp),
            (port, "udp") => (parse_text("port", port)?, Protocol::Udp),
            _ => return Err(Error::invalid(format!("the protocol of the port {exposed} is not supported by Coracle"))),
        };
        // Clients ask for any free port with an empty list too.
        let bindings = bindings.filter(|bindings| !bindings.is_empty()).unwrap_or_else(|| vec![Default::default()]);
        for binding in bindings {
            let host_ip = optional::<IpAddr>("address of the host", binding.host_ip.as_deref())?;
            let host_ports = binding.host_port.as_deref().filter(|text| !text.is_empty());
            let (host_port, last) = host_ports.map_or(Ok(0..=0), coracle_engine::parse::port_range)?.into_inner();
            let host_port_last = if last > host_port { last } else { 0 };
            ports.push(PortBinding { host_port, host_port_last, ..PortBinding::new(port, protocol, host_ip) });
        }
    }
    ports.sort();
    Ok(ports)
}

/// Returns the width and height with which a container's terminal starts.
pub(super) fn terminal_size(config: &Config) -> Option<(u16, u16)> {
    size_of_terminal(
        crate::http::decode::<Vec<usize>>(&config.client_settings["HostConfig"]["ConsoleSize"]).ok().as_deref(),
    )
}

/// Reads a `ConsoleSize`, which has the height first.
pub(crate) fn size_of_terminal(size: Option<&[usize]>) -> Option<(u16, u16)> {
    let [height, width] = *size? else { return None };
    width.try_into().ok().zip(height.try_into().ok()).filter(|_| width > 0 && height > 0)
}

/// Converts a number to the engine's type. Zero is no value.
pub(super) fn convert_number<T: TryFrom<i64>>(name: &str, value: Option<i64>) -> Result<Option<T>> {
    let convert = |value| T::try_from(value).map_err(|_| Error::invalid(format!("{name} {value} is out of range")));
    value.filter(|value| *value != 0).map(convert).transpose()
}

/// Parses a text unless it is missing or empty.
pub(crate) fn optional<T: std::str::FromStr>(what: &str, text: Option<&str>) -> Result<Option<T>> {
    text.filter(|text| !text.is_empty()).map(|text| parse_text(what, text)).transpose()
}

pub(crate) fn parse_text<T: std::str::FromStr>(what: &str, text: &str) -> Result<T> {
    text.parse().map_err(|_| Error::invalid(format!("invalid {what}: {text:.200?}")))
}

#[cfg(test)]
mod tests {
    use coracle_json::{Value, json};

    use super::*;
    use crate::containers::support::check_supported;
    use crate::http::decode;

    fn convert(host: &Value) -> Result<Config> {
        let host = decode(host)?;
        check_supported(&host)?;
        Ok(config(decode(&json!({"Image": "a"}))?, host, "")?.0)
    }

    #[test]
    fn the_docker_clients_empty_values_set_nothing() {
        let host = json!({
            "Memory": 0, "MemorySwappiness": -1, "OomKillDisable": false, "PidsLimit": 0, "Isolation": "", "CgroupnsMode": "",
            "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}, "NetworkMode": "default", "ShmSize": 0, "MaskedPaths": null,
            "LogConfig": {"Type": "", "Config": {}}, "BlkioWeightDevice": [], "ConsoleSize": [0, 0], "PortBindings": {},
        });
        assert_eq!(convert(&host), convert(&json!({})));
        assert_eq!(check_supported(&decode(&host).expect("a host")), Ok(Vec::new()));
    }

    #[test]
    fn reads_ports() {
        let bindings = json!({"80": [{"HostIp": "127.0.0.1", "HostPort": "8080"}, {"HostPort": ""}], "53/udp": []});
        let ports = convert(&json!({"PortBindings": bindings})).expect("a configuration").ports;
        let ports: Vec<_> =
            ports.iter().map(|it| format!("{}:{}>{}", it.host_ip, it.host_port, it.exposed_port())).collect();
        assert_eq!(ports, ["0.0.0.0:0>53/udp", "0.0.0.0:0>80/tcp", "127.0.0.1:8080>80/tcp"]);
    }

    #[test]
    fn names_what_is_wrong() {
        for (host, name) in [
            (json!({"StorageOpt": {"size": "1G"}}), "StorageOpt"),
            (json!({"PidMode": "container:"}), "PID mode"),
            (json!({"Memory": -1}), "Memory"),
            (json!({"OomScoreAdj": 1_i64 << 40}), "OomScoreAdj"),
            (json!({"Dns": ["a"]}), "DNS server"),
            (json!({"PortBindings": {"80/sctp": []}}), "80/sctp"),
            (json!({"RestartPolicy": {"Name": "always", "MaximumRetryCount": 1}}), "on-failure"),
        ] {
            assert!(convert(&host).is_err_and(|error| error.status == 400 && error.message.contains(name)), "{host}");
        }
    }
}
