//! Keeps the engine from making its host a router, unless a setting allows that.

use std::path::{Path, PathBuf};

use coracle_host::fs as host_fs;
use coracle_host_net::Kernel;
use coracle_network::closed_paths;
use coracle_nft::Family;

use super::bridge::{STATE_DIR, with_host_kernel};
use crate::{Engine, Error, Result};

impl Engine {
    /// Stores whether the host may forward between its own links once the engine has turned forwarding on. That takes
    /// effect at once.
    pub fn set_forwards_between_links(&self, is_allowed: bool) -> Result<()> {
        if is_allowed == self.forwards_between_links() {
            return Ok(());
        }

        let _lock = self.lock()?;
        match is_allowed {
            true => host_fs::replace(&self.forwarding_file(), b"", true)?,
            false => host_fs::remove_all(&self.forwarding_file())?,
        }
        with_host_kernel(async |host| {
            for family in [Family::Ip, Family::Ip6] {
                closed_paths::update(&host, family, Path::new(STATE_DIR), !is_allowed).await.map_err(failed)?;
            }
            Ok(())
        })
    }

    /// Returns the links between which the host must drop packets because an engine has turned forwarding on.
    pub async fn closed_links() -> Result<closed_paths::Status> {
        closed_paths::status(&Kernel::new()?, Path::new(STATE_DIR)).await.map_err(failed)
    }

    fn forwards_between_links(&self) -> bool {
        self.forwarding_file().exists()
    }

    fn forwarding_file(&self) -> PathBuf {
        self.dir().join("ip-forward-no-drop")
    }
}

/// Call it before forwarding is turned on.
pub(super) async fn close_paths(engine: &Engine, host: &Kernel, family: Family) -> Result<()> {
    closed_paths::prepare(host, family, Path::new(STATE_DIR), !engine.forwards_between_links()).await.map_err(failed)
}

/// Returns whether [`close_paths`] is due again, as after a reload of the firewall.
pub(super) async fn lacks_rules(engine: &Engine, host: &Kernel, family: Family) -> Result<bool> {
    if engine.forwards_between_links() {
        return Ok(false);
    }
    closed_paths::lacks_rules(host, family, Path::new(STATE_DIR)).await.map_err(failed)
}

fn failed(error: coracle_network::Error) -> Error {
    Error::Failed(format!("set up the table {}: {error}", closed_paths::TABLE))
}
