//! Decides which files of a data directory a reset removes, and removes them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_bootstrap::{Contents, DataDir, Ownership};
use coracle_host::fs::{disk_usage, remove_all};
use coracle_volumes::{VolumeId, Volumes};

/// These identify the directory, so they go last, and an interrupted reset can be repeated.
const ENGINE_MARKS: [&str; 2] = ["node/images/leases", "engine/names"];
const CLUSTER_MARKS: [&str; 5] = ["kubeconfigs.json", "lock", "cluster.json", "local-node.json", "reset-guard"];
/// These stay with the volumes, so that the next cluster does not write below a disk that is not mounted.
const DISK_RECORDS: [&str; 2] = ["node/volumes-disk", "engine/volumes-disk"];
const OWNERSHIP_FILE: &str = "ownership.json";

/// What a reset leaves of Coracle's own files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// All of them go.
    Nothing,
    /// The volumes of PVCs and of containers.
    Volumes,
    /// The volumes of PVCs, and all of [`Self::Engine`].
    Workloads,
    /// The containers, their volumes and the images.
    Engine,
}

impl Keep {
    /// Returns whether the containers stay, and so keep running.
    #[must_use]
    pub fn has_engine(self) -> bool {
        matches!(self, Self::Workloads | Self::Engine)
    }

    fn has_claims(self) -> bool {
        matches!(self, Self::Volumes | Self::Workloads)
    }
}

/// The fate of each entry of a data directory. Paths are relative to it.
#[derive(Debug)]
pub struct Plan {
    data_dir: DataDir,
    ownership: Ownership,
    volumes: Vec<(PathBuf, VolumeId)>,
    backups: Vec<PathBuf>,
    /// The plans for the nodes of `up --nodes`.
    nodes: Vec<Plan>,
    kept_volumes: Vec<PathBuf>,
    /// The rest, of which `own` is removed.
    rest: Contents,
}

impl Plan {
    /// Reads the directory, and changes nothing.
    pub fn of(data_dir: &DataDir, keep: Keep) -> Result<Self> {
        let root = data_dir.root();
        let ownership = Ownership::of(data_dir)?;
        let mut rest = ownership.contents(data_dir)?;

        // A file system that is mounted in a volume is the user's, and so that volume stays.
        let real_root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        let mounts = coracle_host::mount::mounts()?;
        let has_mount = |path: &Path| mounts.iter().any(|info| info.target.starts_with(real_root.join(path)));
        let is_kept = |path: &mut PathBuf| match volume_id(path) {
            Some(VolumeId::Claim(_)) if keep == Keep::Engine => has_mount(path),
            Some(_) => keep != Keep::Nothing || has_mount(path),
            None => keep.has_claims() && DISK_RECORDS.iter().any(|record| path.as_path() == Path::new(record)),
        };
        let kept_volumes = rest.own.extract_if(.., is_kept).collect();

        let cluster =
            coracle_backup::Status::read(data_dir).last.and_then(|last| cluster_of(&last.location).map(str::to_owned));
        let listed = match rest.own.iter().any(|path| volume_id(path).is_some()) {
            true => {
                Volumes::in_data_dir(root).list().with_context(|| format!("list the volumes in {}", root.display()))?
            }
            false => Vec::new(),
        };
        let has_workloads = ["engine", "node/images/layers"].iter().any(|dir| has_entries(&root.join(dir)));

        let own = std::mem::take(&mut rest.own);
        let mut plan = Self {
            data_dir: data_dir.clone(),
            ownership,
            volumes: Vec::new(),
            backups: Vec::new(),
            nodes: Vec::new(),
            kept_volumes,
            rest,
        };
        for path in own {
            let text = path.to_string_lossy().into_owned();
            let is_workload = path.starts_with("engine") || path.starts_with("node/images");
            match (volume_id(&path), cluster_of(&text)) {
                (Some(id), _) if listed.contains(&id) => plan.volumes.push((path, id)),
                (Some(_), _) if root.join(&path).is_symlink() || root.join(&path).is_file() => {
                    plan.rest.others.push(path)
                }
                (Some(VolumeId::Claim(_)), _) if has_entries(&root.join(&path)) => plan.rest.others.push(path),
                // Another cluster may have this directory as its `--backup-to`.
                (_, Some(writer)) if Some(writer) != cluster.as_deref() => plan.rest.others.push(path),
                (_, Some(_)) => plan.backups.push(path),
                _ if text.starts_with("backups/replaced") => plan.backups.push(path),
                _ if text.starts_with("backups/coracle-upgrade-") => plan.backups.push(path),
                _ if path.starts_with("local-nodes") => {
                    // Their images are copies.
                    let keep = if keep == Keep::Engine { Keep::Nothing } else { keep };
                    plan.nodes.push(Self::of(&DataDir::new(&root.join(path)), keep)?)
                }
                _ if keep == Keep::Workloads && has_workloads && is_workload => plan.rest.others.push(path),
                _ if keep == Keep::Engine && is_workload => plan.rest.others.push(path),
                _ => plan.rest.own.push(path),
            }
        }
        Ok(plan)
    }

    /// Returns the volumes and backups that go, with the bytes that each takes on its disk.
    pub fn losses(&self) -> Result<Vec<(PathBuf, u64)>> {
        let root = self.data_dir.root();
        let mut losses = Vec::new();
        for (path, id) in &self.volumes {
            losses
                .push((root.join(path), Volumes::in_data_dir(root).size(id).with_context(|| format!("measure {id}"))?));
        }
        for path in self.backups.iter().map(|path| root.join(path)) {
            let bytes = path.symlink_metadata().map_or(0, |file| file.blocks() * 512) + disk_usage(&path).0;
            losses.push((path, bytes));
        }
        for node in &self.nodes {
            losses.extend(node.losses()?);
        }
        Ok(losses)
    }

    /// Returns the files and directories that stay.
    #[must_use]
    pub fn kept(&self) -> Vec<PathBuf> {
        let own = self.kept_volumes.iter().chain(&self.rest.others).map(|path| self.data_dir.root().join(path));
        own.chain(self.nodes.iter().flat_map(Self::kept)).collect()
    }

    /// Removes all but the files that identify the directory. Returns what could not be removed.
    pub(crate) fn remove_data(&self) -> Vec<String> {
        let mut results = Vec::new();
        for node in &self.nodes {
            let failures = node.remove_data();
            results.push(if failures.is_empty() { node.finish() } else { Err(anyhow::anyhow!(failures.join("; "))) });
        }

        let volumes = Volumes::in_data_dir(self.data_dir.root());
        results.extend(self.volumes.iter().map(|(_, id)| volumes.remove(id).with_context(|| id.to_string())));

        let is_mark = |path: &Path| {
            ENGINE_MARKS.iter().chain(&CLUSTER_MARKS).chain(&[OWNERSHIP_FILE]).any(|mark| path == Path::new(mark))
        };
        let files = self.backups.iter().chain(&self.rest.own).filter(|path| !is_mark(path));
        results.extend(files.map(|path| remove(&self.data_dir.root().join(path))));
        results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect()
    }

    /// Removes what [`Self::remove_data`] has left, and the directories that are then empty.
    pub(crate) fn finish(&self) -> Result<()> {
        let root = self.data_dir.root();
        let remove_marks = |marks: &[&str]| {
            let mut own = marks.iter().filter(|mark| self.rest.own.iter().any(|path| path == Path::new(mark)));
            own.try_for_each(|mark| remove(&root.join(mark)))
        };
        let keeps_record = self.ownership.hand_over(&self.data_dir, &self.kept_volumes)?;

        remove_marks(&ENGINE_MARKS)?;
        for dir in &self.rest.dirs {
            // Fails if it holds other files or is a mount point.
            let _ = std::fs::remove_dir(root.join(dir));
        }

        remove_marks(&CLUSTER_MARKS)?;
        if !keeps_record {
            remove_marks(&[OWNERSHIP_FILE])?;
        }
        let _ = std::fs::remove_dir(root);
        Ok(())
    }
}

/// Removes one of Coracle's entries. If the user has given it a disk of its own, that is emptied and stays mounted.
fn remove(path: &Path) -> Result<()> {
    let removed = remove_all(path);
    if removed.is_ok() || path.is_symlink() || !coracle_host::mount::is_mountpoint(path)? {
        return Ok(removed?);
    }
    let entries = path.read_dir().into_iter().flatten().flatten();
    Ok(entries.filter(|entry| entry.file_name() != "lost+found").try_for_each(|entry| remove_all(&entry.path()))?)
}

fn volume_id(path: &Path) -> Option<VolumeId> {
    let name = path.file_name()?.to_str().filter(|name| !name.starts_with('.'))?.to_owned();
    match path.parent()?.to_str()? {
        "volumes" => Some(VolumeId::Claim(name)),
        "engine/volumes" => Some(VolumeId::Container(name)),
        _ => None,
    }
}

/// Returns which cluster has written the automatic backup `NODE-CLUSTER.NUMBER.TIME.backup`.
fn cluster_of(location: &str) -> Option<&str> {
    location.strip_suffix(".backup")?.rsplit('.').nth(2)?.rsplit('-').next()
}

pub(crate) fn has_entries(dir: &Path) -> bool {
    dir.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests;
