//! Runs the parsers of configuration files without a command, for fuzzing.

use std::path::Path;

use anyhow::Result;

use super::keys::Keys;
use super::{DEFAULT_FILE, Kind, file, kubeadm};

/// Parses Coracle's own file, or a file of kubeadm for the command that it suits.
pub fn parse(text: &str) -> Result<()> {
    let path = Path::new(DEFAULT_FILE);
    if !kubeadm::is_its_file(text) {
        return file::parse(text, path).map(drop);
    }

    let documents = kubeadm::Documents::parse(text, path)?;
    let kind = match (documents.is_only_for_join(), documents.joins_control_plane()) {
        (false, _) => Kind::Init,
        (true, false) => Kind::Join,
        (true, true) => Kind::JoinControlPlane,
    };
    documents.translate(kind, &Keys::of(kind)).map(drop)
}
