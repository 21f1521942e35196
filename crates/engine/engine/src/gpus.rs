//! Turns Docker's requests for devices, such as `--gpus all`, into the names of CDI devices.

use std::collections::BTreeMap;

use coracle_cdi::{Host, NVIDIA, VENDORS, VISIBLE_DEVICES};
use serde::{Deserialize, Serialize};

use crate::{Config, Error, Result};

/// The driver whose IDs are the qualified names of CDI devices.
const CDI_DRIVER: &str = "cdi";
const GPU: &str = "gpu";
/// What NVIDIA's driver offers beside [`GPU`]. Its CDI spec provides all of them.
const NVIDIA_CAPABILITIES: [&str; 7] = ["nvidia", "compute", "compat32", "graphics", "utility", "video", "display"];
const NVIDIA_RUNTIME: &str = "nvidia";

/// A request for devices. It is stored, and has the fields of Docker's API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DeviceRequest {
    /// `cdi`, a vendor such as `nvidia`, or empty for any GPU.
    pub driver: String,
    /// How many devices, or -1 for all.
    pub count: i64,
    /// The devices, in place of a count.
    #[serde(rename = "DeviceIDs")]
    pub ids: Vec<String>,
    /// The devices must have all capabilities of one of these lists.
    pub capabilities: Vec<Vec<String>>,
    /// For the driver. None is supported.
    pub options: BTreeMap<String, String>,
}

impl DeviceRequest {
    /// Returns the request for a CDI device, or `None` unless `name` has the form `vendor/class=name`.
    #[must_use]
    pub fn cdi(name: &str) -> Option<Self> {
        let (kind, device) = name.split_once('=')?;
        let (vendor, class) = kind.split_once('/')?;
        let is_name = |part: &str| part.starts_with(|c: char| c.is_ascii_alphanumeric()) && !part.contains('/');
        let request = Self { driver: CDI_DRIVER.to_owned(), ids: vec![name.to_owned()], ..Self::default() };
        [vendor, class, device].into_iter().all(is_name).then_some(request)
    }

    /// Fails if no host could meet the request.
    pub(crate) fn validate(&self) -> Result<()> {
        let problem = match self {
            _ if self.count != 0 && !self.ids.is_empty() => "cannot set both Count and DeviceIDs on device request",
            _ if self.count < -1 => "the count of a device request must be -1 for all, or a number of devices",
            _ if !self.options.is_empty() => "the options of a device request are not supported",
            _ => return Ok(()),
        };
        Err(Error::Invalid(problem.to_owned()))
    }

    /// `known` has the qualified names of the host's devices.
    fn resolve(&self, known: &[String]) -> Result<Vec<String>> {
        if self.driver == CDI_DRIVER {
            return Ok(self.ids.clone());
        }
        let kind = self.kind(known).ok_or_else(|| {
            // The first part is Docker's, which people search for.
            let lists: Vec<_> = self.capabilities.iter().map(|list| format!("[{}]", list.join(" "))).collect();
            Error::Failed(format!(
                "could not select device driver {:?} with capabilities: [{}]: neither a loaded driver nor a CDI spec has such a GPU",
                self.driver,
                lists.join(" ")
            ))
        })?;

        let names: Vec<&str> = known.iter().filter_map(|name| name.strip_prefix(kind)?.strip_prefix('=')).collect();
        let chosen = match usize::try_from(self.count) {
            _ if !self.ids.is_empty() => self.ids.iter().map(String::as_str).collect(),
            Ok(count) => first_devices(&names, count)?,
            Err(_) if names.contains(&"all") => vec!["all"],
            Err(_) => names,
        };
        Ok(chosen
            .iter()
            .map(|name| if name.contains('=') { (*name).to_owned() } else { format!("{kind}={name}") })
            .collect())
    }

    /// Returns the kind of CDI device that meets the request, such as `nvidia.com/gpu`.
    fn kind<'a>(&self, known: &'a [String]) -> Option<&'a str> {
        let suits = |kind: &&str| {
            let Some((vendor, GPU)) = kind.split_once('/') else { return false };
            let driver = vendor.split('.').next().unwrap_or_default();
            let offers = |capability: &String| {
                [GPU, driver].contains(&capability.as_str())
                    || (driver == "nvidia" && NVIDIA_CAPABILITIES.contains(&capability.as_str()))
            };
            let is_capable = self.capabilities.iter().any(|list| list.iter().all(offers));
            if self.driver.is_empty() {
                is_capable
            } else {
                self.driver == driver && (is_capable || self.capabilities.is_empty())
            }
        };

        let kinds = known.iter().filter_map(|name| Some(name.split_once('=')?.0)).filter(suits);
        kinds.min_by_key(|kind| VENDORS.iter().position(|vendor| vendor.kind == *kind).unwrap_or(VENDORS.len()))
    }
}

/// Returns whether a name for Docker's `--runtime` stands for the built-in runtime.
#[must_use]
pub fn is_known_runtime(name: &str) -> bool {
    ["", "runc", "io.containerd.runc.v2", NVIDIA_RUNTIME].contains(&name)
}

/// Returns the runtimes that `docker info` lists. Tools take `nvidia` there as a sign that they can ask for a GPU.
#[must_use]
pub fn runtimes() -> Vec<&'static str> {
    let has_gpus = Host::real().gpus().iter().any(|gpus| gpus.vendor == NVIDIA && !gpus.devices.is_empty());
    if has_gpus { vec![NVIDIA_RUNTIME, "runc"] } else { vec!["runc"] }
}

/// Returns the CDI devices of a container. They are looked up at each start, because drivers and their specs change.
pub(crate) fn cdi_devices(config: &Config) -> Result<Vec<String>> {
    if config.device_requests.is_empty() {
        return Ok(visible_devices(config));
    }
    let host = Host::real();
    let known = host.device_names();
    let resolved: Result<Vec<_>> = config.device_requests.iter().map(|request| request.resolve(&known)).collect();
    let explain = |error| {
        let problems =
            String::from_iter(host.gpus().into_iter().filter_map(|gpus| Some(format!("; {}", gpus.problem?))));
        Error::Failed(format!("{error}{problems}"))
    };
    Ok(resolved.map_err(explain)?.concat())
}

/// Under NVIDIA's runtime, a variable of the container or of its image chooses the GPUs.
fn visible_devices(config: &Config) -> Vec<String> {
    let value = config.environment.iter().find_map(|entry| entry.strip_prefix(VISIBLE_DEVICES)?.strip_prefix('='));
    match value {
        Some(value) if config.runtime == NVIDIA_RUNTIME => coracle_cdi::visible_devices(value),
        _ => Vec::new(),
    }
}

/// A spec may name each GPU twice, by its index and by its UUID.
fn first_devices<'a>(names: &[&'a str], count: usize) -> Result<Vec<&'a str>> {
    let is_index = |name: &&str| name.parse::<u32>().is_ok();
    let has_indexes = names.iter().any(is_index);
    let mut single: Vec<_> =
        names.iter().copied().filter(|name| if has_indexes { is_index(name) } else { *name != "all" }).collect();
    if single.len() < count {
        return Err(Error::Failed(format!("{count} GPUs are requested, and the host has {}", single.len())));
    }
    single.truncate(count);
    Ok(single)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;

    const NVIDIA: &str =
        "a.io/net=0 b.io/gpu=x nvidia.com/gpu=0 nvidia.com/gpu=GPU-a nvidia.com/gpu=1 nvidia.com/gpu=all";

    fn devices(flag: &str, known: &str) -> String {
        let known: Vec<_> = known.split(' ').map(str::to_owned).collect();
        let resolved = parse::gpus(flag).and_then(|request| request.validate().and_then(|()| request.resolve(&known)));
        resolved.map_or_else(|error| error.to_string(), |names| names.join(" "))
    }

    #[test]
    fn gpus_become_cdi_devices() {
        for (flag, known, expected) in [
            ("all", NVIDIA, "nvidia.com/gpu=all"),
            ("2", NVIDIA, "nvidia.com/gpu=0 nvidia.com/gpu=1"),
            ("0", NVIDIA, ""),
            ("driver=nvidia", NVIDIA, "nvidia.com/gpu=0"),
            ("device=GPU-a", NVIDIA, "nvidia.com/gpu=GPU-a"),
            (r#""device=1,0""#, NVIDIA, "nvidia.com/gpu=1 nvidia.com/gpu=0"),
            (r#"all,"capabilities=compute,utility""#, NVIDIA, "nvidia.com/gpu=all"),
            ("driver=b", NVIDIA, "b.io/gpu=x"),
            ("all", "b.io/gpu=x b.io/gpu=y", "b.io/gpu=x b.io/gpu=y"),
        ] {
            assert_eq!(devices(flag, known), expected, "{flag}");
        }
    }

    #[test]
    fn a_request_that_cannot_be_met_says_why() {
        for (flag, known, expected) in [
            ("3", NVIDIA, "3 GPUs are requested, and the host has 2"),
            ("all", "a.io/net=0", "could not select device driver \"\" with capabilities: [[gpu]]"),
            ("driver=amd", NVIDIA, "could not select device driver \"amd\""),
            ("capabilities=tpu", NVIDIA, "[[tpu gpu]]"),
            ("count=1,device=0", NVIDIA, "cannot set both"),
            ("device=0,1", NVIDIA, "cannot set both"),
            ("-2", NVIDIA, "must be -1"),
            ("options=a=b", NVIDIA, "not supported"),
            ("some", NVIDIA, "all or a number"),
            ("1,2", NVIDIA, "only once"),
            ("\"device=0", NVIDIA, "quote"),
        ] {
            assert!(devices(flag, known).contains(expected), "{flag}: {}", devices(flag, known));
        }
    }

    #[test]
    fn only_nvidias_runtime_reads_its_variable() {
        let devices = |runtime: &str| {
            let environment = vec!["NVIDIA_VISIBLE_DEVICES_2=0".to_owned(), "NVIDIA_VISIBLE_DEVICES=all".to_owned()];
            cdi_devices(&Config { runtime: runtime.to_owned(), environment, ..Config::default() }).unwrap()
        };
        assert_eq!(devices("nvidia"), ["nvidia.com/gpu=all"]);
        assert!(devices("").is_empty());
    }

    #[test]
    fn only_a_qualified_name_is_a_cdi_device() {
        assert!(DeviceRequest::cdi("nvidia.com/gpu=0:1").is_some());
        for name in ["/dev/a=b", "a=b", "a.io/gpu", "a.io/gpu=", "./a=b", "a/b/c=d"] {
            assert_eq!(DeviceRequest::cdi(name), None, "{name}");
        }
    }
}
