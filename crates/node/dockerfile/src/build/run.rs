//! Executes `RUN`: prepares its mounts, has the backend run it, and turns the changes into a layer.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use coracle_image::{CacheMount, Draft, History, Temporary};

use super::copy::Destination;
use super::files::{Files, Match};
use super::{Builder, cache_key};
use crate::error::invalid;
use crate::expand::Variables;
use crate::plan::{MountKind, MountSpec, Permissions, RunStep};
use crate::{Error, Network, Result};

/// A command to run in an overlay.
#[derive(Debug)]
pub struct Command {
    /// The lowest first. Empty for `FROM scratch`.
    pub layers: Vec<PathBuf>,
    /// The overlay's upper and work directory, which the backend creates.
    pub upper: PathBuf,
    /// The overlay's scratch directory, on the same file system as `upper`.
    pub work: PathBuf,
    /// The program and its arguments, with the shell already in front for the shell form.
    pub arguments: Vec<String>,
    /// `NAME=VALUE`.
    pub environment: Vec<String>,
    /// `user[:group]`, as names or numbers; empty for root.
    pub user: String,
    /// The directory in the container in which the command starts.
    pub working_dir: String,
    /// From the instruction's `--mount` flags.
    pub mounts: Vec<Mount>,
    /// From the instruction's `--network` flag.
    pub network: Network,
}

/// Something that is mounted for one `RUN`, and is not part of its layer.
#[derive(Debug)]
pub struct Mount {
    /// What is mounted.
    pub source: MountSource,
    /// The mount point in the container.
    pub target: PathBuf,
    /// Forbids writes through the mount.
    pub read_only: bool,
}

/// What a [`Mount`] mounts.
#[derive(Debug)]
pub enum MountSource {
    /// A file or a directory of the host.
    Bind(PathBuf),
    /// A new, empty tmpfs.
    Tmpfs {
        /// The limit in bytes; `None` for the default.
        size: Option<u64>,
    },
}

/// What must exist while a command runs.
struct Resources {
    scratch: Temporary,
    environment: Variables,
    caches: BTreeMap<String, CacheMount>,
    /// The copies of what is bind-mounted.
    copies: Vec<Draft>,
}

impl Builder<'_> {
    /// `sources` holds the files for each bind mount.
    pub(super) fn run(&mut self, step: &RunStep, sources: &[Files], draft: &mut Draft, history: History) -> Result<()> {
        let (mut binds, mut fingerprints) = (Vec::new(), Vec::new());
        for ((_, source), files) in step.binds().zip(sources) {
            let Ok(found) = <[Match; 1]>::try_from(files.find(source)?) else {
                return Err(invalid!("the source of a bind mount, {source:?}, must be one file or directory"));
            };
            fingerprints.push(files.fingerprint(&found)?);
            binds.push((files, found[0].path.clone()));
        }
        let key = cache_key(&(step, fingerprints));
        if self.use_cache(draft, &history, &key)? {
            return Ok(());
        }
        let mut resources = self.prepare(step)?;
        let (mut mounts, mut binds) = (Vec::new(), binds.into_iter());
        for (index, spec) in step.mounts.iter().enumerate() {
            let path = resources.scratch.path().join(format!("mount-{index}"));
            let source = self.mount_source(spec, path, &mut binds, &mut resources)?;
            let mount = |(source, target)| Mount { source, target, read_only: spec.read_only };
            mounts.extend(source.zip(spec.target.clone()).map(mount));
        }
        mounts.sort_by_key(|mount| mount.target.components().count());
        let mut mount_points = self.backend.mount_points();
        mount_points.extend(mounts.iter().map(|mount| mount.target.clone()));
        let upper = resources.scratch.path().join("upper");
        let command = Command {
            layers: draft.tree().0,
            upper: upper.clone(),
            work: resources.scratch.path().join("work"),
            arguments: step.arguments.clone(),
            environment: resources.environment.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            user: step.user.clone(),
            working_dir: step.working_dir.clone(),
            mounts,
            network: step.network,
        };
        match self.backend.run(command).map_err(Error::Backend)? {
            0 => Ok(draft.add_diff(history, Some(&key), &upper, &mount_points)?),
            code => Err(Error::Command { command: step.arguments.join(" "), code }),
        }
    }

    fn prepare(&self, step: &RunStep) -> Result<Resources> {
        let mut exclusive = BTreeMap::<_, bool>::new();
        for mount in &step.mounts {
            if let MountKind::Cache { id, is_exclusive, permissions } = &mount.kind {
                *exclusive.entry(cache_name(id, *permissions)).or_default() |= is_exclusive;
            }
        }
        // In the order of their names, so that two builds cannot wait for each other.
        let mut caches = BTreeMap::new();
        for (name, is_exclusive) in exclusive {
            caches.insert(name.clone(), self.store.cache_mount(&name, is_exclusive)?);
        }
        let mut environment: Variables =
            self.args.proxies().map(|(name, value)| (name.clone(), value.clone())).collect();
        environment.extend(step.environment.clone());
        let scratch = self.store.temporary("run");
        scratch.create_dir()?;
        Ok(Resources { scratch, environment, caches, copies: Vec::new() })
    }

    /// Prepares a mount, at `path` if it needs a file. Returns `None` if nothing is to be mounted.
    fn mount_source(
        &self,
        spec: &MountSpec,
        path: PathBuf,
        binds: &mut dyn Iterator<Item = (&Files, PathBuf)>,
        resources: &mut Resources,
    ) -> Result<Option<MountSource>> {
        let source = match &spec.kind {
            MountKind::Tmpfs { size } => return Ok(Some(MountSource::Tmpfs { size: *size })),
            MountKind::Script(content) => {
                write_file(path, content.as_bytes(), Permissions { uid: 0, gid: 0, mode: 0o755 })?
            }
            MountKind::Cache { id, permissions, .. } => {
                let dir = resources.caches[&cache_name(id, *permissions)].path();
                match std::fs::create_dir(dir) {
                    Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
                    created => created
                        .and_then(|()| set_permissions(dir, *permissions))
                        .context(|| format!("create {}", dir.display()))?,
                }
                dir.to_owned()
            }
            MountKind::Secret { id, variable, is_required, permissions } => {
                let Some(content) = self.options.secrets.get(id) else {
                    let missing = invalid!("the secret {id} is required: pass it with --secret id={id},src=FILE");
                    return if *is_required { Err(missing) } else { Ok(None) };
                };
                let value = || String::from_utf8_lossy(content).into_owned();
                resources.environment.extend(variable.clone().map(|name| (name, value())));
                if spec.target.is_none() {
                    return Ok(None);
                }
                write_file(path, content, *permissions)?
            }
            MountKind::Bind { .. } => {
                let Some((files, source)) = binds.next() else { return Ok(None) };
                self.copy_for_bind(files, &source, (!spec.read_only).then_some(path), resources)?
            }
        };
        Ok(Some(MountSource::Bind(source)))
    }

    /// Copies the source of a bind mount, which merges layers and applies `.dockerignore`. Returns its path.
    fn copy_for_bind(
        &self,
        files: &Files,
        source: &Path,
        writable_at: Option<PathBuf>,
        resources: &mut Resources,
    ) -> Result<PathBuf> {
        let (mut copy, name) = (self.store.draft(None)?, Path::new("source"));
        let empty = copy.tree();
        copy.add_layer(History::default(), |writer| {
            Destination::new(writer, &empty, None, None).copy_to(files, source, name).map(|()| None)
        })?;
        let layer = copy.tree().0.pop().unwrap_or_default();
        resources.copies.push(copy);
        let Some(dir) = writable_at else { return Ok(layer.join(name)) };
        // A layer must never change.
        std::fs::create_dir(&dir).context(|| format!("create {}", dir.display()))?;
        coracle_host::fs::copy_tree(&coracle_host::fs::open_dir(&layer)?, &dir)?;
        Ok(dir.join(name))
    }
}

/// A cache with other permissions is another directory, as in BuildKit.
fn cache_name(id: &str, Permissions { uid, gid, mode }: Permissions) -> String {
    format!("{uid}:{gid}:{mode:o}:{id}")
}

fn write_file(path: PathBuf, content: &[u8], permissions: Permissions) -> Result<PathBuf> {
    let written = std::fs::write(&path, content).and_then(|()| set_permissions(&path, permissions));
    written.context(|| format!("write {}", path.display()))?;
    Ok(path)
}

fn set_permissions(path: &Path, Permissions { uid, gid, mode }: Permissions) -> std::io::Result<()> {
    std::os::unix::fs::chown(path, Some(uid), Some(gid))?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
}
