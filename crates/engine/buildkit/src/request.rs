//! Reads the options of the Dockerfile frontend. Source of their names: BuildKit `frontend/dockerui`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_builder::{BUILDX_ADVICE, Context, Options, Settings};
use coracle_engine::{HostAddress, NetworkMode, Ulimit, parse};
use coracle_image::{Draft, Platform};

use crate::messages::Attributes;
use crate::messages::control::CacheOptions;
use crate::worker::HOST_GATEWAY;

/// What to build.
#[derive(Default)]
pub struct Request {
    pub(crate) options: Options,
    pub(crate) settings: Settings,
    pub(crate) context: Location,
    /// The Dockerfile's path, unless it has the usual name.
    pub(crate) filename: Option<String>,
    /// The client's directory that has the Dockerfile, if the request names one.
    pub(crate) dockerfile_dir: Option<String>,
    /// The value of each `--build-context`.
    pub(crate) named_contexts: Attributes,
    /// The results of other builds, which named contexts refer to.
    pub(crate) inputs: BTreeMap<String, Draft>,
    /// The sessions of those directories that several builds share.
    pub(crate) sessions: Attributes,
    /// Names the copy of the context that is kept, in place of the session's key.
    pub(crate) cache_key: Option<String>,
    /// Tells directories apart that have the same name, which is all that the session's key has of their paths.
    pub(crate) origins: Attributes,
    pub(crate) warnings: Vec<String>,
}

/// Where the main context is.
#[derive(Default)]
pub enum Location {
    /// In the client's session.
    #[default]
    Client,
    /// At the URL of a Git repository, an archive or a Dockerfile.
    Url(String),
    /// On this machine.
    Unpacked(Context),
}

impl Request {
    /// Returns a request of Docker's build endpoint.
    #[must_use]
    pub fn new(options: Options, settings: Settings, context: Location, filename: Option<String>) -> Self {
        // Tilt gives each session another key, which would leave one copy of the context for each build.
        let cache_key = Some(options.tags.first().map(coracle_image::Reference::name).unwrap_or_default());
        Self { options, settings, context, filename, cache_key, ..Self::default() }
    }

    pub(crate) fn parse(frontend: &str, attributes: &Attributes, entitlements: &[String]) -> Result<Self> {
        let name = attributes.get("source").filter(|_| frontend == "gateway.v0").map_or(frontend, String::as_str);
        ensure!(
            coracle_dockerfile::is_standard_frontend(name),
            "the frontend {name} is not supported: only docker/dockerfile is"
        );

        let mut request = Self::default();
        request.settings.allows_host_network = entitlements.iter().any(|it| it == "network.host");
        request.settings.allows_insecure = entitlements.iter().any(|it| it == "security.insecure");
        for (key, value) in attributes {
            let result = match key.split_once(':') {
                Some((group, name)) => request.set_in_group(group, name, value),
                None => request.set(key, value),
            };
            result.with_context(|| format!("the option {key}"))?;
        }
        Ok(request)
    }

    pub(crate) fn set_cache(&mut self, cache: &CacheOptions) {
        for import in &cache.imports {
            match import.attributes.get("ref").filter(|_| import.kind == "registry") {
                Some(image) => self.options.cache_from.push(image.clone()),
                None => self.warnings.push(format!("no cache is imported from type={}: {BUILDX_ADVICE}", import.kind)),
            }
        }
        for export in &cache.exports {
            match export.kind.as_str() {
                "inline" => self.options.exports_cache = true,
                kind => self.warnings.push(format!("no cache is exported to type={kind}: {BUILDX_ADVICE}")),
            }
        }
    }

    fn set_in_group(&mut self, group: &str, name: &str, value: &str) -> Result<()> {
        let map = match group {
            "build-arg" => &mut self.options.build_args,
            "label" => &mut self.options.labels,
            "context" => &mut self.named_contexts,
            "local-sessionid" => &mut self.sessions,
            "vcs" if ["source", "localdir:context"].contains(&name) => &mut self.origins,
            "sharedkey" => &mut self.origins,
            // buildx adds this to each build whose user has asked for none.
            "attest" if name == "provenance" && value == "mode=min,inline-only=true" => return Ok(()),
            "attest" => bail!("attestations are not supported by Coracle: {BUILDX_ADVICE}"),
            // They describe the inputs, for attestations and as hints.
            "vcs" | "input" | "input-metadata" => return Ok(()),
            _ => return self.set(&format!("{group}:{name}"), value),
        };
        map.insert(name.to_owned(), value.to_owned());
        Ok(())
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let Self { options, settings, .. } = self;
        match key {
            "no-cache" if value.is_empty() => options.no_cache = true,
            _ if value.is_empty() => {}
            "no-cache" => options.no_cache_stages = value.split(',').map(str::to_owned).collect(),
            "context" => self.context = Location::Url(value.to_owned()),
            "filename" => self.filename = Some(value.to_owned()).filter(|name| name != "Dockerfile"),
            "dockerfilekey" => self.dockerfile_dir = Some(value.to_owned()),
            "target" => options.target = Some(value.to_owned()),
            "hostname" => _ = options.build_args.insert("BUILDKIT_SANDBOX_HOSTNAME".to_owned(), value.to_owned()),
            "platform" if value.contains(',') => {
                bail!("several platforms in one build are not supported by Coracle: {BUILDX_ADVICE}")
            }
            "platform" => options.platform = Some(Platform::parse(value)?),
            "image-resolve-mode" => settings.pull = value == "pull",
            "force-network-mode" => settings.network = network(value)?,
            "add-hosts" => settings.extra_hosts = value.split(',').map(host).collect::<Result<_>>()?,
            "ulimit" => settings.ulimits = value.split(',').map(ulimit).collect::<Result<_>>()?,
            "shm-size" => settings.shm_size = Some(value.parse()?),
            "memory" => settings.resources.memory = value.parse()?,
            "memswap" => settings.resources.memory_swap = value.parse()?,
            "cpushares" => settings.resources.cpu_shares = value.parse()?,
            "cpuperiod" => settings.resources.cpu_period = value.parse()?,
            "cpuquota" => settings.resources.cpu_quota = value.parse()?,
            "cpusetcpus" => settings.resources.cpuset_cpus = value.to_owned(),
            "cpusetmems" => settings.resources.cpuset_mems = value.to_owned(),
            "requestid" => bail!("--call and --check are not supported by Coracle"),
            "cgroup-parent" | "contextkey" | "contextsubdir" => bail!("it is not supported by Coracle"),
            // They select the frontend, or repeat the request's options for the cache.
            "source" | "cmdline" | "frontend.caps" | "cache-from" | "cache-imports" => {}
            _ => self.warnings.push(format!("the option {key} has no effect")),
        }
        Ok(())
    }
}

fn network(text: &str) -> Result<NetworkMode> {
    match text {
        "host" => Ok(NetworkMode::Host),
        "none" => Ok(NetworkMode::None),
        "sandbox" => Ok(NetworkMode::Bridge),
        _ => bail!("use host, none or sandbox"),
    }
}

fn host(text: &str) -> Result<(String, HostAddress)> {
    let (name, address) = parse::host_entry(text)?;
    Ok((name, if address.to_string() == HOST_GATEWAY { HostAddress::HostGateway } else { address }))
}

fn ulimit(text: &str) -> Result<Ulimit> {
    let (name, limits) = text.split_once('=').context("use NAME=SOFT[:HARD]")?;
    let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
    Ok(Ulimit { name: name.to_owned(), soft: soft.parse()?, hard: hard.parse()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_used_refused_or_warned_of() {
        for (frontend, key, value, expected) in [
            ("dockerfile.v0", "label:a:b", "", Some(0)),
            ("dockerfile.v0", "new:option", "1", Some(1)),
            ("dockerfile.v0", "cgroup-parent", "a", None),
            ("dockerfile.v0", "shm-size", "much", None),
            ("dockerfile.v0", "attest:sbom", "", None),
            ("gateway.v0", "source", "docker/dockerfile:1", Some(0)),
            ("gateway.v0", "source", "other/frontend", None),
            ("other.v0", "source", "docker/dockerfile:1", None),
        ] {
            let request = Request::parse(frontend, &[(key.to_owned(), value.to_owned())].into(), &[]);
            assert_eq!(request.ok().map(|it| it.warnings.len()), expected, "{frontend} {key}");
        }
    }
}
