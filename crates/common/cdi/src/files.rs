//! Reads the spec files of the host.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use coracle_api_meta::yaml;

use crate::spec::Spec;
use crate::{Host, Vendor};

/// A device in a later directory replaces one of the same name in an earlier one.
pub(crate) const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
const SPEC_BYTES_MAX: u64 = 16 << 20;

pub(crate) struct File {
    pub path: PathBuf,
    pub spec: Result<Spec, String>,
    /// Whether it is a YAML object.
    pub is_object: bool,
    /// The content, if it is no valid spec.
    invalid_text: String,
}

impl File {
    /// An invalid file may have been written to hide some GPUs, so it keeps the built-in spec away too.
    pub fn is_of(&self, vendor: &Vendor) -> bool {
        self.spec.as_ref().map_or_else(|_| self.invalid_text.contains(vendor.kind), |spec| spec.kind == vendor.kind)
    }
}

impl Host {
    pub(crate) fn spec_paths(&self) -> Vec<PathBuf> {
        let is_spec = |path: &PathBuf| {
            path.extension().is_some_and(|suffix| suffix == "json" || suffix == "yaml") && self.path(path).is_file()
        };
        SPEC_DIRS.iter().flat_map(|dir| self.list(dir)).filter(is_spec).collect()
    }

    pub(crate) fn read_files(&self) -> Vec<File> {
        let read = |path: PathBuf| {
            let text = read_text(&self.path(&path));
            let document = text.clone().and_then(|text| Ok(yaml::first(&yaml::without_empty_documents(&text))?.value));
            let is_object = document.as_ref().is_ok_and(|document| document.is_object());
            let spec = document.and_then(Spec::parse);
            let invalid_text = if spec.is_err() { text.unwrap_or_default() } else { String::new() };
            File { path, spec, is_object, invalid_text }
        };
        self.spec_paths().into_iter().map(read).collect()
    }
}

fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(SPEC_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > SPEC_BYTES_MAX {
        return Err(format!("larger than {SPEC_BYTES_MAX} bytes"));
    }
    coracle_api_meta::text::decode(bytes).map_err(|error| error.to_string())
}
