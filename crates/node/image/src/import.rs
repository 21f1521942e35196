//! Builds images from in-memory content and local files.

use std::fs::File;
use std::path::{Path, PathBuf};

use coracle_host::Context;

use crate::digest::{Hasher, Hashing};
use crate::manifest::{Descriptor, ImageConfig, Manifest, OCI_CONFIG, OCI_LAYER, OCI_MANIFEST, RootFs};
use crate::store::to_json;
use crate::{Digest, ImageRecord, ImageStore, ProcessConfig, Reference, Result};

/// A file of a new image.
#[derive(Debug, Clone)]
pub struct NewFile {
    /// Relative to the root, such as `bin/app`.
    pub path: String,
    /// The permission bits, such as `0o644`.
    pub mode: u32,
    /// The type of the file, and what it holds.
    pub content: NewContent,
}

/// The content of a file in a new image.
#[derive(Debug, Clone)]
pub enum NewContent {
    /// A regular file with these bytes.
    Bytes(Vec<u8>),
    /// A copy of a local file.
    CopyOf(PathBuf),
    /// A symlink to this target.
    Link(String),
    /// A directory.
    Folder,
}

impl ImageStore {
    /// Builds a single-layer image. The same files produce the same image. Blocks.
    pub fn import_single_layer(&self, name: &str, files: &[NewFile], config: ProcessConfig) -> Result<ImageRecord> {
        let name = Reference::parse(name)?;
        let _guard = self.pause_collection()?;
        let archive = self.temporary("import");
        let (layer, size) = write_archive(files, archive.path())?;
        let config = ImageConfig {
            architecture: coracle_host::info::architecture().to_owned(),
            os: "linux".to_owned(),
            config,
            rootfs: RootFs { kind: "layers".to_owned(), diff_ids: vec![layer.clone()] },
            ..ImageConfig::default()
        };
        let config = to_json(&config)?;
        let chain = self.layer_chain(&Digest::of(&config), vec![layer.clone()])?;
        if !self.has_layer(&chain.ids[0]) || !self.has_blob(&layer) {
            let opened = File::open(archive.path()).context(|| format!("open {}", archive.path().display()))?;
            self.put_layer(opened, &chain, 0)?;
            self.adopt_blob(archive.path(), &layer)?;
        }
        let manifest = manifest_of(&config, vec![Descriptor::new(OCI_LAYER, layer, size)])?;
        let by_digest = Reference { tag: None, digest: Some(Digest::of(&manifest)), ..name.clone() };
        self.register(&manifest, &config, &chain, &[name.clone(), by_digest], false)
    }
}

/// Serializes the manifest for a configuration and its layers.
pub(crate) fn manifest_of(config: &[u8], layers: Vec<Descriptor>) -> Result<Vec<u8>> {
    let config = Descriptor::new(OCI_CONFIG, Digest::of(config), config.len() as u64);
    to_json(&Manifest { schema_version: 2, media_type: OCI_MANIFEST.to_owned(), config, layers })
}

fn write_archive(files: &[NewFile], path: &Path) -> Result<(Digest, u64)> {
    let action = || format!("write {}", path.display());
    let file = File::create(path).context(action)?;
    let mut builder = tar::Builder::new(Hashing::new(file, Hasher::default()));
    for file in files {
        append(&mut builder, file)?;
    }
    let writer = builder.into_inner().context(action)?;
    Ok((writer.hasher.finish(), writer.bytes))
}

fn append(builder: &mut tar::Builder<Hashing<File>>, file: &NewFile) -> Result<()> {
    let action = || format!("add {} to an image", file.path);
    let mut header = tar::Header::new_gnu();
    header.set_mode(file.mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(0);
    let result = match &file.content {
        NewContent::Bytes(bytes) => {
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(bytes.len() as u64);
            builder.append_data(&mut header, &file.path, bytes.as_slice())
        }
        NewContent::CopyOf(source) => {
            let opened = File::open(source).context(|| format!("open {}", source.display()))?;
            header.set_entry_type(tar::EntryType::Regular);
            header.set_size(opened.metadata().context(action)?.len());
            builder.append_data(&mut header, &file.path, opened)
        }
        NewContent::Link(target) => {
            header.set_entry_type(tar::EntryType::Symlink);
            builder.append_link(&mut header, &file.path, target)
        }
        NewContent::Folder => {
            header.set_entry_type(tar::EntryType::Directory);
            builder.append_data(&mut header, &file.path, std::io::empty())
        }
    };
    Ok(result.context(action)?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Config;

    fn file(path: &str, content: &str) -> NewFile {
        NewFile { path: path.into(), mode: 0o755, content: NewContent::Bytes(content.into()) }
    }

    #[test]
    fn claims_protect_only_their_layers() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
        let import = |name: &str| {
            let record = store.import_single_layer(name, &[file("app", name)], ProcessConfig::default()).unwrap();
            store.remove(name).unwrap();
            record.layers
        };
        let (claimed, old) = (import("claimed:1"), import("old:1"));
        let claim = store.claim(&claimed);
        assert!(store.collect(BTreeSet::new).unwrap() > 0);
        assert!(store.has_layer(&claimed[0]) && !store.has_layer(&old[0]));
        // Simulates a container that is created from the layers too late to be reported as using them.
        let in_use = || {
            drop(claim);
            BTreeSet::new()
        };
        store.collect(in_use).unwrap();
        assert!(store.has_layer(&claimed[0]));
        store.collect(BTreeSet::new).unwrap();
        assert!(!store.has_layer(&claimed[0]));
        assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
    }

    #[test]
    fn imports_finds_and_removes_images() {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
        let config = ProcessConfig { cmd: vec!["/app".into()], ..ProcessConfig::default() };
        let files =
            [file("app", "text"), NewFile { path: "l".into(), mode: 0o777, content: NewContent::Link("app".into()) }];
        let record = store.import_single_layer("demo:1", &files, config.clone()).unwrap();
        let again = store.import_single_layer("demo:2", &files, config).unwrap();
        assert_eq!(record.id, again.id);
        let layers = store.layer_dirs(&record.layers);
        let usage = store.usage();
        assert!(usage.0 > 0 && usage.1 > 3, "{usage:?}");
        assert_eq!(store.usage(), usage);
        assert_eq!(std::fs::read_to_string(layers[0].join("l")).unwrap(), "text");
        drop(store);

        let store = ImageStore::open(Config { dir: dir.path().into(), ..Config::default() }).unwrap();
        assert_eq!(store.image_config(&record.id).unwrap().config.cmd, ["/app"]);
        for name in ["demo:1", "docker.io/library/demo:2", record.id.as_str(), record.id.hex()] {
            assert!(store.find(name).is_some(), "{name}");
        }
        store.remove("demo:1").unwrap();
        assert!(store.find("demo:1").is_none() && store.find("demo:2").is_some());
        store.remove("demo:2").unwrap();
        assert_eq!(store.list(), vec![]);
        assert!(store.collect(|| record.layers.iter().cloned().collect()).unwrap() > 0);
        assert!(layers[0].exists());
        store.collect(BTreeSet::new).unwrap();
        assert!(!layers[0].exists());
        store.remove("demo:2").unwrap();
    }
}
