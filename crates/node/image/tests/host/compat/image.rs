//! Builds layers and images byte by byte, including forms that no tool writes on request.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use coracle_image::Digest;
use coracle_json::{Value, json};
use tar::{EntryType, Header};

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// A tar archive without its trailer.
#[derive(Clone, Default)]
pub struct Tar(pub Vec<u8>);

impl Tar {
    /// Appends an entry. `adjust` may change its header.
    pub fn entry(mut self, kind: u8, path: impl AsRef<[u8]>, data: &[u8], adjust: impl FnOnce(&mut Header)) -> Self {
        let mut header = Header::new_ustar();
        header.as_old_mut().name[..path.as_ref().len()].copy_from_slice(path.as_ref());
        header.as_old_mut().linkflag = [kind];
        header.set_size(data.len() as u64);
        header.set_mode(0o755);
        header.set_mtime(1_000_000);
        adjust(&mut header);
        header.set_cksum();
        self.0.extend([header.as_bytes().as_slice(), data].concat());
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub fn file(self, path: impl AsRef<[u8]>, content: &str) -> Self {
        self.entry(b'0', path, content.as_bytes(), |_| {})
    }

    pub fn dir(self, path: &str, mode: u32, owner: u64) -> Self {
        self.entry(b'5', path, b"", owned(mode, owner))
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.entry(b'2', path, b"", |header| header.set_link_name_literal(target).unwrap())
    }

    pub fn link(self, path: &str, target: &str) -> Self {
        self.entry(b'1', path, b"", |header| header.set_link_name_literal(target).unwrap())
    }

    /// Appends a PAX header for the next entry.
    pub fn pax(self, records: &[(&str, &[u8])]) -> Self {
        let mut data = Vec::new();
        for (key, value) in records {
            let rest = key.len() + value.len() + 3;
            let length = (rest..).find(|length| rest + length.to_string().len() == *length).unwrap();
            data.extend([format!("{length} {key}=").as_bytes(), value, b"\n"].concat());
        }
        self.entry(EntryType::XHeader.as_byte(), "pax", &data, |_| {})
    }

    pub fn end(self) -> Vec<u8> {
        [self.0, vec![0; 1024]].concat()
    }
}

pub fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

pub fn owned(mode: u32, owner: u64) -> impl FnOnce(&mut Header) {
    move |header| {
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner + 1);
    }
}

/// The blobs of an image by digest, and the descriptor of its root.
#[derive(Clone, Default)]
pub struct Image {
    pub blobs: BTreeMap<String, Vec<u8>>,
    pub root: Value,
}

impl Image {
    pub fn new(layers: &[Vec<u8>]) -> Self {
        Self::with_digests(layers, |content| Digest::of(content).to_string())
    }

    pub fn with_digests(layers: &[Vec<u8>], digest: impl Fn(&[u8]) -> String) -> Self {
        Self::build(layers, layers, digest)
    }

    /// Returns an image whose configuration lists `layers`, and whose manifest lists `archives` for them.
    pub fn with_archives(layers: &[Vec<u8>], archives: &[Vec<u8>]) -> Self {
        Self::build(layers, archives, |content| Digest::of(content).to_string())
    }

    fn build(layers: &[Vec<u8>], archives: &[Vec<u8>], digest: impl Fn(&[u8]) -> String) -> Self {
        let mut blobs = BTreeMap::new();
        let mut add = |media_type: &str, content: &[u8]| {
            blobs.insert(digest(content), content.to_vec());
            json!({"mediaType": media_type, "digest": digest(content), "size": content.len()})
        };
        let diff_ids: Vec<_> = layers.iter().map(|layer| digest(layer)).collect();
        let layers: Vec<_> =
            archives.iter().map(|layer| add("application/vnd.oci.image.layer.v1.tar", layer)).collect();
        let config = json!({"architecture": coracle_host::info::architecture(), "os": "linux",
            "rootfs": {"type": "layers", "diff_ids": diff_ids}});
        let config = add("application/vnd.oci.image.config.v1+json", config.to_string().as_bytes());
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": layers});
        let root = add(MANIFEST_TYPE, manifest.to_string().as_bytes());
        Self { blobs, root }
    }

    /// Returns an image with one file.
    pub fn simple() -> Self {
        Self::new(&[Tar::default().file("file", "content").end()])
    }

    pub fn digest(&self) -> &str {
        self.root["digest"].as_str().unwrap()
    }

    /// Replaces the root with a new document.
    pub fn with_root(mut self, media_type: &str, document: &Value) -> Self {
        let content = document.to_string().into_bytes();
        self.root = json!({"mediaType": media_type, "digest": Digest::of(&content), "size": content.len()});
        self.blobs.insert(self.digest().to_owned(), content);
        self
    }

    /// Writes an OCI layout in which the image is called `name`.
    pub fn write_layout(&self, dir: &Path, name: &str) {
        for (digest, content) in &self.blobs {
            crate::compat::write(&dir.join("blobs").join(digest.replace(':', "/")), content);
        }
        let mut root = self.root.clone();
        root["annotations"] = json!({"io.containerd.image.name": name});
        crate::compat::write(&dir.join("index.json"), json!({"schemaVersion": 2, "manifests": [root]}).to_string());
        crate::compat::write(&dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#);
    }
}
