//! Executes `RUN`: prepares its mounts, has the backend run it, and turns the changes into a layer.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_host::Context;
use coracle_image::{CacheMount, Digest, Draft, History, Temporary};
use rustix::fs::{CWD, RenameFlags};

use super::destination::Destination;
use super::files::{Files, Match};
use super::{Builder, Current, Event, cache_key};
use crate::error::invalid;
use crate::expand::Variables;
use crate::pattern::clean;
use crate::plan::{MountKind, MountSpec, Permissions, RunStep};
use crate::{Error, Network, Result};

/// Source: BuildKit, whose builds may depend on it.
const DEFAULT_HOSTNAME: &str = "buildkitsandbox";

/// A command to run in an overlay.
#[derive(Debug)]
pub struct Command {
    /// Identifies the instruction, as in [`Event::Started`].
    pub step: usize,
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
    /// From `--security=insecure`.
    pub is_privileged: bool,
    /// The container's host name.
    pub hostname: String,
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
    /// A new socket, whose connections the backend forwards to an SSH agent.
    SshAgent {
        /// The agent's own socket.
        agent: PathBuf,
        /// Where the backend creates the new one.
        socket: PathBuf,
        /// Those of the new one.
        permissions: Permissions,
    },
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

/// The file or directory that a mount reads.
struct MountInput<'a> {
    files: &'a Files,
    found: Match,
    fingerprint: Digest,
}

impl Builder<'_> {
    /// `sources` holds the files for each mount that has an input.
    pub(super) fn run(&self, step: &RunStep, sources: &[Files], draft: &mut Draft, current: Current) -> Result<()> {
        let inputs = find_inputs(step, sources)?;
        let hostname = self.args.setting("BUILDKIT_SANDBOX_HOSTNAME").unwrap_or(DEFAULT_HOSTNAME).to_owned();
        let fingerprints: Vec<_> = inputs.iter().flatten().map(|input| &input.fingerprint).collect();
        let key = cache_key(&(step, fingerprints, &hostname));
        let Some(_slot) = self.use_cache(draft, &current, &key)? else { return Ok(()) };
        for name in &step.missing_devices {
            self.backend.report(Event::Warning(&format!("RUN does not get the optional device {name}")));
        }
        let mut resources = self.prepare(step, &inputs, current.uses_cache)?;
        let mut mounts = Vec::new();
        for (index, (spec, input)) in step.mounts.iter().zip(&inputs).enumerate() {
            let path = resources.scratch.path().join(format!("mount-{index}"));
            let source = self.mount_source(spec, path, input.as_ref(), &mut resources)?;
            let mount = |(source, target)| Mount { source, target, read_only: spec.read_only };
            mounts.extend(source.zip(spec.target.clone()).map(mount));
        }
        mounts.sort_by_key(|mount| mount.target.components().count());
        let mut mount_points = self.backend.mount_points();
        mount_points.extend(mounts.iter().map(|mount| mount.target.clone()));
        let upper = resources.scratch.path().join("upper");
        let command = Command {
            step: current.step,
            layers: draft.tree().0,
            upper: upper.clone(),
            work: resources.scratch.path().join("work"),
            arguments: step.arguments.clone(),
            environment: resources.environment.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            user: step.user.clone(),
            working_dir: step.working_dir.clone(),
            mounts,
            network: step.network,
            is_privileged: step.is_privileged,
            hostname,
        };
        match self.backend_result(self.backend.run(command))? {
            0 => Ok(draft.add_diff(current.history, Some(&key), &upper, &mount_points)?),
            code => Err(Error::Command { command: step.arguments.join(" "), code }),
        }
    }

    /// A cache with other permissions or another initial content is another directory, as in BuildKit.
    fn cache_name(&self, id: &str, permissions: Permissions, input: Option<&MountInput<'_>>) -> String {
        let Permissions { uid, gid, mode } = permissions;
        let namespace = self.args.setting("BUILDKIT_CACHE_MOUNT_NS").map(|name| format!("{name}/")).unwrap_or_default();
        let content = input.map_or("", |input| input.fingerprint.as_str());
        format!("{content}{uid}:{gid}:{mode:o}:{namespace}{id}")
    }

    fn prepare(&self, step: &RunStep, inputs: &[Option<MountInput<'_>>], uses_cache: bool) -> Result<Resources> {
        let mut exclusive = BTreeMap::<_, bool>::new();
        for (mount, input) in step.mounts.iter().zip(inputs) {
            if let MountKind::Cache { id, is_exclusive, permissions, .. } = &mount.kind {
                *exclusive.entry(self.cache_name(id, *permissions, input.as_ref())).or_default() |= is_exclusive;
            }
        }
        if !uses_cache {
            exclusive.keys().try_for_each(|name| self.empty_cache_once(name))?;
        }

        // In the order of their names, so that two builds cannot wait for each other.
        let mut caches = BTreeMap::new();
        for (name, is_exclusive) in exclusive {
            caches.insert(name.clone(), self.store.cache_mount(&name, is_exclusive)?);
        }
        self.check_canceled()?;
        let mut environment: Variables =
            self.args.proxies().map(|(name, value)| (name.clone(), value.clone())).collect();
        environment.extend(step.environment.clone());
        let scratch = self.store.temporary("run");
        scratch.create_dir()?;
        Ok(Resources { scratch, environment, caches, copies: Vec::new() })
    }

    /// The later steps of a build keep what its earlier ones have put there.
    fn empty_cache_once(&self, name: &str) -> Result<()> {
        let mut emptied = coracle_tasks::locked(&self.emptied_caches);
        if !emptied.insert(name.to_owned()) {
            return Ok(());
        }

        // Moved first, so that no kill leaves half of it.
        let garbage = self.store.temporary("cache");
        let cache = self.store.cache_mount(name, true)?;
        match std::fs::rename(cache.path(), garbage.path()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            result => Ok(result.context(|| format!("remove {}", cache.path().display()))?),
        }
    }

    /// Prepares a mount, at `path` if it needs a file. Returns `None` if nothing is to be mounted.
    fn mount_source(
        &self,
        spec: &MountSpec,
        path: PathBuf,
        input: Option<&MountInput<'_>>,
        resources: &mut Resources,
    ) -> Result<Option<MountSource>> {
        let source = match &spec.kind {
            MountKind::Tmpfs { size } => return Ok(Some(MountSource::Tmpfs { size: *size })),
            MountKind::Script(content) => {
                write_file(path, content.as_bytes(), Permissions { uid: 0, gid: 0, mode: 0o755 })?
            }
            MountKind::Cache { id, permissions, .. } => {
                let dir = resources.caches[&self.cache_name(id, *permissions, input)].path().to_owned();
                if dir.exists() { dir } else { self.create_cache(&dir, path, *permissions, input, resources)? }
            }
            MountKind::Ssh { id, is_required, permissions } => {
                let agent = self.backend_result(self.options.ssh_agent(id))?;
                let Some((agent, target)) = agent.zip(spec.target.as_ref()) else {
                    let missing = invalid!("the SSH agent {id} is required: pass it with --ssh {id}");
                    return if *is_required { Err(missing) } else { Ok(None) };
                };
                resources.environment.entry("SSH_AUTH_SOCK".into()).or_insert(target.display().to_string());
                return Ok(Some(MountSource::SshAgent { agent, socket: path, permissions: *permissions }));
            }
            MountKind::Secret { id, variable, is_required, permissions } => {
                let Some(content) = &self.backend_result(self.options.secret(id))? else {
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
                let Some(input) = input else { return Ok(None) };
                self.copy_for_bind(input, (!spec.read_only).then_some(path), resources)?
            }
        };
        Ok(Some(MountSource::Bind(source)))
    }

    /// Prepares a cache at `path` and moves it to `dir`, unless another step is first. Returns the directory to mount.
    fn create_cache(
        &self,
        dir: &Path,
        path: PathBuf,
        permissions: Permissions,
        input: Option<&MountInput<'_>>,
        resources: &mut Resources,
    ) -> Result<PathBuf> {
        let action = || format!("create {}", dir.display());
        let prepared = match input {
            Some(input) => self.copy_for_bind(input, Some(path), resources)?,
            None => std::fs::create_dir(&path).map(|()| path).context(action)?,
        };
        if input.is_none() || permissions != (Permissions { uid: 0, gid: 0, mode: 0o755 }) {
            set_permissions(&prepared, permissions).context(action)?;
        }
        match rustix::fs::renameat_with(CWD, &prepared, CWD, dir, RenameFlags::NOREPLACE) {
            Err(rustix::io::Errno::EXIST) => Ok(dir.to_owned()),
            result => Ok(result.map(|()| dir.to_owned()).context(action)?),
        }
    }

    /// Copies the source of a bind mount, which merges layers and applies `.dockerignore`. Returns its path.
    fn copy_for_bind(
        &self,
        MountInput { files, found, .. }: &MountInput<'_>,
        writable_at: Option<PathBuf>,
        resources: &mut Resources,
    ) -> Result<PathBuf> {
        let mut copy = self.store.draft(None)?;
        let name = Path::new("source");
        let empty = copy.tree();
        copy.add_layer(History::default(), |writer| {
            let mut destination = Destination::new(writer, &empty, None, None);
            let copied = if files.is_empty() {
                destination.create_dirs(name)
            } else {
                destination.copy_to(files, &found.path, name)
            };
            copied.map(|()| None)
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

/// Returns the input of each mount that has one.
fn find_inputs<'a>(step: &RunStep, sources: &'a [Files]) -> Result<Vec<Option<MountInput<'a>>>> {
    let mut inputs = Vec::new();
    let mut sources = sources.iter();
    for mount in &step.mounts {
        inputs.push(match mount.input().and_then(|(_, source)| Some((source, sources.next()?))) {
            None => None,
            Some((source, files)) if files.is_empty() && clean(Path::new(source)).as_os_str().is_empty() => {
                let found = Match { name: "".into(), path: PathBuf::new() };
                Some(MountInput { files, found, fingerprint: Digest::of(b"") })
            }
            Some((source, files)) => {
                let Ok([found]) = <[Match; 1]>::try_from(files.find(source)?) else {
                    return Err(invalid!("the source of a mount, {source:?}, must be one file or directory"));
                };
                Some(MountInput { files, fingerprint: files.fingerprint(&found)?, found })
            }
        });
    }
    Ok(inputs)
}

fn write_file(path: PathBuf, content: &[u8], permissions: Permissions) -> Result<PathBuf> {
    let written = std::fs::write(&path, content).and_then(|()| set_permissions(&path, permissions));
    written.context(|| format!("write {}", path.display()))?;
    Ok(path)
}

fn set_permissions(path: &Path, Permissions { uid, gid, mode }: Permissions) -> std::io::Result<()> {
    coracle_host::rootless::require_ids(&[uid], &[gid])?;
    std::os::unix::fs::chown(path, Some(uid), Some(gid))?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode))
}
