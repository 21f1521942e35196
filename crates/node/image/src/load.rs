//! Loads images from OCI layouts and `docker save` archives, as directories or tar files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use coracle_host::{Context, fs as host_fs};
use serde::Deserialize;

use crate::archive::{Kind, Reader, unreadable};
use crate::compression::{decompress, layer_media_type};
use crate::import::manifest_of;
use crate::manifest::{Descriptor, Document, INDEX_DEPTH_MAX, Index, LAYERS_MAX, Manifest};
use crate::naming::Naming;
use crate::store::{DOCUMENT_BYTES_MAX, LayerChain};
use crate::{BadImage, Digest, Error, ImageConfig, ImageRecord, ImageStore, Reference, Result, go_json, layer};

pub(crate) const ARCHIVE_ENTRIES_MAX: usize = 100_000;
const UNKNOWN_FORMAT: &str = "neither an OCI layout nor an archive of `docker save`";

/// An entry of the `manifest.json` that `docker save` writes.
#[derive(Deserialize)]
pub(crate) struct SavedImage {
    pub config: String,
    #[serde(default, rename = "RepoTags")]
    repo_tags: Vec<String>,
    #[serde(default)]
    pub layers: Vec<String>,
}

impl SavedImage {
    /// Returns how messages name the image.
    pub fn name(&self) -> String {
        if self.repo_tags.is_empty() { self.config.clone() } else { self.repo_tags.join(", ") }
    }
}

/// The result for each image of an archive, in its order.
type Outcomes = Vec<std::result::Result<ImageRecord, BadImage>>;

impl ImageStore {
    /// Loads all images of a directory or a plain, gzip or zstd archive. Blocks.
    ///
    /// `name` replaces the names in the source; if it has no tag, the images keep theirs. An image with a bare tag, as
    /// `skopeo copy ... oci:web:1.0` writes it, is named after the source. The records are returned in order, each
    /// with only the tags that this call gave it, if any.
    pub fn load(&self, source: &Path, name: Option<&str>) -> Result<Vec<ImageRecord>> {
        let naming = Naming::new(source, name)?;
        let action = format!("load {}", source.display());
        let _guard = self.pause_collection()?;
        if source.is_dir() {
            return self.load_dir(source, &naming).and_then(all_loaded).map_err(|error| error.during(&action));
        }
        let archive = File::open(source).context(|| format!("open {}", source.display()))?;
        self.load_archive(archive, &naming).and_then(all_loaded).map_err(|error| error.during(&action))
    }

    /// Like [`Self::load`], for an archive that has no file name.
    pub fn load_stream(&self, archive: impl Read + Send, name: Option<&str>) -> Result<Vec<ImageRecord>> {
        let _guard = self.pause_collection()?;
        self.load_archive(archive, &Naming::new(Path::new(""), name)?).and_then(all_loaded)
    }

    /// Like [`Self::load_stream`], with a result for each image. Fails only if the archive as a whole is unusable.
    pub fn load_each(&self, archive: &mut (dyn Read + Send)) -> Result<Outcomes> {
        let _guard = self.pause_collection()?;
        self.load_archive(archive, &Naming::new(Path::new(""), None)?)
    }

    fn load_archive(&self, archive: impl Read + Send, naming: &Naming) -> Result<Outcomes> {
        let dir = self.temporary("load");
        extract(decompress(archive)?, dir.path())?;
        self.load_dir(dir.path(), naming)
    }

    fn load_dir(&self, dir: &Path, naming: &Naming) -> Result<Outcomes> {
        // Docker and containerd write both files, and only this one has the full names in all their versions.
        if dir.join("manifest.json").is_file() {
            return self.load_saved(dir, naming);
        }
        match (dir.join("index.json").is_file(), dir.join("blobs").is_dir()) {
            (true, _) => self.load_layout(dir, naming),
            (false, true) => Err(Error::Corrupt("it has layers but no index: it is truncated or incomplete".into())),
            (false, false) => Err(Error::Corrupt(UNKNOWN_FORMAT.into())),
        }
    }

    fn load_layout(&self, dir: &Path, naming: &Naming) -> Result<Outcomes> {
        let index: Index = parse_index(&read_document(dir, "index.json")?)?;
        index.select(|_| true)?;
        // Entries that differ only in their platform are variants of one image.
        let is_outranked = |entry: &Descriptor| {
            let mut variants = index.manifests.iter().filter(|other| other.annotations == entry.annotations);
            entry.platform.is_some() && variants.any(|other| other.rank().is_some() && other.rank() < entry.rank())
        };
        let (entries, skipped): (Vec<_>, Vec<_>) =
            index.manifests.iter().partition(|entry| entry.rank().is_some() && !is_outranked(entry));
        for entry in skipped {
            tracing::info!(digest = %entry.digest, "skipping an attestation or an image for another platform");
        }
        let names: Vec<_> = entries.iter().map(|entry| naming.for_annotations(&entry.annotations)).collect();
        naming.check_distinct(names.iter().flatten())?;
        Ok(load_in_any_order(entries.len(), &|index| {
            let loaded = self.load_layout_image(dir, entries[index], names[index].clone());
            loaded.map_err(|error| BadImage { name: entries[index].digest.to_string(), error })
        }))
    }

    fn load_layout_image(&self, dir: &Path, entry: &Descriptor, name: Option<Reference>) -> Result<ImageRecord> {
        let (bytes, manifest) = platform_manifest(dir, entry.clone())?;
        let config = read_blob(dir, &manifest.config)?;
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        let layers = manifest.filesystem_layers(diff_ids.len())?;
        let chain = self.layer_chain(&Digest::of(&config), diff_ids)?;
        let mut archives = Vec::new();
        for (index, layer) in layers.iter().enumerate() {
            let store_archive = || {
                if self.has_layer(&chain.ids[index]) && self.has_blob(&layer.digest) {
                    return Ok((layer.digest.clone(), self.archive_size(&layer.digest)?));
                }
                self.copy_blob(open_blob(dir, layer)?, Some(&layer.digest))
            };
            archives.push(self.load_layer(&store_archive, &chain, index)?);
        }
        if !archives.iter().map(|it| &it.digest).eq(layers.iter().map(|it| &it.digest)) {
            let record = self.register(&manifest.with_layers(&archives)?, &config, &chain, name.as_slice(), false)?;
            return Ok(retain_tags(record, name.as_slice()));
        }

        for layer in manifest.layers.iter().filter(|layer| !self.has_blob(&layer.digest)) {
            // Only file system layers must be present.
            if let Ok(content) = open_blob(dir, layer) {
                self.copy_blob(content, Some(&layer.digest))?;
            }
        }
        let by_digest = name.clone().map(|name| Reference { tag: None, digest: Some(entry.digest.clone()), ..name });
        let names: Vec<_> = by_digest.into_iter().chain(name).collect();
        Ok(retain_tags(self.register(&bytes, &config, &chain, &names, false)?, &names))
    }

    fn load_saved(&self, dir: &Path, naming: &Naming) -> Result<Outcomes> {
        let images: Vec<SavedImage> = parse_index(&read_document(dir, "manifest.json")?)?;
        let names = images.iter().map(|image| naming.for_tags(&image.repo_tags)).collect::<Result<Vec<_>>>()?;
        naming.check_distinct(names.iter().flatten())?;
        Ok(load_in_any_order(images.len(), &|index| {
            let loaded = self.load_saved_image(dir, &images[index], &names[index]);
            loaded.map_err(|error| BadImage { name: images[index].name(), error })
        }))
    }

    fn load_saved_image(&self, dir: &Path, image: &SavedImage, names: &[Reference]) -> Result<ImageRecord> {
        let config = read_document(dir, &image.config)?;
        check_named_digest(&image.config, &config)?;
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        if diff_ids.len() != image.layers.len() || diff_ids.len() > LAYERS_MAX {
            return Err(Error::Corrupt(format!("image {} has the wrong number of layers", image.config)));
        }
        let chain = self.layer_chain(&Digest::of(&config), diff_ids)?;
        let mut layers = Vec::new();
        for (index, path) in image.layers.iter().enumerate() {
            let store_archive = || {
                if path.is_empty() {
                    let diff_id = &chain.diff_ids[index];
                    return Err(Error::Corrupt(format!("layer {diff_id} is neither in the archive nor in the store")));
                }
                self.copy_blob(open_inside(dir, path)?, named_digest(path).as_ref())
            };
            layers.push(self.load_layer(&store_archive, &chain, index)?);
        }
        let mut all_names = names.to_vec();
        let manifest = match original_manifest(dir, &Digest::of(&config), &layers) {
            Some(manifest) => {
                let digest = Some(Digest::of(&manifest));
                all_names.extend(names.iter().map(|name| Reference {
                    tag: None,
                    digest: digest.clone(),
                    ..name.clone()
                }));
                manifest
            }
            None => manifest_of(&config, layers)?,
        };
        Ok(retain_tags(self.register(&manifest, &config, &chain, &all_names, false)?, names))
    }

    /// Unpacks a layer from the blob whose digest and size `store_blob` returns. As in Docker, the source need not
    /// have a layer that the store has.
    fn load_layer(
        &self,
        store_blob: &dyn Fn() -> Result<(Digest, u64)>,
        chain: &LayerChain,
        index: usize,
    ) -> Result<Descriptor> {
        let id = &chain.ids[index];
        let diff_id = &chain.diff_ids[index];
        let store_archive = || {
            let (digest, size) = store_blob()?;
            Result::Ok(Descriptor::new(layer_media_type(self.open_blob(&digest)?)?, digest, size))
        };

        if !self.has_layer(id) {
            // The archive that is verified must be the one that the image gets.
            let archive = store_archive()?;
            self.unpack_layer(self.open_blob(&archive.digest)?, chain, index, &|_| Ok(()))?;
            return Ok(archive);
        }
        let own = store_archive().and_then(|it| self.check_archive(&it.digest, id, diff_id).map(|()| it));
        own.or_else(|error| self.stored_archives(id, diff_id).next().ok_or(error))
    }
}

/// Loads `count` images. An image with placeholders gets a second attempt if a later image may be its base.
fn load_in_any_order(count: usize, load: &dyn Fn(usize) -> std::result::Result<ImageRecord, BadImage>) -> Outcomes {
    let mut outcomes: Outcomes = (0..count).map(load).collect();
    let last_loaded = outcomes.iter().rposition(|outcome| outcome.is_ok()).unwrap_or(0);
    for (index, outcome) in outcomes.iter_mut().enumerate().take(last_loaded).filter(|(_, outcome)| outcome.is_err()) {
        *outcome = load(index);
    }
    outcomes
}

fn all_loaded(outcomes: Outcomes) -> Result<Vec<ImageRecord>> {
    let has_several = outcomes.len() > 1;
    let explain =
        |bad: BadImage| if has_several { bad.error.during(&format!("image {}", bad.name)) } else { bad.error };
    outcomes.into_iter().map(|outcome| outcome.map_err(explain)).collect()
}

/// Returns the manifest of an image in a `docker save` archive that is an OCI layout too, so that it keeps its digest.
fn original_manifest(dir: &Path, config: &Digest, layers: &[Descriptor]) -> Option<Vec<u8>> {
    let index: Index = parse_index(&read_document(dir, "index.json").ok()?).ok()?;
    let mut manifests = index.manifests.into_iter().filter_map(|entry| platform_manifest(dir, entry).ok());
    let has_layers = |it: &Manifest| it.layers.iter().map(|it| &it.digest).eq(layers.iter().map(|it| &it.digest));
    manifests.find(|(_, manifest)| manifest.config.digest == *config && has_layers(manifest)).map(|(bytes, _)| bytes)
}

fn open_blob(dir: &Path, descriptor: &Descriptor) -> Result<Box<dyn Read + Send>> {
    Ok(match descriptor.inline_content() {
        Some(content) => Box::new(std::io::Cursor::new(content)),
        None => Box::new(open_inside(dir, &blob_path(&descriptor.digest))?),
    })
}

/// Follows indexes to the manifest for this machine. An export may hold only some of the platforms that it lists.
fn platform_manifest(dir: &Path, mut entry: Descriptor) -> Result<(Vec<u8>, Manifest)> {
    for _ in 0..INDEX_DEPTH_MAX {
        let bytes = read_blob(dir, &entry)?;
        let is_present = |entry: &Descriptor| open_inside(dir, &blob_path(&entry.digest)).is_ok();
        match Document::parse(&bytes)? {
            Document::Manifest(manifest) => return Ok((bytes, *manifest)),
            Document::Index(index) => entry = index.select(is_present).or_else(|_| index.select(|_| true))?.clone(),
        }
    }
    Err(Error::Corrupt("image indexes are nested too deeply".into()))
}

/// Keeps only those tags of a record that are among `names`, unless none is.
fn retain_tags(mut record: ImageRecord, names: &[Reference]) -> ImageRecord {
    let names: BTreeSet<String> = names.iter().map(ToString::to_string).collect();
    if !record.tags.is_disjoint(&names) {
        record.tags.retain(|tag| names.contains(tag));
    }
    record
}

pub(crate) fn blob_path(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.algorithm(), digest.hex())
}

fn read_blob(dir: &Path, descriptor: &Descriptor) -> Result<Vec<u8>> {
    let digest = &descriptor.digest;
    let content = descriptor.inline_content().map_or_else(|| read_document(dir, &blob_path(digest)), Ok)?;
    check_digest(digest, &content)?;
    Ok(content)
}

/// Returns the digest whose [`blob_path`] is `path`. The paths of Docker's older format promise nothing.
pub(crate) fn named_digest(path: &str) -> Option<Digest> {
    let name = path.trim_start_matches(['.', '/']).strip_prefix("blobs/")?;
    Digest::parse(&name.replace('/', ":")).ok()
}

/// Fails if `path` is the [`blob_path`] of other content.
pub(crate) fn check_named_digest(path: &str, content: &[u8]) -> Result<()> {
    named_digest(path).map_or(Ok(()), |digest| check_digest(&digest, content))
}

fn check_digest(digest: &Digest, content: &[u8]) -> Result<()> {
    if !digest.matches(content) {
        return Err(Error::Corrupt(format!("blob {digest} does not match its digest")));
    }
    Ok(())
}

/// Opens a file with `dir` as the root, so that symlinks cannot lead out of it.
fn open_inside(dir: &Path, path: &str) -> Result<File> {
    let root = host_fs::open_dir(dir)?;
    Ok(host_fs::open_in_root(root, Path::new(path), rustix::fs::OFlags::RDONLY, 0)?.into())
}

fn read_document(dir: &Path, path: &str) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    let file = open_inside(dir, path)?;
    file.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut content).context(|| format!("read {path}"))?;
    if content.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(Error::TooLarge(format!("{path} is larger than {DOCUMENT_BYTES_MAX} bytes")));
    }
    Ok(content)
}

pub(crate) fn parse_index<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    go_json::decode(bytes).map_err(|error| Error::Corrupt(format!("unreadable index: {error}")))
}

/// Writes the files of an archive to `dir`. Hard links become symlinks, which [`open_inside`] resolves.
fn extract(archive: impl Read, dir: &Path) -> Result<()> {
    let create_dir = |path: &Path| std::fs::create_dir_all(path).context(|| format!("create {}", path.display()));
    create_dir(dir)?;
    let archive = std::io::BufReader::with_capacity(crate::compression::BUFFER_BYTES, archive);
    let mut reader = Reader::new(archive);
    let mut links = BTreeMap::<PathBuf, PathBuf>::new();
    for count in 0.. {
        let entry = reader.next_entry().map_err(|error| match error.raw_os_error() {
            None if count == 0 && error.kind() != ErrorKind::UnexpectedEof => Error::Corrupt(UNKNOWN_FORMAT.into()),
            _ => unreadable(error),
        })?;
        let Some(entry) = entry else { break };
        if count >= ARCHIVE_ENTRIES_MAX {
            return Err(Error::TooLarge(format!("archive has more than {ARCHIVE_ENTRIES_MAX} files")));
        }
        let relative = layer::clean(&entry.path)?;
        let Some(parent) = relative.parent() else { continue };
        create_dir(&dir.join(parent))?;
        let path = dir.join(&relative);
        match entry.kind {
            Kind::Directory => create_dir(&path)?,
            Kind::File => {
                let action = || format!("write {}", path.display());
                reader.copy_to(&mut File::create(&path).context(action)?, action)?;
            }
            Kind::Symlink => _ = links.insert(path, OsStr::from_bytes(&entry.link_target).into()),
            Kind::HardLink => _ = links.insert(path, Path::new("/").join(layer::clean(&entry.link_target)?)),
            Kind::CharDevice | Kind::BlockDevice | Kind::Fifo => {}
        }
    }
    // Symlinks come last, when all their parents are real directories, so that nothing is written through one.
    for (path, target) in links {
        std::os::unix::fs::symlink(target, &path).context(|| format!("link {}", path.display()))?;
    }
    Ok(())
}
