//! The flags with which `up` serves the Docker API.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coracle_engine_api::{DEFAULT_SOCKET, Socket};

use crate::settings::{Declare as _, Lifetime, Store};

#[derive(Debug, Args)]
pub struct DockerSocketFlags {
    /// Also serves the Docker API on this socket, as `coracle system service` does. Its process runs only while it is used.
    #[arg(long, value_name = "PATH", num_args = 0..=1, default_missing_value = DEFAULT_SOCKET, conflicts_with = "no_node")]
    docker_socket: Option<PathBuf>,
    /// Group whose members may use that socket, which makes them root [default: only root may].
    #[arg(long, value_name = "NAME|ID", requires = "docker_socket")]
    docker_socket_group: Option<String>,
    /// Default for the --cgroup-parent of containers outside of pods. It is kept, and "" removes it.
    #[arg(long, value_name = "CGROUP", value_parser = cgroup_parent, conflicts_with = "no_node")]
    #[arg(lifetime = Lifetime::Kept(Store::Implied("engine/cgroup-parent")))]
    docker_cgroup_parent: Option<String>,
    /// Lets the host forward between its own links after `up` or a container has turned IP forwarding on. It is kept
    /// [default: false].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(conflicts_with = "no_node", lifetime = Lifetime::Kept(Store::Implied("engine/ip-forward-no-drop")))]
    docker_ip_forward_no_drop: Option<bool>,
}

impl DockerSocketFlags {
    /// Stores the engine's defaults that are given.
    pub fn configure_engine(&self, data_dir: &coracle_bootstrap::DataDir) -> Result<()> {
        let engine = || coracle_engine::Engine::open(coracle_location::engine_of(data_dir, true).root());
        if let Some(parent) = &self.docker_cgroup_parent {
            engine()?.set_default_cgroup_parent(parent)?;
        }
        if let Some(is_allowed) = self.docker_ip_forward_no_drop {
            // It makes its netlink requests on a runtime of its own.
            let engine = engine()?;
            let set =
                coracle_tasks::spawn_thread("engine settings", move || engine.set_forwards_between_links(is_allowed));
            set?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    }

    /// Creates the socket, if one is wanted.
    pub fn bind(&self) -> Result<Option<Socket>> {
        let Some(path) = &self.docker_socket else { return Ok(None) };
        let is_refused = self.docker_socket_group.is_some() && coracle_rootless::is_inside();
        anyhow::ensure!(!is_refused, "--docker-socket-group needs root");
        let path = coracle_engine_cli::socket_path(&path.to_string_lossy())?;
        Ok(Some(Socket::bind(&coracle_rootless::shared_socket(&path), self.docker_socket_group.as_deref())?))
    }
}

/// Serves the socket, if there is one, and removes it when dropped. Never returns.
pub async fn serve(socket: Option<Socket>, data_dir: &coracle_bootstrap::DataDir) {
    let engine = coracle_location::engine_of(data_dir, true);
    match &socket {
        Some(socket) => coracle_engine_api::serve_on_demand(socket, engine.root()).await,
        None => std::future::pending().await,
    }
}

fn cgroup_parent(text: &str) -> Result<String> {
    coracle_engine::validate_cgroup_parent(text)?;
    Ok(text.to_owned())
}
