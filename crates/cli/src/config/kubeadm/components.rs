//! The components' extra arguments, and the documents of the kubelet and the proxy.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Args, Command};
use coracle_supervisor::ProxyAddresses;

use super::{Reader, scalar};
use crate::commands::components::compat::{Compat, Flag};
use crate::commands::components::tables;
use crate::config::keys::Keys;
use crate::flags::agent_kubelet::{AgentKubeletFlags, own_name};
use crate::flags::api_server::ApiServerFlags;
use crate::flags::controllers::ControllerFlags;

/// Ignoring one of these would allow what the user has forbidden, so it is an error.
const RESTRICTIONS: [&str; 5] =
    ["allow-privileged", "bind-address", "enable-debugging-handlers", "enable-server", "nodeport-addresses"];

/// Whose flag it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Component {
    /// kube-apiserver
    ApiServer,
    /// kube-controller-manager
    ControllerManager,
    /// kube-scheduler
    Scheduler,
    /// The kubelet.
    Kubelet,
    /// kube-proxy
    Proxy,
}

impl Component {
    /// Returns the key that means the same as a flag of this component.
    fn key(self, name: &str) -> Option<String> {
        let key = match (self, name) {
            (Self::ApiServer, "advertise-address") => "apiserver-advertise-address",
            (Self::ApiServer, "secure-port") => "apiserver-bind-port",
            (Self::ControllerManager, "secure-port") => "controller-manager-secure-port",
            (Self::Scheduler, "secure-port") => "scheduler-secure-port",
            (Self::Scheduler, "config") => "scheduler-config",
            (Self::Kubelet | Self::Proxy, "hostname-override") => "node-name",
            (Self::ApiServer, "service-cluster-ip-range")
            | (Self::ControllerManager, "node-monitor-grace-period")
            | (Self::Proxy, "proxy-mode" | "ipvs-scheduler" | "healthz-bind-address" | "metrics-bind-address") => name,
            (Self::Proxy, _) if name.starts_with("conntrack-") => name,
            (Self::ApiServer, _) if has_flag::<ApiServerFlags>(name) => name,
            (Self::ControllerManager, _) if ControllerFlags::has(name) => name,
            (Self::Kubelet, _) => return Some(own_name(name)).filter(|name| has_flag::<AgentKubeletFlags>(name)),
            _ => return None,
        };
        Some(key.to_owned())
    }

    fn compat(self) -> &'static Compat {
        match self {
            Self::ApiServer => &tables::API_SERVER,
            Self::ControllerManager => &tables::CONTROLLER_MANAGER,
            Self::Scheduler => &tables::SCHEDULER,
            Self::Kubelet => &tables::AGENT_KUBELET_FILE,
            Self::Proxy => &tables::PROXY,
        }
    }
}

impl Reader<'_> {
    /// Reads a map, as in v1beta3, or a list of names and values, as in v1beta4.
    pub(super) fn extra_arguments(&mut self, parent: &str, name: &str, component: Component) -> Result<()> {
        let field = format!("{parent}.{name}");
        let mounts = self.mounts(parent)?;
        let value = self.take(&field);
        let pairs: Option<Vec<(String, String)>> = match (value.as_object(), value.as_array()) {
            (Some(map), _) => map.iter().map(|(name, value)| Some((name.clone(), scalar(value)?))).collect(),
            (_, Some(list)) => {
                list.iter().map(|item| Some((item["name"].as_str()?.to_owned(), scalar(&item["value"])?))).collect()
            }
            _ => value.is_null().then(Vec::new),
        };
        for (name, value) in pairs.with_context(|| format!("{}: expected names and values", self.origin(&field)))? {
            self.flag(component, &format!("{field}.{name}"), &name, &host_path(&mounts, value))?;
        }
        Ok(())
    }

    pub(super) fn kubelet_document(&mut self) -> Result<()> {
        self.component_document(Component::Kubelet)
    }

    pub(super) fn proxy_document(&mut self) -> Result<()> {
        if self.root["mode"].as_str() != Some("ipvs") && self.text("ipvs.scheduler")?.is_some() {
            self.warn("ipvs.scheduler", "the mode is not ipvs");
        }
        // kube-proxy adds the default port to a bare address.
        let usual = ProxyAddresses::default();
        for (field, port) in
            [("healthzBindAddress", usual.healthz.port()), ("metricsBindAddress", usual.metrics.port())]
        {
            if let Some(ip) = self.root[field].as_str().and_then(|text| text.parse::<IpAddr>().ok()) {
                self.root[field] = SocketAddr::new(ip, port).to_string().into();
            }
        }
        self.component_document(Component::Proxy)
    }

    fn component_document(&mut self, component: Component) -> Result<()> {
        let format = component.compat().config_file.context("the component has no configuration file")?;
        let version = format.api_version;
        let prefix = self.origin("");
        ensure!(self.root["apiVersion"].as_str() == Some(version), "{prefix}apiVersion must be {version}");
        let fields = format.flags(&self.root, self.file).map_err(|error| anyhow!("{prefix}{error}"))?;
        let file = format!("{}: ", self.file.display());
        self.content.warnings.extend(fields.warnings.iter().map(|warning| warning.replacen(&file, &prefix, 1)));
        for Flag { name, value, origin } in fields.flags {
            self.flag(component, origin.strip_prefix(&file).unwrap_or(&origin), &name, &value.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns each path in a component's pod with the host's path that is mounted there.
    fn mounts(&mut self, parent: &str) -> Result<Vec<(PathBuf, PathBuf)>> {
        let volumes = self.list(&format!("{parent}.extraVolumes"))?;
        let paths = volumes.iter().filter_map(|it| it["mountPath"].as_str().zip(it["hostPath"].as_str()));
        Ok(paths.map(|(inside, host)| (inside.into(), host.into())).collect())
    }

    /// Sets the key of a component's flag, or says why there is none.
    fn flag(&mut self, component: Component, field: &str, name: &str, value: &str) -> Result<()> {
        if let Some(key) = component.key(name) {
            return self.set(field, &key, vec![value.to_owned()]);
        }
        if name == "feature-gates" {
            for reason in value.split(',').filter_map(|gate| crate::flags::feature_gates::check(gate, None).err()) {
                self.warn(field, &reason);
            }
            return Ok(());
        }
        if (component, name) == (Component::ApiServer, "bind-address") && ["0.0.0.0", "::"].contains(&value) {
            return Ok(());
        }
        let origin = self.origin(field);
        let flag = Flag { name: name.to_owned(), value: Some(value.to_owned()), origin: origin.clone() };
        let checked = component.compat().check(vec![flag], Default::default()).and_then(|mut checked| {
            if let (Component::ApiServer, [flag]) = (component, checked.flags.as_slice()) {
                let rest = crate::flags::upstream::strip(&[flag.to_argument()]);
                checked.flags.truncate(rest.map_err(|reason| format!("{origin}: {reason}"))?.len());
            }
            Ok(checked)
        });
        match checked {
            Ok(checked) if checked.flags.is_empty() => self.content.warnings.extend(checked.warnings),
            Ok(_) => self.warn(field, "Coracle has no such setting for this component"),
            Err(message) if RESTRICTIONS.contains(&name) => bail!("{message}"),
            Err(message) => self.content.warnings.push(format!("{message}; it has no effect")),
        }
        Ok(())
    }
}

fn has_flag<T: Args>(name: &str) -> bool {
    Keys::new(|| T::augment_args(Command::new("coracle"))).find(name).is_some()
}

/// Translates a path in a pod to the host's. Any other value is returned as it is.
fn host_path(mounts: &[(PathBuf, PathBuf)], value: String) -> String {
    let inside = mounts.iter().filter_map(|(mount, host)| Some((host, Path::new(&value).strip_prefix(mount).ok()?)));
    let innermost = inside.min_by_key(|(_, rest)| rest.as_os_str().len());
    let path = innermost.map(|(host, rest)| host.iter().chain(rest).collect::<PathBuf>().display().to_string());
    path.unwrap_or(value)
}
