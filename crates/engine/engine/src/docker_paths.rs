//! The paths at which log collectors and monitoring agents expect Docker's files.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs};
use coracle_runtime::standalone;

use crate::{Container, Engine, Mount, MountSource, Result};

const CONTAINERS_DIR: &str = "/var/lib/docker/containers";
const RUN_DIRS: [&str; 2] = ["/run", "/var/run"];
const SOCKET_NAME: &str = "docker.sock";
/// Where the host's `/run` is, in a directory that also has the engine's socket.
const HOST_RUN_NAME: &str = ".host";
const MOUNT_ID_FILE: &str = "mount-id";

impl Engine {
    /// Marks the mounts of a new container that stand for this engine's socket or containers.
    pub(crate) fn mark_dockers_paths(&self, mounts: &mut [Mount]) {
        let has_socket = mounts.iter().any(|mount| crate::is_dockers_socket(&mount.target));
        let is_run_dir = |path: &Path| RUN_DIRS.iter().any(|dir| path == Path::new(dir));
        for Mount { source, target, read_only, options, .. } in mounts {
            let MountSource::Bind(path) = source else { continue };
            options.is_api_socket = self.is_api_socket(path);
            options.adds_api_socket = *read_only && !has_socket && is_run_dir(path) && is_run_dir(target);
            options.in_containers_dir =
                crate::create::clean(path).strip_prefix(CONTAINERS_DIR).ok().map(Path::to_owned);
        }
    }

    /// Adds the engine's socket to the container's mount of the host's `/run`, as cAdvisor has one.
    ///
    /// The host's directory has no mount point for the socket. So the container gets a directory of symlinks into it.
    pub(crate) fn add_api_socket(&self, container: &Container, mounts: &mut Vec<standalone::Mount>) -> Result<()> {
        let Some(wanted) = container.config().mounts.iter().find(|it| it.options.adds_api_socket) else {
            return Ok(());
        };
        let Some(of_host) = mounts.iter_mut().find(|mount| mount.target == wanted.target) else { return Ok(()) };
        of_host.target.push(HOST_RUN_NAME);

        let dir = container.dir.join("run");
        host_fs::remove_all(&dir)?;
        link_run_dir(&dir).context(|| format!("create {}", dir.display()))?;
        for (source, target) in
            [(dir, wanted.target.clone()), (self.api_socket_path(), wanted.target.join(SOCKET_NAME))]
        {
            mounts.push(self.runtime_mount(&Mount::new(MountSource::Bind(source), target, true), 0));
        }
        Ok(())
    }

    /// Lets cAdvisor find the writable layer of each running container, including those that an earlier release has started.
    pub fn describe_layers(&self) {
        for record in self.records().unwrap_or_default() {
            if self.linked_container(&record.id).is_ok_and(|container| container.status.phase.is_active()) {
                self.describe_layer(&record.id);
            }
        }
    }

    /// cAdvisor reads a name from `image/overlay2/layerdb/mounts/ID/mount-id`, and measures `overlay2/NAME/diff`. It ignores a
    /// container without them. Both paths lead into the container's directory, so they are removed with it.
    pub(crate) fn describe_layer(&self, id: &str) {
        let dir = self.container_dir(id);
        if dir.join(MOUNT_ID_FILE).metadata().is_ok_and(|file| file.len() > 0) {
            return;
        }

        let layer_db = self.dir().join("image/overlay2/layerdb");
        let describe = || {
            fs::create_dir_all(&layer_db)?;
            link("../../../containers", &layer_db.join("mounts"))?;
            link("containers", &self.dir().join("overlay2"))?;
            link("upper", &dir.join("diff"))?;
            fs::write(dir.join(MOUNT_ID_FILE), id)
        };
        if let Err(error) = describe() {
            self.log_error(&format!("container {id:.12}: failed to write {MOUNT_ID_FILE} for cAdvisor: {error}"));
        }
    }
}

fn link_run_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir.join(HOST_RUN_NAME))?;
    fs::File::create(dir.join(SOCKET_NAME))?;
    for entry in fs::read_dir(RUN_DIRS[0])? {
        let name = entry?.file_name();
        link(Path::new(HOST_RUN_NAME).join(&name), &dir.join(name))?;
    }
    Ok(())
}

/// Creates a symlink, unless the name is taken.
fn link(target: impl Into<PathBuf>, path: &Path) -> io::Result<()> {
    match std::os::unix::fs::symlink(target.into(), path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mounts_of_agents_lead_to_the_engine() {
        let (_dir, engine) = crate::store::tests::engine();
        for (volume, expected) in [
            ("/var/lib/docker/containers/:/logs", (Some(""), false)),
            ("/var/lib/docker/containers/a:/logs", (Some("a"), false)),
            ("/var/lib/docker/containers/../volumes:/logs", (None, false)),
            ("/var/lib/docker:/var/lib/docker", (None, false)),
            ("/var/run:/var/run:ro", (None, true)),
            ("/var/run:/var/run", (None, false)),
            ("/run:/host/run:ro", (None, false)),
        ] {
            let mut mounts = [crate::parse::volume(volume).unwrap()];
            engine.mark_dockers_paths(&mut mounts);
            let options = &mounts[0].options;
            let actual = (options.in_containers_dir.as_deref().and_then(Path::to_str), options.adds_api_socket);
            assert_eq!(actual, expected, "{volume}");
        }
    }
}
