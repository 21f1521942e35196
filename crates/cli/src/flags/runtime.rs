//! Flags that choose a node's container runtime.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use coracle_cri::CgroupDriver;
use coracle_cri_grpc::RemoteConfig;
use coracle_instance::RuntimeOptions;

use crate::settings::{Declare as _, Lifetime, Store};

/// Source: kubelet `runtimeRequestTimeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(next_help_heading = "Container runtime")]
pub struct RuntimeFlags {
    /// CRI socket of a runtime that runs the pods, such as unix:///run/containerd/containerd.sock. Pods that it has and
    /// this node does not know are removed [default: the built-in runtime].
    #[arg(long, value_name = "unix://SOCKET", visible_alias = "cri-socket")]
    container_runtime_endpoint: Option<String>,
    /// CRI socket of that runtime's image service [default: --container-runtime-endpoint].
    #[arg(long, value_name = "unix://SOCKET")]
    image_service_endpoint: Option<String>,
    /// How long a request to that runtime may take, except for pulls and streams [default: 2m].
    #[arg(long, value_name = "DURATION", value_parser = crate::flags::api::duration)]
    runtime_request_timeout: Option<Duration>,
    /// Cgroup driver of that runtime, cgroupfs or systemd, unless it reports its own [default: cgroupfs].
    #[arg(long, value_name = "DRIVER")]
    cgroup_driver: Option<CgroupDriver>,
    /// Cgroup in which `kubepods` is created [default: /, or for another --data-dir a cgroup that is named after it].
    #[arg(long, value_name = "CGROUP")]
    cgroup_root: Option<String>,
    #[command(flatten)]
    handlers: HandlerFlags,
}

#[derive(Debug, Args)]
pub struct HandlerFlags {
    /// A RuntimeClass handler of the built-in runtime, and the OCI runtime that it stands for, such as
    /// crun=/usr/bin/crun. May be repeated.
    #[arg(long, value_name = "NAME=PROGRAM")]
    runtime_handler: Vec<String>,
    /// The handler of --runtime-handler that runs new pods without a RuntimeClass [default: the built-in runtime].
    #[arg(long, value_name = "NAME")]
    default_runtime_handler: Option<String>,
    /// Whether SELinux confines the containers of the built-in runtime and the engine. The choice is stored [default: the
    /// stored one, and true for a new node whose host has a container policy].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(lifetime = Lifetime::Kept(Store::SeLinux))]
    pub selinux: Option<bool>,
}

impl RuntimeFlags {
    pub fn options(&self) -> Result<RuntimeOptions> {
        let endpoint = |flag, text: &Option<String>| {
            text.as_deref().filter(|text| !text.is_empty()).map(|text| socket(flag, text)).transpose()
        };
        let image_socket = endpoint("--image-service-endpoint", &self.image_service_endpoint)?;
        let request_timeout = self.runtime_request_timeout.filter(|timeout| !timeout.is_zero());
        let oci_runtimes = self.handlers.oci_runtimes()?;
        let selinux = self.handlers.selinux;
        let cgroup_root = self.cgroup_root.as_deref().filter(|path| !path.is_empty()).map(cgroup).transpose()?;
        let Some(socket) = endpoint("--container-runtime-endpoint", &self.container_runtime_endpoint)? else {
            ensure!(image_socket.is_none(), "--image-service-endpoint requires --container-runtime-endpoint");
            // The configuration files of other kubelets have these.
            if self.cgroup_driver == Some(CgroupDriver::Systemd) {
                tracing::warn!(
                    "--cgroup-driver or cgroupDriver has no effect: the built-in runtime manages cgroups directly"
                );
            }
            if request_timeout.is_some_and(|timeout| timeout != REQUEST_TIMEOUT) {
                tracing::warn!("--runtime-request-timeout has no effect without --container-runtime-endpoint");
            }
            return Ok(RuntimeOptions { cgroup_root, oci_runtimes, selinux, ..RuntimeOptions::default() });
        };
        ensure!(
            oci_runtimes.is_empty(),
            "--runtime-handler configures the built-in runtime: with --container-runtime-endpoint, add the handler to that runtime"
        );
        ensure!(
            selinux != Some(true),
            "--selinux configures the built-in runtime: with --container-runtime-endpoint, turn it on in that runtime"
        );
        let image_socket = image_socket.unwrap_or_else(|| socket.clone());
        let remote = RemoteConfig { socket, image_socket, request_timeout: request_timeout.unwrap_or(REQUEST_TIMEOUT) };
        Ok(RuntimeOptions {
            remote: Some(remote),
            cgroup_driver: self.cgroup_driver,
            cgroup_root,
            oci_runtimes,
            selinux,
        })
    }
}

impl HandlerFlags {
    pub fn oci_runtimes(&self) -> Result<BTreeMap<String, PathBuf>> {
        let mut all = BTreeMap::new();
        for item in &self.runtime_handler {
            let (name, program) = handler(item).with_context(|| format!("--runtime-handler {item:?}"))?;
            ensure!(
                all.insert(name.to_owned(), program.to_owned()).is_none(),
                "--runtime-handler {name} is given twice"
            );
        }
        if let Some(name) = self.default_runtime_handler.as_deref().filter(|name| !["", "coracle"].contains(name)) {
            let missing = || format!("--default-runtime-handler {name} needs --runtime-handler {name}=PROGRAM");
            all.insert(String::new(), all.get(name).with_context(missing)?.clone());
        }
        Ok(all)
    }
}

/// Parses `unix:///path` or `/path`.
pub fn socket(flag: &str, text: &str) -> Result<PathBuf> {
    let path = Path::new(text.strip_prefix("unix://").unwrap_or(text));
    ensure!(path.is_absolute(), "{flag} {text:?}: must be unix:// and the absolute path of a socket");
    Ok(path.to_owned())
}

fn cgroup(path: &str) -> Result<String> {
    ensure!(
        !path.split('/').any(|name| name == "." || name == ".."),
        "--cgroup-root {path:?}: must not contain . or .."
    );
    Ok(CgroupDriver::Cgroupfs.path(path))
}

fn handler(item: &str) -> Result<(&str, &Path)> {
    let (name, program) = item.split_once('=').context("expected NAME=PROGRAM")?;
    if let Some(reason) = coracle_api_meta::names::is_dns1123_label(name).first() {
        bail!("{reason}");
    }
    ensure!(name != "coracle", "that name means the built-in runtime");
    let program = Path::new(program);
    ensure!(program.is_absolute(), "the program needs an absolute path");
    let metadata = program.metadata()?;
    ensure!(metadata.is_file() && metadata.permissions().mode() & 0o111 != 0, "not an executable file");
    Ok((name, program))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        runtime: RuntimeFlags,
    }

    fn parse(arguments: &str) -> Result<RuntimeOptions> {
        <Command as clap::Parser>::try_parse_from(["up"].into_iter().chain(arguments.split(' ')))?.runtime.options()
    }

    #[test]
    fn accepts_the_values_of_kubeadm() -> Result<()> {
        let flags =
            "--container-runtime-endpoint=unix:///a.sock --image-service-endpoint= --runtime-request-timeout=0s";
        let remote = parse(flags)?.remote.context("an endpoint")?;
        assert_eq!((remote.image_socket.as_path(), remote.request_timeout), (Path::new("/a.sock"), REQUEST_TIMEOUT));
        assert!(parse("--container-runtime-endpoint= --cgroup-driver=systemd")?.remote.is_none());
        Ok(())
    }

    #[test]
    fn rejects_invalid_values() {
        for (arguments, message) in [
            ("--container-runtime-endpoint=tcp://a:1", "must be unix://"),
            ("--image-service-endpoint=/a", "requires --container-runtime-endpoint"),
            ("--cgroup-root=/a/..", "must not contain"),
            ("--cgroup-driver=none", "must be cgroupfs or systemd"),
            ("--default-runtime-handler=nvidia", "needs --runtime-handler nvidia="),
            ("--runtime-handler=runc", "expected NAME=PROGRAM"),
            ("--runtime-handler=Runc=/bin/sh", "RFC 1123"),
            ("--runtime-handler=runc=runc", "absolute path"),
            ("--runtime-handler=runc=/missing", "No such file"),
            ("--runtime-handler=runc=/", "not an executable file"),
            ("--runtime-handler=a=/bin/sh --runtime-handler=a=/bin/sh", "given twice"),
            ("--runtime-handler=a=/bin/sh --container-runtime-endpoint=/a", "add the handler to that runtime"),
            ("--selinux --container-runtime-endpoint=/a", "turn it on in that runtime"),
        ] {
            let error = format!("{:#}", parse(arguments).expect_err(arguments));
            assert!(error.contains(message), "{arguments}: {error}");
        }
    }
}
