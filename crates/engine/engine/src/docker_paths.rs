//! The paths at which log collectors and monitoring agents expect Docker's files.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use coracle_host::{Context as _, fs as host_fs};
use coracle_runtime::standalone;

use crate::{Container, Engine, Mount, MountSource, Result};

const DOCKER_DIR: &str = "/var/lib/docker";
const CONTAINERS_DIR: &str = "/var/lib/docker/containers";
const RUN_DIRS: [&str; 2] = ["/run", "/var/run"];
const SOCKET_NAME: &str = "docker.sock";
/// Where the host's `/run` is, in a directory that also has the engine's socket.
const HOST_RUN_NAME: &str = ".host";
const MOUNT_ID_FILE: &str = "mount-id";

impl Engine {
    /// Marks the mounts of a new container that stand for this engine's socket or containers.
    pub(crate) fn mark_dockers_paths(&self, mounts: &mut [Mount]) {
        let socketless = run_dir_of_cadvisor(mounts).map(|mount| mount.target.clone());
        for Mount { source, target, options, .. } in mounts {
            let MountSource::Bind(path) = source else { continue };
            options.is_api_socket = self.is_api_socket(path);
            options.adds_api_socket = socketless.as_ref() == Some(target);
            options.in_containers_dir =
                crate::create::clean(path).strip_prefix(CONTAINERS_DIR).ok().map(Path::to_owned);
        }
    }

    /// Makes room for the engine's socket in a mount of the host's `/run`, if the container needs it there.
    ///
    /// The host's directory has no mount point for the socket. So the container gets a directory of symlinks into it.
    pub(crate) fn add_api_socket(&self, container: &Container, mounts: &mut Vec<standalone::Mount>) -> Result<()> {
        let wanted = &container.config().mounts;
        let implied = implied_socket_dir(wanted);
        let has_mount_point = Path::new(RUN_DIRS[0]).join(SOCKET_NAME).symlink_metadata().is_ok();
        let explicit = if has_mount_point { None } else { run_dir_below_socket(wanted) };
        let Some(Mount { target, .. }) = implied.or(explicit) else { return Ok(()) };
        let Some(of_host) = mounts.iter_mut().find(|mount| mount.target == *target) else { return Ok(()) };
        of_host.target.push(HOST_RUN_NAME);

        let dir = container.dir.join("run");
        host_fs::remove_all(&dir)?;
        link_run_dir(&dir).context(|| format!("create {}", dir.display()))?;
        let mut bind = |source, target| {
            mounts.push(self.runtime_mount(&Mount::new(MountSource::Bind(source), target, true), 0));
        };
        bind(dir, target.clone());
        if implied.is_some() {
            bind(self.api_socket_path(), target.join(SOCKET_NAME));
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

/// Returns the mount of `/run` in which the container gets the engine's socket without having named it.
pub(crate) fn implied_socket_dir(mounts: &[Mount]) -> Option<&Mount> {
    // Release 0.7.0 has marked every read-only mount of `/run`.
    run_dir_of_cadvisor(mounts).filter(|mount| mount.options.adds_api_socket)
}

/// Returns the mount of `/run` if the mounts are those of cAdvisor's quick start, which expects Docker's socket in it.
fn run_dir_of_cadvisor(mounts: &[Mount]) -> Option<&Mount> {
    let has_socket = mounts.iter().any(|mount| crate::is_dockers_socket(&mount.target));
    if has_socket || !are_of_cadvisor(mounts) {
        return None;
    }
    mounts.iter().find(|mount| is_run_dir(mount))
}

/// Returns the mount of `/run` in which the user has also mounted the engine's socket, unless the container may need to
/// create files in it.
fn run_dir_below_socket(mounts: &[Mount]) -> Option<&Mount> {
    let has_socket =
        |dir: &Mount| mounts.iter().any(|it| it.options.is_api_socket && it.target == dir.target.join(SOCKET_NAME));
    mounts.iter().find(|mount| is_run_dir(mount) && has_socket(mount) && (mount.read_only || are_of_cadvisor(mounts)))
}

fn are_of_cadvisor(mounts: &[Mount]) -> bool {
    let has = |source: &str, target: &str| {
        mounts.iter().any(|mount| mount.source == MountSource::Bind(source.into()) && mount.target == Path::new(target))
    };
    has("/", "/rootfs") && has(DOCKER_DIR, DOCKER_DIR)
}

fn is_run_dir(mount: &Mount) -> bool {
    let is_run = |path: &Path| RUN_DIRS.iter().any(|dir| path == Path::new(dir));
    is_run(&mount.target) && matches!(&mount.source, MountSource::Bind(path) if is_run(path))
}

/// Returns whether `mount` leads to the engine's containers, and its mount point is its own path on the host. That is so
/// below a mount of `/var/lib/docker`, in which the runtime cannot create it if that mount is read-only.
pub(crate) fn needs_mount_point_on_host(mount: &Mount, mounts: &[Mount]) -> bool {
    let is_parent = |parent: &Mount| match (&parent.source, mount.target.strip_prefix(&parent.target)) {
        (MountSource::Bind(dir), Ok(rest)) => {
            !parent.options.is_redirected() && mount.source == MountSource::Bind(dir.join(rest))
        }
        _ => false,
    };
    mount.options.in_containers_dir.is_some() && mounts.iter().any(is_parent)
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

    fn marked(engine: &Engine, volumes: &str) -> Vec<Mount> {
        let mut mounts = Vec::from_iter(volumes.split(' ').map(|volume| crate::parse::volume(volume).unwrap()));
        engine.mark_dockers_paths(&mut mounts);
        mounts
    }

    #[test]
    fn a_container_of_an_earlier_release_gets_the_real_run_directory() {
        let (_dir, engine) = crate::store::tests::engine();
        let mut mounts = marked(&engine, "/run:/run:ro");
        mounts[0].options.adds_api_socket = true;
        assert_eq!(implied_socket_dir(&mounts), None);
    }

    #[test]
    fn dockers_directory_of_containers_is_created_only_as_a_mount_point() {
        let (_dir, engine) = crate::store::tests::engine();
        for (volumes, expected) in [
            ("/var/lib/docker/containers:/var/lib/docker/containers /var/lib/docker:/var/lib/docker:ro", true),
            ("/var/lib/docker/containers:/host/var/lib/docker/containers /:/host:ro", true),
            ("/var/lib/docker/containers:/logs /var/lib/docker:/var/lib/docker:ro", false),
            ("/var/lib/docker/containers:/var/lib/docker/containers", false),
        ] {
            let mounts = marked(&engine, volumes);
            assert_eq!(needs_mount_point_on_host(&mounts[0], &mounts), expected, "{volumes}");
        }
    }

    #[test]
    fn only_the_mounts_of_agents_lead_to_the_engine() {
        let (_dir, engine) = crate::store::tests::engine();
        for (volume, expected) in [
            ("/var/lib/docker/containers/:/logs", (Some(""), false)),
            ("/var/lib/docker/containers/a:/logs", (Some("a"), false)),
            ("/var/lib/docker/containers/../volumes:/logs", (None, false)),
            ("/var/lib/docker:/var/lib/docker", (None, false)),
            ("/var/run:/var/run:ro", (None, false)),
            ("/var/run:/var/run:ro /:/rootfs:ro", (None, false)),
            ("/var/run:/var/run:ro /var/lib/docker:/var/lib/docker:ro", (None, false)),
            ("/var/run:/var/run:ro /:/rootfs:ro /var/lib/docker/:/var/lib/docker:ro", (None, true)),
            ("/var/run:/var/run:rw /:/rootfs:ro /var/lib/docker/:/var/lib/docker:ro", (None, true)),
            ("/var/run:/var/run", (None, false)),
            ("/run:/host/run:ro", (None, false)),
        ] {
            let mounts = marked(&engine, volume);
            let options = &mounts[0].options;
            let actual = (options.in_containers_dir.as_deref().and_then(Path::to_str), options.adds_api_socket);
            assert_eq!(actual, expected, "{volume}");
        }
    }
}
