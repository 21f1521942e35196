//! Writes the sections that every backup has, and reads a whole file to verify it and learn what it holds.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::{ClusterSettings, DataDir, FORMAT_VERSION};
use coracle_format::human_size;
use coracle_storage::objects::{Object, Snapshot};
use jiff::Timestamp;

use crate::archive::{self, Section};
use crate::tree::{self, Usage};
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
                let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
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
        Ok(Self { settings, files })
    }

    /// Returns the content of `pki/encryption.key`, which stays the same for the life of a cluster.
    pub fn cluster_key(&self) -> Result<&str> {
        let file = self.files.iter().find(|file| file.dir == "pki" && file.name == "encryption.key");
        Ok(std::str::from_utf8(&file.context("pki/encryption.key is missing")?.content)?)
    }

    pub fn write(&self, snapshot: &Snapshot, created: Timestamp, out: &mut archive::Writer<'_>) -> Result<()> {
        let release = env!("CARGO_PKG_VERSION").to_owned();
        let cluster = Section::Cluster { created, release, revision: snapshot.revision() };
        out.add(&cluster, &mut |body| Ok(body.write_all(&coracle_json::to_vec(&self.settings)?)?))?;
        for File { dir, name, mode, content } in &self.files {
            let section = Section::File { dir: dir.clone(), name: name.clone(), mode: *mode };
            out.add(&section, &mut |body| Ok(body.write_all(content)?))?;
        }
        out.add(&Section::Objects {}, &mut |body| {
            snapshot.objects().try_for_each(|object| Ok(archive::put_object(body, &object?)?))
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
    /// The tags, by the node that they are from.
    pub(crate) images: Vec<(String, Vec<String>)>,
    omitted: Vec<String>,
}

impl Summary {
    /// Reads a file to its end, and fails unless it is whole. Each object is passed to `visit`.
    pub(crate) fn read(
        input: Box<dyn Read + Send + '_>,
        key: Option<&Key>,
        visit: &mut dyn FnMut(Object),
    ) -> Result<Self> {
        let mut summary = Self::default();
        archive::read(input, key, &mut |section, body| summary.add(section, body, visit))?;
        ensure!(summary.objects > 0 && !summary.release.is_empty(), "it holds no cluster");
        summary.setup.cluster_key()?;
        Ok(summary)
    }

    fn add(&mut self, section: Section, body: &mut dyn Read, visit: &mut dyn FnMut(Object)) -> Result<()> {
        match section {
            Section::Cluster { created, release, revision } => {
                let settings: coracle_json::Value = coracle_json::from_slice(&read_file(body)?)?;
                ensure!(
                    settings["formatVersion"].as_u64() <= Some(FORMAT_VERSION.into()),
                    "it was written by a newer Coracle, {}: install that release",
                    printable(&release)
                );
                self.setup.settings = coracle_json::from_value(&settings)?;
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
            Section::Volume { name } => {
                self.volumes.insert(name, tree::scan(body)?);
                wire::expect_end(body)?;
            }
            Section::Images { node, tags } => self.images.push((node, tags)),
            Section::End { omitted } => self.omitted = omitted,
        }
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, release) = (printable(&self.setup.settings.node_name), printable(&self.release));
        let bytes = self.volumes.values().map(|usage| usage.bytes).sum();
        writeln!(f, "  Taken:    {:.0} on {node}, by Coracle {release}", self.created)?;
        writeln!(f, "  Objects:  {}", self.objects)?;
        writeln!(f, "  Volumes:  {} ({})", self.volumes.len(), human_size(bytes))?;
        write!(f, "  Images:   {}", self.images.iter().map(|(_, tags)| tags.len()).sum::<usize>())?;
        for (name, usage) in self.volumes.iter().filter(|(_, usage)| usage.devices > 0) {
            write!(f, "\n  Left out: {} device files in volume {}", usage.devices, printable(name))?;
        }
        self.omitted.iter().try_for_each(|what| write!(f, "\n  Left out: {}", printable(what)))
    }
}

/// A backup that has been read to its end and found whole.
#[derive(Debug)]
pub struct Backup {
    pub(crate) location: Location,
    key: Option<Key>,
    pub(crate) summary: Summary,
    /// Encrypted as at rest.
    pub(crate) objects: Vec<Object>,
}

impl Backup {
    /// Reads a backup file, the newest in a directory of automatic backups, or a backup directory.
    pub fn open(location: &Location, key: Option<&Key>) -> Result<Self> {
        if let Some(dir) = location.path().map(DataDir::new).filter(DataDir::exists) {
            ensure!(key.is_none(), "the backup directory {location} is not encrypted: omit --backup-key-file");
            return Self::of_directory(location, &dir);
        }
        let location = if location.is_dir() { crate::retention::newest_in(location)? } else { location.clone() };
        let mut objects = Vec::new();
        let summary = location.open().and_then(|input| Summary::read(input, key, &mut |object| objects.push(object)));
        let summary = summary.with_context(|| format!("cannot use the backup {location}"))?;
        Ok(Self { location, key: key.cloned(), summary, objects })
    }

    fn of_directory(location: &Location, dir: &DataDir) -> Result<Self> {
        let (setup, snapshot) = (Setup::read(dir)?, wait(Snapshot::read(dir))?);
        let objects = snapshot.objects().collect::<Result<Vec<_>>>()?;
        let summary = Summary {
            created: dir.settings().metadata()?.modified()?.try_into()?,
            release: "(a directory does not record the release)".to_owned(),
            revision: snapshot.revision(),
            setup,
            objects: objects.len(),
            ..Summary::default()
        };
        Ok(Self { location: location.clone(), key: None, summary, objects })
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
        archive::read(self.location.open()?, self.key.as_ref(), &mut |section, body| {
            if let Section::Cluster { created, .. } = section {
                ensure!(created == self.summary.created, "{} was replaced while it was read", self.location);
            }
            visit(section, body)
        })
    }
}
