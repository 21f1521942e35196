//! Places containers below a cgroup of the user's choice.
//!
//! Such a cgroup is outside of the engine's own, so it is recorded in `/run` before it is created. So are the ancestors that
//! the engine creates for it, which alone a reset may remove.

use std::path::{Path, PathBuf};

use coracle_api_meta::fnv;
use coracle_host::cgroup::Cgroups;
use coracle_host::{Context as _, fs as host_fs};

use crate::names::HostNames;
use crate::store::{create_private_dir, entry_names};
use crate::{Container, Engine, Error, Result};

/// In the engine's directory. It holds the default as the user gave it.
const DEFAULT_FILE: &str = "cgroup-parent";
/// In `/run`. Each has symlinks whose targets are cgroups.
const CONTAINERS_DIR: &str = "cgroups";
const PARENTS_DIR: &str = "cgroup-parents";
const PARENT_BYTES_MAX: usize = 255;

impl Engine {
    /// Sets the parent of the containers that start from now on and name none. An empty text means the engine's own cgroup.
    pub fn set_default_cgroup_parent(&self, parent: &str) -> Result<()> {
        let path = self.dir().join(DEFAULT_FILE);
        if parent.is_empty() {
            return Ok(host_fs::remove_all(&path)?);
        }

        validate_cgroup_parent(parent)?;
        if self.default_cgroup_parent()? != parent {
            let _lock = self.lock()?;
            host_fs::replace(&path, parent.as_bytes(), true)?;
        }
        Ok(())
    }

    /// Returns the cgroup of the container `id`, which exists only while the container runs.
    pub(crate) fn cgroup_path(&self, id: &str) -> String {
        target(&self.cgroup_link(id)).unwrap_or_else(|| self.names.cgroup(id))
    }

    /// Chooses and records the cgroup of a container's next run.
    pub(crate) fn place_cgroup(&self, container: &Container) -> Result<String> {
        let id = container.id();
        if self.cgroup_link(id).is_symlink() {
            self.remove_cgroup(id)?;
        }
        let own = &container.config().cgroup_parent;
        let parent = if own.is_empty() { self.default_cgroup_parent()? } else { own.clone() };
        if parent.is_empty() {
            return Ok(self.names.cgroup(id));
        }

        let mut path = String::new();
        for name in components(&parent, &self.names.instance)? {
            path = format!("{path}/{name}");
            if self.cgroups()?.group(&path)?.exists() {
                continue;
            }
            // Only systemd knows the limits of a slice.
            if name.ends_with(".slice") {
                return Err(Error::Invalid(format!("the cgroup {path} does not exist: run `systemctl start {name}`")));
            }
            let key = format!("{:08x}", fnv::hash32(&[path.as_bytes()]));
            record(&self.names.run_dir().join(PARENTS_DIR).join(key), &path)?;
        }

        let path = format!("{path}/{id}");
        record(&self.cgroup_link(id), &path)?;
        Ok(path)
    }

    /// Kills the processes of the container `id`, and removes its cgroup.
    pub(crate) fn remove_cgroup(&self, id: &str) -> Result<()> {
        self.cgroups()?.group(&self.cgroup_path(id))?.remove()?;
        Ok(host_fs::remove_all(&self.cgroup_link(id))?)
    }

    fn cgroup_link(&self, id: &str) -> PathBuf {
        self.names.run_dir().join(CONTAINERS_DIR).join(id)
    }

    fn default_cgroup_parent(&self) -> Result<String> {
        let path = self.dir().join(DEFAULT_FILE);
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
            other => Ok(other.context(|| format!("read {}", path.display()))?.trim().to_owned()),
        }
    }
}

/// Returns whether the engine of a data directory has a default parent.
pub(crate) fn has_default(data_dir: &Path) -> bool {
    std::fs::read_to_string(data_dir.join("engine").join(DEFAULT_FILE)).is_ok_and(|parent| !parent.trim().is_empty())
}

/// Fails unless the text can name a cgroup or a systemd slice.
pub fn validate_cgroup_parent(parent: &str) -> Result<()> {
    components(parent, "").map(drop)
}

/// Removes the recorded cgroups of containers, and the recorded parents that nothing else uses.
pub(crate) fn reset(names: &HostNames) -> Result<()> {
    let recorded = |name| {
        let dir = names.run_dir().join(name);
        let mut paths: Vec<_> = entry_names(&dir)?.iter().filter_map(|entry| target(&dir.join(entry))).collect();
        paths.sort();
        Result::Ok(paths)
    };

    let cgroups = Cgroups::discover()?;
    for path in recorded(CONTAINERS_DIR)? {
        cgroups.group(&path)?.remove()?;
    }
    for path in recorded(PARENTS_DIR)?.iter().rev() {
        cgroups.group(path)?.remove_if_unused();
    }
    Ok(())
}

/// Returns the names of the cgroups from the root to the containers' parent.
fn components(parent: &str, instance: &str) -> Result<Vec<String>> {
    let mut names: Vec<_> = parent.split('/').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    let is_invalid = |name: &String| name == "." || name == ".." || name.contains(char::is_control);
    if parent.len() > PARENT_BYTES_MAX || names.iter().any(is_invalid) {
        return Err(Error::Invalid(format!(
            "invalid cgroup parent {parent:?}: use a path such as /docker, or a slice"
        )));
    }

    // Source: systemd.slice(5).
    if parent.ends_with(".slice") && !parent.contains('/') {
        let ancestors = parent.match_indices('-').map(|(end, _)| format!("{}.slice", &parent[..end]));
        names = ancestors.chain(names).collect();
    }
    // systemd turns off the controllers that a slice's units do not need, unless a child cgroup passes them on.
    if names.last().is_some_and(|name| name.ends_with(".slice")) {
        names.push(instance.to_owned());
    }
    Ok(names)
}

fn record(link: &Path, cgroup: &str) -> Result<()> {
    create_private_dir(&link.with_file_name(""))?;
    match std::os::unix::fs::symlink(cgroup, link) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        other => Ok(other.context(|| format!("create {}", link.display()))?),
    }
}

fn target(link: &Path) -> Option<String> {
    link.read_link().ok()?.into_os_string().into_string().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parent_is_a_path_from_the_root_or_a_slice() {
        for (parent, expected) in [
            ("docker", Some("docker")),
            ("/a//b/", Some("a/b")),
            ("/", Some("")),
            ("a-b.slice", Some("a.slice/a-b.slice/own")),
            ("/a.slice/docker", Some("a.slice/docker")),
            ("/a/../b", None),
            ("a\nb", None),
        ] {
            assert_eq!(components(parent, "own").ok().map(|names| names.join("/")).as_deref(), expected, "{parent}");
        }
    }
}
