//! Names: those of an engine's host resources, and those of containers and volumes.

use std::path::{Path, PathBuf};

use coracle_api_meta::fnv;

use crate::{Error, Result};

const DEFAULT_DATA_DIR: &str = "/var/lib/coracle";
/// The limit of a file name.
const NAME_BYTES_MAX: usize = 255;
pub(crate) const SHORT_ID_LENGTH: usize = 12;
const ADJECTIVES: [&str; 16] = [
    "brave", "bright", "calm", "eager", "fair", "gentle", "happy", "jolly", "keen", "lively", "merry", "nimble",
    "proud", "quiet", "steady", "swift",
];
const NOUNS: [&str; 16] = [
    "avocet", "curlew", "dunlin", "egret", "fulmar", "gannet", "grebe", "heron", "osprey", "otter", "petrel", "plover",
    "puffin", "salmon", "teal", "tern",
];

/// The host resources of an engine, unique to its data directory.
#[derive(Debug, Clone)]
pub(crate) struct HostNames {
    /// Names the top-level cgroup and the directory in `/run`, and prefixes the nftables tables.
    pub instance: String,
    pub bridge: String,
    /// 0 for the default data directory.
    pub hash: u32,
}

impl HostNames {
    pub fn of(data_dir: &Path) -> Self {
        if data_dir == Path::new(DEFAULT_DATA_DIR) {
            return Self { instance: "coracle-engine".to_owned(), bridge: "ceng0".to_owned(), hash: 0 };
        }
        // FNV-1a, because the names must be stable across releases.
        let hash = fnv::hash32(&[data_dir.as_os_str().as_encoded_bytes()]);
        Self { instance: format!("coracle-engine-{hash:08x}"), bridge: format!("ceng{hash:08x}"), hash }
    }

    pub fn run_dir(&self) -> PathBuf {
        Path::new("/run").join(&self.instance)
    }

    pub fn cgroup(&self, child: &str) -> String {
        format!("/{}/{child}", self.instance)
    }
}

/// Resolves the symlinks in the part of an absolute path that exists.
pub(crate) fn canonical(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), ..) => resolved,
        (Err(_), Some(parent), Some(name)) => canonical(parent).join(name),
        _ => path.to_owned(),
    }
}

pub(crate) fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}

pub(crate) fn is_valid(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Checks the name of a container, network or volume.
pub(crate) fn validate(kind: &str, name: &str) -> Result<()> {
    if is_valid(name) {
        return Ok(());
    }
    Err(Error::Invalid(format!("invalid {kind} name {name:?}: only [a-zA-Z0-9][a-zA-Z0-9_.-]* is allowed")))
}

/// Returns names for the container with this random ID, each less likely to be taken than the one before.
pub(crate) fn suggestions(id: &str) -> impl Iterator<Item = String> {
    let digit = |index: usize| id.chars().nth(index).and_then(|c| c.to_digit(16)).unwrap_or(0) as usize;
    let base = format!("{}_{}", ADJECTIVES[digit(0)], NOUNS[digit(1)]);
    (2..id.len()).map(move |end| format!("{base}{}", &id[2..end]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_harmless_file_name() {
        for name in ["a", "0", "web_1.old-2", &"a".repeat(255)] {
            assert!(is_valid(name), "{name}");
        }
        for name in ["", ".", "..", "-a", "_a", "a/b", "a b", "é", &"a".repeat(256)] {
            assert!(!is_valid(name), "{name}");
        }
    }

    #[test]
    fn suggestions_grow_by_the_digits_of_the_id() {
        assert_eq!(suggestions("0f1ab").collect::<Vec<_>>(), ["brave_tern", "brave_tern1", "brave_tern1a"]);
    }

    /// A new release must find the bridge and cgroups of containers that an older one started.
    #[test]
    fn host_names_are_stable() {
        let names = |dir| {
            let names = HostNames::of(Path::new(dir));
            format!("{} {}", names.instance, names.bridge)
        };
        assert_eq!(names("/var/lib/coracle"), "coracle-engine ceng0");
        assert_eq!(names("foobar"), "coracle-engine-bf9cf968 cengbf9cf968");
    }
}
