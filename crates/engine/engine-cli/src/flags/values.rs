//! Parses the values of flags, in Docker's syntax.

use anyhow::{Context as _, Result, bail, ensure};
pub(crate) use coracle_engine::parse::boolean;
use coracle_engine::{
    Device, DeviceRequest, Mount, MountOptions, MountSource, PortBinding, Propagation, Protocol, RestartPolicy, Ulimit,
    parse,
};
use coracle_format::parse_size;

pub(crate) fn absolute_path(text: &str) -> Result<String> {
    ensure!(text.starts_with('/'), "it must be an absolute path");
    Ok(text.to_owned())
}

pub(crate) fn key_value(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    ensure!(!key.is_empty(), "use KEY=VALUE");
    Ok((key.to_owned(), value.to_owned()))
}

pub(crate) fn signal(text: &str) -> Result<i32> {
    coracle_engine::signal_number(text).context("use a name such as TERM or SIGHUP, or a number")
}

pub(crate) fn restart_policy(text: &str) -> Result<RestartPolicy> {
    Ok(match (text, text.strip_prefix("on-failure:").map(str::parse)) {
        ("no", _) => RestartPolicy::No,
        ("always", _) => RestartPolicy::Always,
        ("unless-stopped", _) => RestartPolicy::UnlessStopped,
        ("on-failure", _) => RestartPolicy::OnFailure(0),
        (_, Some(Ok(retries))) => RestartPolicy::OnFailure(retries),
        _ => bail!("use no, always, unless-stopped or on-failure[:MAX_RETRIES]"),
    })
}

pub(crate) fn ulimit(text: &str) -> Result<Ulimit> {
    let (name, limits) = text.split_once('=').context("use NAME=SOFT[:HARD]")?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Ok(Ulimit { name: name.to_owned(), soft: soft.parse()?, hard: hard.parse()? })
}

/// A value of `--device`.
#[derive(Debug, Clone)]
pub(super) enum NamedDevice {
    Path(Device),
    Cdi(DeviceRequest),
}

pub(super) fn device(text: &str) -> Result<NamedDevice> {
    DeviceRequest::cdi(text).map_or_else(|| device_path(text).map(NamedDevice::Path), |it| Ok(NamedDevice::Cdi(it)))
}

pub(super) fn runtime(name: &str) -> Result<String> {
    ensure!(coracle_engine::is_known_runtime(name), "the runtimes are runc and nvidia");
    Ok(name.to_owned())
}

fn device_path(text: &str) -> Result<Device> {
    let is_permissions = |part: &str| !part.is_empty() && part.len() <= 3 && part.chars().all(|c| "rwm".contains(c));
    let (source, target, permissions) = match *text.split(':').collect::<Vec<_>>() {
        [source] => (source, source, "rwm"),
        [source, permissions] if is_permissions(permissions) => (source, source, permissions),
        [source, target] => (source, target, "rwm"),
        [source, target, permissions] if is_permissions(permissions) => (source, target, permissions),
        _ => bail!("use PATH[:TARGET][:rwm]"),
    };
    Ok(Device { source: absolute_path(source)?, target: absolute_path(target)?, permissions: permissions.to_owned() })
}

/// Parses `[[IP:]HOST_PORT:]PORT[/PROTOCOL]`, where both ports may be ranges of the same length. One port takes the
/// first free one of a range.
pub(super) fn ports(text: &str) -> Result<Vec<PortBinding>> {
    let (addresses, protocol) = match text.split_once('/').unwrap_or((text, "tcp")) {
        (addresses, "tcp" | "TCP") => (addresses, Protocol::Tcp),
        (addresses, "udp" | "UDP") => (addresses, Protocol::Udp),
        (_, other) => bail!("the protocol {other:?} is not supported: use tcp or udp"),
    };
    let mut parts = addresses.rsplitn(3, ':');
    let container_ports = parse::port_range(parts.next().unwrap_or_default())?;
    ensure!(*container_ports.start() != 0, "the container's port cannot be 0");
    let host_ports = parts.next().filter(|part| !part.is_empty() && *part != "0").map(parse::port_range).transpose()?;
    let choices = host_ports.as_ref().filter(|ports| ports.len() != container_ports.len());
    ensure!(choices.is_none() || container_ports.len() == 1, "the ranges differ in length");
    let host_port_last = choices.map_or(0, |ports| *ports.end());
    let host_ip = match parts.next() {
        None | Some("") => None,
        Some(ip) => {
            Some(ip.trim_matches(['[', ']']).parse().ok().with_context(|| format!("{ip:?} is not an IP address"))?)
        }
    };
    let pairs = container_ports.zip(host_ports.into_iter().flatten().chain(std::iter::repeat(0)));
    Ok(pairs
        .map(|(container_port, host_port)| PortBinding {
            host_port,
            host_port_last,
            ..PortBinding::new(container_port, protocol, host_ip)
        })
        .collect())
}

pub(super) fn mount(text: &str) -> Result<Mount> {
    let mut kind = "volume";
    let mut source = "";
    let mut target = None;
    let mut read_only = false;
    let mut populate = true;
    let mut size = None;
    let mut mode = None;
    let mut propagation = Propagation::Private;
    let mut options = MountOptions::default();
    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "true")) {
            ("type", value) => kind = value,
            ("source" | "src", value) => source = value,
            ("target" | "destination" | "dst", value) => target = Some(value),
            ("readonly" | "ro", value) => read_only = boolean(value)?,
            ("volume-nocopy", value) => populate = !boolean(value)?,
            ("bind-propagation", value) => propagation = parse::propagation(value)?,
            ("volume-subpath", value) => options.sub_path = Some(value.into()),
            ("bind-recursive", value @ ("enabled" | "disabled" | "writable" | "readonly")) => {
                options.no_submounts = value == "disabled";
                options.writable_submounts = value == "writable";
            }
            ("tmpfs-size", value) => size = Some(parse_size(value)?),
            ("tmpfs-mode", value) => mode = Some(u32::from_str_radix(value, 8)?),
            ("consistency", "default" | "cached" | "delegated" | "consistent") => {}
            (key, _) => bail!("the field {key:?} is not supported"),
        }
    }
    ensure!(kind == "tmpfs" || (size.is_none() && mode.is_none()), "tmpfs-size and tmpfs-mode need type=tmpfs");
    ensure!(kind == "volume" || options.sub_path.is_none(), "volume-subpath needs type=volume");
    ensure!(kind == "bind" || !options.no_submounts, "bind-recursive needs type=bind");
    let source = match (kind, source) {
        ("volume", name) => MountSource::Volume { name: name.to_owned(), populate },
        ("bind", path) if !path.is_empty() => MountSource::Bind(std::path::absolute(path)?),
        ("tmpfs", "") => MountSource::Tmpfs { size, mode, exec: false, uid: None, gid: None },
        _ => bail!("use type=volume, type=bind with a source, or type=tmpfs without one"),
    };
    Ok(Mount { source, target: target.context("the field target is missing")?.into(), read_only, propagation, options })
}

#[cfg(test)]
mod tests {
    use coracle_engine::parse::{tmpfs, volume};

    use super::*;

    #[test]
    fn parses_ports() {
        let parsed = |text| {
            let format = |port: PortBinding| format!("{}:{}>{}", port.host_ip, port.host_port, port.exposed_port());
            ports(text).expect(text).into_iter().map(format).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(parsed("8080:80"), "0.0.0.0:8080>80/tcp");
        assert_eq!(parsed("127.0.0.1::53/udp"), "127.0.0.1:0>53/udp");
        assert_eq!(parsed("90-91:80-81"), "0.0.0.0:90>80/tcp 0.0.0.0:91>81/tcp");
        assert_eq!(parsed("[::1]:81:80"), "::1:81>80/tcp");
        for text in ["", "0", "70000:80", "80:x", "1-3:80-81", "81-80", "80/icmp", "[::x]:80:80"] {
            assert!(ports(text).is_err(), "{text}");
        }
    }

    #[test]
    fn volume_and_mount_mean_the_same() {
        let pairs = [
            ("/data", "target=/data"),
            ("db:/data:ro,nocopy", "src=db,dst=/data,readonly,volume-nocopy"),
            ("db:/data:ro,cached,delegated,consistent", "src=db,dst=/data,ro,consistency=cached"),
            ("/a:/b:rslave", "type=bind,src=/a,dst=/b,bind-propagation=rslave"),
            ("./here:/test", "type=bind,source=here,target=/test"),
        ];
        for (short, long) in pairs {
            assert_eq!(volume(short).expect(short), mount(long).expect(long));
        }
        assert_eq!(tmpfs("/t:size=1k,mode=700").ok(), mount("type=tmpfs,dst=/t,tmpfs-size=1024,tmpfs-mode=700").ok());
        assert!(volume("a:b:c:d").is_err() && volume("/a:/b:sideways").is_err() && mount("type=bind,dst=/a").is_err());
    }
}
