//! Keeps the engine from making its host a router, unless a setting allows that.

use std::path::{Path, PathBuf};

use coracle_host::fs as host_fs;
use coracle_host_net::{Kernel, iptables};
use coracle_network::forward_policy::{self, Status};
use coracle_nft::Family;

use super::bridge::{STATE_DIR, with_causes, with_host_kernel};
use crate::{Engine, Error, Result};

impl Engine {
    /// Stores whether the host may forward between its own links once Coracle has turned forwarding on. That takes
    /// effect at once.
    pub fn set_forwards_between_links(&self, is_allowed: bool) -> Result<()> {
        if !is_allowed && !self.forwards_between_links() {
            return Ok(());
        }

        let _lock = self.lock()?;
        match is_allowed {
            true => host_fs::replace(&self.forwarding_file(), b"", true)?,
            false => host_fs::remove_all(&self.forwarding_file())?,
        }
        with_host_kernel(async |host| {
            forward_policy::choose(&*host, Path::new(STATE_DIR), !is_allowed).await.map_err(failed)
        })
    }

    /// Returns the state of the host's forwarding policy, if Coracle has set it.
    pub async fn forward_policy(family: Family) -> Result<Option<Status>> {
        forward_policy::status(&Kernel::new()?, family, Path::new(STATE_DIR)).await.map_err(failed)
    }

    pub(super) fn forwards_between_links(&self) -> bool {
        self.forwarding_file().exists()
    }

    fn forwarding_file(&self) -> PathBuf {
        self.dir().join("ip-forward-no-drop")
    }
}

/// Returns whether a reload of the firewall has removed the policy. It runs no program, and so does not see legacy iptables.
pub(super) async fn lacks_policy(host: &Kernel, family: Family) -> Result<bool> {
    if iptables::is_legacy() {
        return Ok(false);
    }
    Ok(forward_policy::status(host, family, Path::new(STATE_DIR)).await.map_err(failed)? == Some(Status::Lost))
}

fn failed(error: coracle_network::Error) -> Error {
    Error::Failed(format!("the host's forwarding policy: {}", with_causes(&error)))
}
