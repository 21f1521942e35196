//! Writes the sections that every backup has, and reads a whole file to verify it and learn what it holds.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{ErrorKind, Read, Write as _};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::{ClusterSettings, DataDir, FORMAT_VERSION};
use coracle_format::human_size;
use coracle_storage::objects::{Object, Snapshot};
use jiff::Timestamp;

use crate::archive::{self, Section};
use crate::location::Spool;
use crate::moments::{Capture, HookRun};
use crate::stream::Tee;
use crate::tree::{self, Scan, Usage};
use crate::wire::{self, printable};
use crate::{Key, Location, wait};

/// The directories of the data directory whose files a backup holds.
pub(crate) const DIRS: [&str; 2] = ["pki", "manifests"];
const FILE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    pub dir: String,
    pub name: String,
    pub mode: u32,
    pub content: Vec<u8>,
}

/// What a backup takes from the data directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    pub settings: ClusterSettings,
    pub files: Vec<File>,
    pub start: Option<crate::SavedStart>,
}

impl Setup {
    pub fn read(data_dir: &DataDir) -> Result<Self> {
        let settings = coracle_bootstrap::load_settings(data_dir)?;
        if settings.server.is_some() {
            return Err(coracle_bootstrap::Error::Worker(data_dir.root().to_owned()).into());
        }
        let mut files = Vec::new();
        for dir in DIRS {
            let path = data_dir.root().join(dir);
            let entries = match std::fs::read_dir(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.with_context(|| format!("read {}", path.display()))?,
            };
            for entry in entries {
                let entry = entry.with_context(|| format!("read {}", path.display()))?;
                let path = entry.path();
                let name = entry.file_name().to_string_lossy().into_owned();
                // Hidden files are being written, or belong to an editor.
                let Some(file) = path.metadata().ok().filter(|file| file.is_file() && !name.starts_with('.')) else {
                    continue;
                };
                let content = std::fs::File::open(&path).map_err(Into::into).and_then(|mut file| read_file(&mut file));
                let content = content.with_context(|| format!("read {}", path.display()))?;
                files.push(File { dir: dir.to_owned(), name, mode: file.permissions().mode() & 0o777, content });
            }
        }
        files.sort_by(|one, other| (&one.dir, &one.name).cmp(&(&other.dir, &other.name)));
        Ok(Self { settings, files, start: crate::SavedStart::read(data_dir)? })
    }

    /// Returns the content of `pki/encryption.key`, which stays the same for the life of a cluster.
    pub fn cluster_key(&self) -> Result<&str> {
        Ok(std::str::from_utf8(self.pki("encryption.key")?)?)
    }

    pub fn pki(&self, name: &str) -> Result<&[u8]> {
        let file = self.files.iter().find(|file| file.dir == "pki" && file.name == name);
        Ok(&file.with_context(|| format!("pki/{name} is missing"))?.content)
    }

    pub fn write(&self, snapshot: &Snapshot, created: Timestamp, out: &mut archive::Writer<'_>) -> Result<()> {
        self.write_objects(snapshot.revision(), &mut snapshot.objects(), created, out)
    }

    /// Like [`Self::write`], for objects that are encrypted as at rest.
    pub fn write_objects(
        &self,
        revision: u64,
        objects: &mut dyn Iterator<Item = Result<Object>>,
        created: Timestamp,
        out: &mut archive::Writer<'_>,
    ) -> Result<()> {
        let release = env!("CARGO_PKG_VERSION").to_owned();
        let start = self.start.clone().map(Box::new);
        let cluster = Section::Cluster { created, release, revision, start };
        out.add(&cluster, &mut |body| Ok(body.write_all(&coracle_json::to_vec(&self.settings)?)?))?;
        for File { dir, name, mode, content } in &self.files {
            let section = Section::File { dir: dir.clone(), name: name.clone(), mode: *mode };
            out.add(&section, &mut |body| Ok(body.write_all(content)?))?;
        }
        out.add(&Section::Objects {}, &mut |body| {
            for object in &mut *objects {
                archive::put_object(body, &object?)?;
            }
            Ok(())
        })
    }
}

fn read_file(input: &mut dyn Read) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    input.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
    ensure!(content.len() as u64 <= FILE_BYTES_MAX, "a file is larger than {}", human_size(FILE_BYTES_MAX));
    Ok(content)
}

/// What a backup holds. It displays as a few lines for the user.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    pub(crate) created: Timestamp,
    release: String,
    pub(crate) revision: u64,
    pub(crate) setup: Setup,
    objects: usize,
    pub(crate) volumes: BTreeMap<String, Usage>,
    /// By node and name.
    pub(crate) container_volumes: BTreeMap<(String, String), Usage>,
    /// The tags, by the node that they are from.
    pub(crate) images: Vec<(String, Vec<String>)>,
    /// What was left out on purpose.
    pub(crate) omitted: Vec<String>,
    /// What could not be copied.
    pub(crate) failed: Vec<String>,
    /// The images that were copied with a placeholder or a damaged layer.
    pub(crate) bad_images: Vec<String>,
    pub(crate) captures: Option<Vec<Capture>>,
    pub(crate) hooks: Vec<HookRun>,
}

impl Summary {
    /// Reads a file to its end, and fails unless it is whole. Each object is passed to `visit`.
    pub(crate) fn read(
        input: Box<dyn Read + Send + '_>,
        key: Option<&Key>,
        visit: &mut dyn FnMut(Object),
    ) -> Result<Self> {
        let mut summary = Self::default();
        let mut scans = Scans::default();
        archive::read(input, key, &mut |section, body| summary.add(section, body, &mut scans, visit))?;
        summary.volumes = usages(scans.volumes)?;
        summary.container_volumes = usages(scans.container_volumes)?;

        ensure!(summary.objects > 0 && !summary.release.is_empty(), "it holds no cluster");
        summary.setup.cluster_key()?;
        Ok(summary)
    }

    fn add(
        &mut self,
        section: Section,
        body: &mut (dyn Read + Send),
        scans: &mut Scans,
        visit: &mut dyn FnMut(Object),
    ) -> Result<()> {
        match section {
            Section::Cluster { created, release, revision, start } => {
                let settings: coracle_json::Value = coracle_json::from_slice(&read_file(body)?)?;
                ensure!(
                    settings["formatVersion"].as_u64() <= Some(FORMAT_VERSION.into()),
                    "it was written by a newer Coracle, {}: install that release",
                    printable(&release)
                );
                self.setup.settings = coracle_json::from_value(&settings)?;
                self.setup.start = start.map(|start| *start);
                (self.created, self.release, self.revision) = (created, release, revision);
            }
            Section::File { dir, name, mode } => {
                ensure!(
                    DIRS.contains(&dir.as_str()) && tree::is_name(name.as_bytes()),
                    "it has the file {dir:?}/{name:?}"
                );
                self.setup.files.push(File { dir, name, mode: mode & 0o777, content: read_file(body)? });
            }
            Section::Objects {} => archive::read_objects(body, &mut |object| {
                self.objects += 1;
                visit(object);
            })?,
            Section::Volume { name } => add_pass(&mut scans.volumes, name, body)?,
            Section::ContainerVolume { node, name, .. } => add_pass(&mut scans.container_volumes, (node, name), body)?,
            Section::Images { node, tags } => {
                if let Some(bad) = crate::image_check::check(&node, body)? {
                    self.bad_images.extend(bad);
                    self.images.push((node, tags));
                }
            }
            Section::End(gaps) => {
                self.omitted = gaps.omitted;
                self.failed = gaps.failed;
                self.captures = gaps.captures;
                self.hooks = gaps.hooks;
            }
        }
        Ok(())
    }

    /// Returns when the backup was begun.
    #[must_use]
    pub fn taken(&self) -> Timestamp {
        self.created
    }

    /// Returns whether everything that was asked for could be copied.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.failures().next().is_none()
    }

    /// Describes each part that was asked for and is missing or unusable.
    pub(crate) fn failures(&self) -> impl Iterator<Item = &str> {
        self.failed.iter().chain(&self.bad_images).map(String::as_str)
    }

    /// Returns `false` for the sections of what was withdrawn.
    fn has(&self, section: &Section) -> bool {
        match section {
            Section::Volume { name } => self.volumes.contains_key(name),
            Section::ContainerVolume { node, name, .. } => {
                self.container_volumes.contains_key(&(node.clone(), name.clone()))
            }
            Section::Images { node, .. } => self.images.iter().any(|(from, _)| from == node),
            _ => true,
        }
    }
}

/// The volumes of a file that is being read. `None` is one that was withdrawn.
#[derive(Default)]
struct Scans {
    volumes: BTreeMap<String, Option<Scan>>,
    container_volumes: BTreeMap<(String, String), Option<Scan>>,
}

fn add_pass<K: Ord>(scans: &mut BTreeMap<K, Option<Scan>>, key: K, body: &mut dyn Read) -> Result<()> {
    let slot = scans.entry(key).or_insert_with(|| Some(Scan::default()));
    let Some(scan) = slot else { return Ok(()) };

    if let Err(error) = scan.add(body).and_then(|()| wire::expect_end(body)) {
        // What a node sent may be invalid before the place where the writer gave it up.
        if !wire::is_failure(&error) && wire::skip(body).unwrap_or(true) {
            return Err(error.into());
        }
        *slot = None;
    }
    Ok(())
}

fn usages<K: Ord>(scans: BTreeMap<K, Option<Scan>>) -> Result<BTreeMap<K, Usage>> {
    let kept = scans.into_iter().filter_map(|(key, scan)| Some((key, scan?)));
    kept.map(|(key, scan)| Ok((key, scan.usage().context("a volume lacks its last pass")?))).collect()
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = printable(&self.setup.settings.node_name);
        let release = printable(&self.release);
        let bytes = self.volumes.values().map(|usage| usage.bytes).sum();
        writeln!(f, "  Taken:    {:.0} on {node}, by Coracle {release}", self.created)?;
        writeln!(f, "  Objects:  {}", self.objects)?;
        writeln!(f, "  Volumes:  {} ({})", self.volumes.len(), human_size(bytes))?;
        if !self.container_volumes.is_empty() {
            let bytes = self.container_volumes.values().map(|usage| usage.bytes).sum();
            writeln!(f, "            and {} of containers ({})", self.container_volumes.len(), human_size(bytes))?;
        }
        write!(f, "  Images:   {}", self.images.iter().map(|(_, tags)| tags.len()).sum::<usize>())?;

        for capture in self.captures.iter().flatten().filter(|capture| capture.apart_because.is_none()) {
            write!(f, "\n  Paused:   all pods of {} together", printable(&capture.owner))?;
        }
        self.moment_warnings(None).iter().try_for_each(|line| write!(f, "\n  Warning:  {line}"))?;

        let of_containers = self.container_volumes.iter().map(|((_, name), usage)| (name, usage));
        for (name, usage) in self.volumes.iter().chain(of_containers).filter(|(_, usage)| usage.devices > 0) {
            write!(f, "\n  Left out: {} device files in volume {}", usage.devices, printable(name))?;
        }
        for file in self.setup.start.iter().flat_map(|start| &start.missing) {
            write!(f, "\n  Left out: a file of the settings, {}", printable(file))?;
        }
        self.omitted.iter().try_for_each(|what| write!(f, "\n  Left out: {}", printable(what)))?;
        self.failures().try_for_each(|what| write!(f, "\n  Failed:   {}", printable(what)))
    }
}

/// A backup that has been read to its end and found whole.
#[derive(Debug)]
pub struct Backup {
    pub(crate) location: Location,
    /// The copy of a backup that came through a pipe.
    spool: Option<Spool>,
    key: Option<Key>,
    pub(crate) summary: Summary,
    /// Encrypted as at rest.
    pub(crate) objects: Vec<Object>,
}

impl Backup {
    /// Reads a backup file, a stream, the newest in a directory of automatic backups, or a backup directory.
    pub fn open(location: &Location, key: Option<&Key>) -> Result<Self> {
        Self::read(location, key, location.is_pipe().then(Spool::create).transpose()?)
    }

    /// Like [`Self::open`], for a caller that restores no volumes or images. It keeps no copy of a stream.
    pub fn open_once(location: &Location, key: Option<&Key>) -> Result<Self> {
        Self::read(location, key, None)
    }

    fn read(location: &Location, key: Option<&Key>, mut spool: Option<Spool>) -> Result<Self> {
        if let Some(dir) = location.path().map(DataDir::new).filter(DataDir::exists) {
            ensure!(key.is_none(), "the backup directory {location} is not encrypted: omit --backup-key-file");
            return Self::of_directory(location, &dir);
        }
        let location = if location.is_dir() { crate::retention::newest_in(location)? } else { location.clone() };
        let mut objects = Vec::new();
        let summary = location.open().and_then(|input| match &mut spool {
            Some(spool) => Summary::read(Box::new(Tee::new(input, spool)), key, &mut |object| objects.push(object)),
            None => Summary::read(input, key, &mut |object| objects.push(object)),
        });
        let article = if location.is_standard() { "" } else { "the backup " };
        let summary = summary.with_context(|| format!("cannot use {article}{location}"))?;

        spool.iter_mut().try_for_each(Spool::flush)?;
        Ok(Self { location, spool, key: key.cloned(), summary, objects })
    }

    fn of_directory(location: &Location, dir: &DataDir) -> Result<Self> {
        let setup = Setup::read(dir)?;
        let snapshot = wait(Snapshot::read(dir))?;
        let objects = snapshot.objects().collect::<Result<Vec<_>>>()?;
        let summary = Summary {
            created: dir.settings().metadata()?.modified()?.try_into()?,
            release: "(a directory does not record the release)".to_owned(),
            revision: snapshot.revision(),
            setup,
            objects: objects.len(),
            ..Summary::default()
        };
        Ok(Self { location: location.clone(), spool: None, key: None, summary, objects })
    }

    /// Returns the file that was read.
    #[must_use]
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Returns what the backup holds.
    #[must_use]
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Reads the file again, for its volumes and images.
    pub(crate) fn read_again(
        &self,
        visit: &mut dyn FnMut(Section, &mut (dyn Read + Send)) -> Result<()>,
    ) -> Result<()> {
        let input = self.spool.as_ref().map_or_else(|| self.location.open(), Spool::open)?;
        archive::read(input, self.key.as_ref(), &mut |section, body| {
            if let Section::Cluster { created, .. } = section {
                ensure!(created == self.summary.created, "{} was replaced while it was read", self.location);
            }
            if self.summary.has(&section) { visit(section, body) } else { Ok(()) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_withdrawn_volume_leaves_the_others_readable() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let section = |name: &str| Section::Volume { name: name.to_owned() };
        let mut file = Vec::new();
        let mut out = archive::Writer::new(&mut file, None, crate::envelope::VERSION)?;
        let mut garbage =
            |body: &mut dyn std::io::Write| body.write_all(&vec![0xff; 1 << 20]).and(Err(wire::truncated()));
        out.try_add(&section("invalid"), &mut garbage)?.expect_err("given up");
        for name in ["good", "torn"] {
            out.try_add(&section(name), &mut |body| tree::pack(dir.path(), body))??;
        }
        out.withdraw(&section("torn"))?;
        out.finish(archive::Gaps { failed: vec!["x".repeat(2000)], ..Default::default() })?;

        let mut summary = Summary::default();
        let mut scans = Scans::default();
        archive::read(Box::new(&file[..]), None, &mut |section, body| {
            summary.add(section, body, &mut scans, &mut drop)
        })?;
        assert_eq!(Vec::from_iter(usages(scans.volumes)?.into_keys()), ["good"]);
        assert!(!summary.is_complete() && summary.failed[0].len() == 1000);
        Ok(())
    }
}
