//! `system service`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use coracle_engine_api::{DEFAULT_SOCKET, IDLE_TIME_DEFAULT, Socket};
use coracle_location::ClusterLocation;

#[derive(Debug, Args)]
pub struct Service {
    #[command(flatten)]
    location: ClusterLocation,
    /// Group whose members may use the socket, which makes them root [default: only root may].
    #[arg(long, value_name = "NAME|ID")]
    group: Option<String>,
    /// Default for the --cgroup-parent of containers. It is kept in the data directory, and "" removes it.
    #[arg(long, value_name = "CGROUP")]
    cgroup_parent: Option<String>,
    /// Lets the host forward between its own links after Coracle has turned IP forwarding on. It is kept in the data
    /// directory [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ip_forward_no_drop: Option<bool>,
    /// Exits after this long without a connection; 0 for never [default: 30 with a socket from systemd, otherwise 0].
    #[arg(long, short, value_name = "SECONDS")]
    time: Option<u32>,
    /// Path of the socket, with or without `unix://` [default: the socket from systemd, or /run/coracle-docker.sock].
    #[arg(value_name = "SOCKET", value_parser = socket_path)]
    socket: Option<PathBuf>,
}

impl Service {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let activated = Socket::activated()?;
        let data_dir = self.location.engine_dir(true)?;
        let engine = coracle_engine::Engine::open(data_dir.root())?;
        let idle_time = match self.time {
            Some(seconds) => (seconds > 0).then(|| Duration::from_secs(seconds.into())),
            None => activated.as_ref().map(|_| IDLE_TIME_DEFAULT),
        };
        let socket = match activated {
            Some(socket) => {
                let is_configured = self.socket.is_some() || self.group.is_some();
                ensure!(!is_configured, "systemd has passed a socket: set its path and group in the socket's unit");
                socket
            }
            None => {
                ensure!(self.group.is_none() || !coracle_rootless::is_inside(), "--group needs root");
                let path = coracle_rootless::shared_socket(self.socket.as_deref().unwrap_or(DEFAULT_SOCKET.as_ref()));
                Socket::bind(&path, self.group.as_deref())?
            }
        };
        if let Some(parent) = &self.cgroup_parent {
            engine.set_default_cgroup_parent(parent)?;
        }
        if let Some(is_allowed) = self.ip_forward_no_drop {
            engine.set_forwards_between_links(is_allowed)?;
        }
        complain!("Serving the Docker API. Use it with: export DOCKER_HOST={}", socket.docker_host());
        coracle_engine_api::serve(socket, data_dir.root(), idle_time)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Parses the address of the Docker API's socket.
pub fn socket_path(text: &str) -> Result<PathBuf> {
    let path = text.strip_prefix("unix://").unwrap_or(text);
    ensure!(!path.is_empty() && !path.contains("://"), "the API gives root, so it is served only on a Unix socket");
    Ok(path.into())
}
