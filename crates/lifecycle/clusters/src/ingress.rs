//! Tells the command of `run` where the Ingress of its own cluster is.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_bootstrap::DataDir;

/// The variables for the URLs of HTTP and HTTPS.
pub(crate) const VARIABLES: [&str; 2] = ["CORACLE_INGRESS_URL", "CORACLE_INGRESS_HTTPS_URL"];

/// Leaves the addresses of HTTP and HTTPS beside the data directory. They hold for this start only.
pub fn record_ingress(data_dir: &DataDir, [http, https]: [SocketAddr; 2]) -> Result<()> {
    Ok(coracle_bootstrap::write_private(&path(data_dir), format!("http://{http}\nhttps://{https}\n").as_bytes())?)
}

/// Returns the variables with their values, or none for a cluster without a node.
pub(crate) fn environment(data_dir: &DataDir) -> Result<Vec<(&'static str, String)>> {
    let path = path(data_dir);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("read {}", path.display()))?,
    };
    Ok(VARIABLES.into_iter().zip(text.lines().map(str::to_owned)).collect())
}

pub(crate) fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.root().with_file_name("ingress")
}
