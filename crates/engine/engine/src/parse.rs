//! Parses the texts that Docker's flags and its API have in common.

use coracle_format::parse_size;
use coracle_host::cgroup::DeviceRule;
use jiff::{SignedDuration, Timestamp, civil};

use crate::mounts::IDLE_TMPFS_OPTIONS;
use crate::{DEFAULT_NETWORK, Endpoint, Error, HostAddress, Mount, MountSource, NetworkMode, Propagation, Result};
use crate::{DeviceRequest, IpcMode, Relabel, Seccomp, Security};

fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Invalid(text.into()))
}

fn unparsable(error: impl ToString) -> Error {
    Error::Invalid(error.to_string())
}

/// Parses `true` or `false` in the spellings of Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Result<bool> {
    match text {
        "true" | "True" | "TRUE" | "t" | "T" | "1" => Ok(true),
        "false" | "False" | "FALSE" | "f" | "F" | "0" => Ok(false),
        _ => invalid(format!("{text:?} is neither true nor false")),
    }
}

/// Parses seconds since the epoch, a time, or a duration before now. Returns nanoseconds since the epoch.
pub fn time(text: &str) -> Result<i64> {
    let seconds = || Timestamp::from_duration(format!("PT{text}S").parse().ok()?).ok();
    let ago = || Timestamp::now().checked_sub(text.parse::<SignedDuration>().ok()?).ok();
    let local = || Some(text.parse::<civil::DateTime>().ok()?.to_zoned(jiff::tz::TimeZone::system()).ok()?.timestamp());
    match seconds().or_else(ago).or_else(|| text.parse().ok()).or_else(local) {
        Some(time) => Ok(time.as_nanosecond().clamp(i64::MIN.into(), i64::MAX.into()) as i64),
        None => {
            invalid(format!("invalid time {text:?}: use one such as 2026-01-02T13:23:37Z, or a duration such as 42m"))
        }
    }
}

/// Parses `host`, `none`, `container:NAME` or a network. Only a network has an endpoint.
#[must_use]
pub fn network(text: &str) -> (NetworkMode, Option<Endpoint>) {
    match (text, text.strip_prefix("container:")) {
        ("host", _) => (NetworkMode::Host, None),
        ("none", _) => (NetworkMode::None, None),
        (_, Some(name)) => (NetworkMode::Container(name.to_owned()), None),
        ("" | "default", _) => (NetworkMode::Bridge, Some(Endpoint::on(DEFAULT_NETWORK))),
        (name, _) => (NetworkMode::Bridge, Some(Endpoint::on(name))),
    }
}

/// Parses a port, or a range such as `8080-8090`.
pub fn port_range(text: &str) -> Result<std::ops::RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse::<u16>().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| !range.is_empty());
    range.ok_or_else(|| Error::Invalid(format!("{text:?} is not a port from 1 to 65535 or a range")))
}

/// Parses a MAC address such as `02:42:ac:11:00:02`.
pub fn mac(text: &str) -> Result<[u8; 6]> {
    let bytes = text.split([':', '-']).map(|part| u8::from_str_radix(part, 16).ok().filter(|_| part.len() == 2));
    let parsed = bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| bytes.try_into().ok());
    parsed.ok_or_else(|| Error::Invalid(format!("{text:?} is not a MAC address")))
}

/// Parses `NAME:IP` or `NAME=IP`, for `/etc/hosts`.
pub fn host_entry(text: &str) -> Result<(String, HostAddress)> {
    let Some((name, ip)) = text.split_once([':', '=']).filter(|(name, _)| !name.is_empty()) else {
        return invalid("use NAME:IP");
    };
    Ok((name.to_owned(), ip.parse().map_err(unparsable)?))
}

/// Parses `rprivate`, `rslave` or `rshared`. Propagation is always recursive, so the `r` is optional.
pub fn propagation(text: &str) -> Result<Propagation> {
    match text.strip_prefix('r').unwrap_or(text) {
        "private" => Ok(Propagation::Private),
        "slave" => Ok(Propagation::Slave),
        "shared" => Ok(Propagation::Shared),
        _ => invalid(format!("invalid propagation {text:?}: use rprivate, rslave or rshared")),
    }
}

/// Parses `[SOURCE:]TARGET[:OPTIONS]`. A source that starts with `/` or `.` is a path of the host.
pub fn volume(text: &str) -> Result<Mount> {
    let (source, target, options) = match *text.split(':').collect::<Vec<_>>() {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return invalid("use [SOURCE:]TARGET[:OPTIONS]"),
    };
    check_conflicts(options)?;
    let mut read_only = false;
    let mut populate = true;
    let mut mode = Propagation::Private;
    let mut relabel = None;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match (option, propagation(option)) {
            ("ro" | "rw", _) => read_only = option == "ro",
            ("nocopy", _) => populate = false,
            ("z", _) => relabel = Some(Relabel::Shared),
            ("Z", _) => relabel = Some(Relabel::Private),
            // On Linux a mount is always consistent.
            ("cached" | "delegated" | "consistent", _) => {}
            (_, Ok(parsed)) => mode = parsed,
            _ => {
                return invalid(format!(
                    "the option {option:?} is not supported: use ro, rw, z, Z, nocopy, rslave or rshared"
                ));
            }
        }
    }
    let source = if source.starts_with(['/', '.']) {
        MountSource::Bind(std::path::absolute(source).map_err(unparsable)?)
    } else {
        MountSource::Volume { name: source.to_owned(), populate }
    };
    let mut mount = Mount { propagation: mode, ..Mount::new(source, target, read_only) };
    mount.options.relabel = relabel;
    Ok(mount)
}

/// Fails if two options of a volume contradict each other. Source: Docker, `linuxValidMountMode`.
fn check_conflicts(options: &str) -> Result<()> {
    const CHOICES: [&[&str]; 3] =
        [&["ro", "rw"], &["z", "Z"], &["private", "rprivate", "slave", "rslave", "shared", "rshared"]];
    for choices in CHOICES {
        if choices.iter().filter(|choice| options.split(',').any(|option| option == **choice)).count() > 1 {
            return invalid(format!("invalid mode: {options}: use only one of {}", choices.join(", ")));
        }
    }
    Ok(())
}

/// Parses `TARGET[:OPTIONS]`.
pub fn tmpfs(text: &str) -> Result<Mount> {
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    let mut others: Vec<String> = Vec::new();
    let (mut uid, mut gid) = (None, None);
    let mut size = None;
    let mut mode = None;
    let mut exec = false;
    let mut read_only = false;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option.split_once('=').unwrap_or((option, "")) {
            ("size", value) if !value.ends_with('%') => size = Some(parse_size(value).map_err(unparsable)?),
            ("mode", value) => mode = Some(u32::from_str_radix(value, 8).map_err(unparsable)?),
            ("uid", value) => uid = Some(value.parse().map_err(unparsable)?),
            ("gid", value) => gid = Some(value.parse().map_err(unparsable)?),
            ("exec" | "noexec", "") => exec = option == "exec",
            ("ro" | "rw", "") => read_only = option == "ro",
            ("nosuid" | "nodev", "") => others.retain(|other| option.strip_prefix("no") != Some(other.as_str())),
            // These are the defaults.
            ("defaults" | "relatime" | "atime" | "diratime" | "async" | "private" | "rprivate", "") => {}
            ("suid" | "dev" | "noswap", "") | ("size" | "nr_inodes" | "nr_blocks" | "mpol", _) => {
                others.push(option.to_owned())
            }
            _ if IDLE_TMPFS_OPTIONS.contains(&option) => others.push(option.to_owned()),
            _ => return invalid(format!("invalid option {option:?} for a tmpfs")),
        }
    }

    let mut mount = Mount::new(MountSource::Tmpfs { size, mode, exec, uid, gid }, target, read_only);
    mount.options.tmpfs = others;
    Ok(mount)
}

/// Parses a rule of the device cgroup, such as `c 189:* rwm`.
pub fn device_rule(text: &str) -> Result<DeviceRule> {
    let number = |part: &str| if part == "*" { Ok(None) } else { part.parse().map(Some).map_err(unparsable) };
    match *text.split([' ', ':']).collect::<Vec<_>>() {
        [kind @ ("a" | "b" | "c"), major, minor, access]
            if (1..=3).contains(&access.len()) && access.chars().all(|c| "rwm".contains(c)) =>
        {
            Ok(DeviceRule {
                kind: kind.parse().map_err(unparsable)?,
                major: number(major)?,
                minor: number(minor)?,
                access: access.to_owned(),
            })
        }
        _ => invalid(format!("invalid device cgroup rule {text:?}: use one such as \"c 189:* rwm\"")),
    }
}

/// Parses the value of `--gpus`: `all`, a count, or fields such as `driver=nvidia,"device=0,1"`.
pub fn gpus(text: &str) -> Result<DeviceRequest> {
    if text.matches('"').count() % 2 == 1 {
        return invalid("a quote is not closed");
    }
    let mut is_quoted = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    };

    let list = |value: &str| value.split(',').map(str::to_owned).collect::<Vec<_>>();
    let mut request = DeviceRequest::default();
    let mut capabilities = Vec::new();
    let mut seen = Vec::new();
    for field in text.split(is_separator).map(|field| field.trim_matches('"')) {
        let (key, value) = field.split_once('=').unwrap_or(("count", field));
        if seen.contains(&key) {
            return invalid(format!("the field {key} can be given only once"));
        }
        seen.push(key);
        match (key, value) {
            ("count", "all") => request.count = -1,
            ("count", _) => request.count = value.parse().or_else(|_| invalid("the count must be all or a number"))?,
            ("driver", _) => value.clone_into(&mut request.driver),
            ("device", _) => request.ids = list(value),
            ("capabilities", _) => capabilities = list(value),
            ("options", _) => return invalid("the options of a device request are not supported"),
            _ => return invalid(format!("unknown field {key:?}: use count, device, driver or capabilities")),
        }
    }

    if !seen.contains(&"count") && request.ids.is_empty() {
        request.count = 1;
    }
    capabilities.push("gpu".to_owned());
    request.capabilities = vec![capabilities];
    Ok(request)
}

/// Applies the values of `--pid`, `--ipc` and `--uts`, which may be empty.
pub fn namespaces(security: &mut Security, [pid, ipc, uts]: [&str; 3]) -> Result<()> {
    let container = |mode: &str| mode.strip_prefix("container:").filter(|name| !name.is_empty()).map(str::to_owned);
    let is_plain = |mode: &str| ["", "private", "host"].contains(&mode);
    [security.host_pid, security.host_ipc, security.host_uts] = [pid, ipc, uts].map(|mode| mode == "host");

    security.pid_container = container(pid);
    if !is_plain(pid) && security.pid_container.is_none() {
        return invalid(format!("invalid PID mode: {pid}"));
    }

    security.ipc = match (ipc, container(ipc)) {
        (_, Some(name)) => IpcMode::Container(name),
        ("shareable", _) => IpcMode::Shareable,
        ("none", _) => IpcMode::None,
        _ if is_plain(ipc) => IpcMode::Private,
        _ => return invalid(format!("invalid IPC mode: {ipc}")),
    };
    if is_plain(uts) { Ok(()) } else { invalid(format!("invalid UTS mode: {uts}")) }
}

/// Applies one value of `--security-opt`.
pub fn security_option(security: &mut Security, option: &str) -> Result<()> {
    match option.split_once(['=', ':']).unwrap_or((option, "true")) {
        ("no-new-privileges", value) => security.no_new_privileges = boolean(value)?,
        ("seccomp", "unconfined") => security.seccomp = Seccomp::Unconfined,
        ("seccomp", "builtin") => {
            security.seccomp = Seccomp::Default;
            security.names_default_seccomp = true;
        }
        ("seccomp", path) => {
            let found =
                std::fs::canonicalize(path).map_err(|error| unparsable(format!("seccomp profile {path}: {error}")));
            security.seccomp = Seccomp::File(found?.to_string_lossy().into_owned());
        }
        ("apparmor", profile) => security.apparmor = Some(profile.to_owned()),
        ("label", label) => security.labels.push(label.to_owned()),
        ("systempaths", "unconfined") => {
            security.masked_paths = Some(Vec::new());
            security.readonly_paths = Some(Vec::new());
        }
        _ => {
            return invalid(format!(
                "unsupported --security-opt {option:?}: use no-new-privileges, seccomp=, apparmor= or label="
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_keeps_its_nanoseconds() {
        let parsed = ["1800000000.000000001", "0", "1970-01-01T00:00:02Z", "soon", ""].map(|text| time(text).ok());
        assert_eq!(parsed, [Some(1_800_000_000_000_000_001), Some(0), Some(2_000_000_000), None, None]);
        assert!(time("10m").expect("a duration") < coracle_host::info::now_nanos());
    }

    #[test]
    fn the_options_of_a_volume_must_agree() {
        for options in ["ro,rw", "rw,z,ro", "Z,z", "rprivate,shared"] {
            let error = volume(&format!("/a:/b:{options}")).expect_err(options).to_string();
            assert!(error.starts_with("invalid mode"), "{error}");
        }
        assert!(volume("/a:/b:ro,Z,rslave").expect("valid").read_only);
    }

    #[test]
    fn each_of_upstreams_options_of_a_tmpfs_is_taken_or_refused_by_name() {
        let mut refused = coracle_api_keys::upstream_names("docker-mount").expect("a list");
        refused.retain(|option| tmpfs(&format!("/a:{option}")).is_err_and(|error| error.to_string().contains(option)));
        assert_eq!(
            Vec::from_iter(refused).join(" "),
            "bind mand nomand norelatime nostrictatime rbind remount rshared rslave runbindable shared slave unbindable"
        );
    }
}
