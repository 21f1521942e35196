//! Loads kubeconfig files, and rejects those that stock kubectl rejects.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_api_meta::yaml;
use coracle_client::Kubeconfig;

/// Merges the files that exist. Fails if none does.
pub fn load(paths: &[PathBuf]) -> Result<Kubeconfig> {
    // A pipe can be read only once. The errors of reading and parsing come from the second reading.
    for path in paths.iter().filter(|path| path.is_file()) {
        let document = crate::manifest::read_file(path).ok().and_then(|text| yaml::first(&text).ok());
        let unknown = Kubeconfig::check_document(document.unwrap_or_default().value);
        for key in unknown.with_context(|| format!("error loading config file {path:?}"))? {
            eprintln!("Warning: the key {key} in {} has no effect", path.display());
        }
    }
    Ok(Kubeconfig::load_all(paths)?)
}
