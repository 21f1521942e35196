//! What the fuzz targets use: the readers of a user's files.

use std::path::Path;

use crate::kuberc::Preferences;
use crate::manifest;

/// Returns whether `text` is a `kuberc` that lets the credential plugin `/bin/plugin` run.
pub fn kuberc_allows_plugin(text: &str) -> bool {
    Preferences::parse(text).and_then(|preferences| preferences.check_plugin(Path::new("/bin/plugin"))).is_ok()
}

/// Returns whether `bytes` are a manifest, in any encoding.
pub fn is_valid_manifest(bytes: &[u8]) -> bool {
    manifest::read_text(bytes).and_then(|text| manifest::parse(&text, "input")).is_ok()
}
