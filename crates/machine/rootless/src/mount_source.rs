//! Finds the files that a mount gets in a user's namespaces, whose `/run`, `/var/lib` and `/var/log` cover the host's.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;

use crate::state::{HOST_LOGS, STATE_LINK, StateDir};

/// Source: path_resolution(7).
const SYMLINKS_MAX: usize = 40;
const DOCKER_DIR: &str = "/var/lib/docker";
/// Monitoring agents mount Docker's directory, which an ordinary user can neither create nor read.
const DOCKER_STAND_IN: &str = "/run/coracle-rootless/docker";

const RUN: Cover = Cover { dir: "/run", original: "/run/.host", of_nodes: &["coracle", "netns", "cni", "xtables"] };
const LIB: Cover = Cover { dir: "/var/lib", original: "/var/lib/.host", of_nodes: &["kubelet", "cni"] };
const LOG: Cover = Cover { dir: "/var/log", original: HOST_LOGS, of_nodes: &["pods", "containers", "coracle"] };

/// What a mount of a path gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountSource {
    /// The path to mount.
    pub path: PathBuf,
    /// Says which of its files are not the host's, unless it is a node's own directory that the host lacks.
    pub warning: Option<String>,
}

/// What a mount is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MountUser {
    /// A container outside of pods. It gets the host's files wherever the host has them.
    Container,
    /// A node or its pod. It keeps the node's `/var/log`, in which a log collector expects the logs of all pods.
    Node,
}

/// A directory that the namespaces have replaced.
#[derive(PartialEq)]
struct Cover {
    dir: &'static str,
    /// Where the host's directory stays reachable.
    original: &'static str,
    /// How the names of the entries begin that nodes and the engine keep for themselves.
    of_nodes: &'static [&'static str],
}

/// Returns what a mount of the absolute `path` gets. Outside of a user's namespaces, that is `path`. Blocks.
#[must_use]
pub fn mount_source(path: &Path, user: MountUser) -> MountSource {
    if !crate::is_inside() {
        return MountSource { path: path.to_owned(), warning: None };
    }

    if user == MountUser::Container
        && let Some(stand_in) = docker_stand_in(path)
    {
        let warning =
            format!("without root, {DOCKER_DIR} is not the host's: it is empty, and lasts only while Coracle runs");
        return MountSource { warning: (stand_in == Path::new(DOCKER_STAND_IN)).then_some(warning), path: stand_in };
    }

    let (real, is_diverted) = resolve(path, user);
    let warning = warning(&real).map(|text| format!("without root, {} {text}", path.display()));
    MountSource { path: if is_diverted { real } else { path.to_owned() }, warning }
}

/// Fails if a container's mount of `path` would lose its files with the namespaces, or would miss a disk of the host.
pub fn check_mount_source(path: &Path) -> Result<()> {
    if !crate::is_inside() || docker_stand_in(path).is_some() {
        return Ok(());
    }

    let (real, is_diverted) = resolve(path, MountUser::Container);
    // `/sys` describes the network and the cgroups in which the container runs.
    if is_diverted || real.starts_with("/sys") {
        return Ok(());
    }
    match private_cover(&real) {
        None => crate::check_host_path(path),
        // Only the private `/var/log` is on a disk.
        Some(cover) if *cover == LOG || real.exists() => Ok(()),
        Some(_) => Err(crate::host_files::unseen(path)),
    }
}

/// Returns the stand-in for Docker's directory, or for the mount point of the engine's containers in it, if `path` needs one.
fn docker_stand_in(path: &Path) -> Option<PathBuf> {
    let rest = path.strip_prefix(DOCKER_DIR).ok()?;
    let is_of_agents = rest.as_os_str().is_empty() || rest.starts_with("containers");
    let is_readable = |dir: &Path| dir.read_dir().is_ok();
    if !is_of_agents || is_readable(&resolve(Path::new(DOCKER_DIR), MountUser::Container).0) {
        return None;
    }
    Some(Path::new(DOCKER_STAND_IN).join(rest))
}

/// Follows the symlinks in `path`. Returns too whether it has left a cover for the host's directory on the way.
fn resolve(path: &Path, user: MountUser) -> (PathBuf, bool) {
    let mut pending: Vec<_> = path.components().rev().map(|part| PathBuf::from(part.as_os_str())).collect();
    let mut resolved = PathBuf::new();
    let mut is_diverted = false;
    let mut symlinks = 0;

    while let Some(part) = pending.pop() {
        if part.components().next() == Some(Component::ParentDir) {
            resolved.pop();
            continue;
        }
        resolved.push(part);

        let of_host = on_host(&resolved, user);
        let Ok(target) = std::fs::read_link(of_host.as_ref().unwrap_or(&resolved)) else { continue };
        symlinks += 1;
        if symlinks > SYMLINKS_MAX {
            return (path.to_owned(), false);
        }
        is_diverted |= of_host.is_some();
        resolved.pop();
        pending.extend(target.components().rev().map(|part| PathBuf::from(part.as_os_str())));
    }

    on_host(&resolved, user).map_or((resolved, is_diverted), |of_host| (of_host, true))
}

/// Returns where the host's files are, if a cover hides them and `user` is to get them.
fn on_host(path: &Path, user: MountUser) -> Option<PathBuf> {
    let (cover, rest) = cover_of(path)?;
    let original = Path::new(cover.original);
    let exists = |path: PathBuf| path.symlink_metadata().is_ok();

    let is_taken = match rest.iter().next() {
        // The private `/run` has the mount point of the engine's socket.
        None => user == MountUser::Container && *cover != RUN && original.exists(),
        Some(entry) if cover.is_of_nodes(rest) || !exists(original.join(entry)) => false,
        Some(_) if *cover == LOG => user == MountUser::Container,
        // The host has created it since the cover was made.
        Some(entry) => !exists(Path::new(cover.dir).join(entry)),
    };
    is_taken.then(|| original.join(rest).components().collect())
}

/// Completes a sentence about the resolved path `real`.
fn warning(real: &Path) -> Option<String> {
    if [Path::new("/"), Path::new("/var")].contains(&real) {
        return Some("lacks the host's files in /run, /var/lib and /var/log, where Coracle has its own".to_owned());
    }

    let cover = private_cover(real)?;
    let rest = real.strip_prefix(cover.dir).ok()?;
    if cover.is_of_nodes(rest) && !Path::new(cover.original).join(rest).exists() {
        return None;
    }
    let place = match std::fs::read_link(STATE_LINK) {
        Ok(state) if *cover == LOG => format!("its files are in {}", StateDir(state).logs().join(rest).display()),
        _ => "what is written to it lasts only while Coracle runs".to_owned(),
    };
    Some(format!("is not the host's: {place}"))
}

/// Returns the cover in which the resolved path `real` is or would be created, unless it leads to the host's files.
fn private_cover(real: &Path) -> Option<&'static Cover> {
    let (cover, rest) = cover_of(real)?;
    let identity = |dir: &str, rest: &Path| Path::new(dir).join(rest).metadata().ok().map(|it| (it.dev(), it.ino()));
    let existing = rest.ancestors().find(|rest| identity(cover.dir, rest).is_some())?;
    (identity(cover.dir, existing) != identity(cover.original, existing)).then_some(cover)
}

/// Returns the cover that `path` is in, and the rest of the path.
fn cover_of(path: &Path) -> Option<(&'static Cover, &Path)> {
    let covers = [&RUN, &LIB, &LOG];
    if covers.iter().any(|cover| path.starts_with(cover.original)) {
        return None;
    }
    covers.into_iter().find_map(|cover| Some((cover, path.strip_prefix(cover.dir).ok()?)))
}

impl Cover {
    fn is_of_nodes(&self, rest: &Path) -> bool {
        self.of_nodes.iter().any(|start| rest.to_string_lossy().starts_with(start))
    }
}
