//! Builds images in OCI layout without external tools.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// Debian's `busybox-static`.
pub const BUSYBOX: &str = "/bin/busybox";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// The contents of an image.
#[derive(Debug, Clone, Default)]
pub struct ImageSpec {
    /// Path in the image, contents, mode.
    pub files: Vec<(String, Vec<u8>, u32)>,
    /// Symlinks: path in the image, target.
    pub links: Vec<(String, String)>,
    /// The image's `Entrypoint`.
    pub entrypoint: Vec<String>,
    /// The image's `Cmd`.
    pub cmd: Vec<String>,
    /// `NAME=value` entries.
    pub env: Vec<String>,
}

/// Returns a minimal busybox root file system, with a symlink for every applet.
pub fn busybox_files() -> Result<ImageSpec> {
    let binary = fs::read(BUSYBOX).with_context(|| format!("{BUSYBOX}: install busybox-static"))?;
    let applets = std::process::Command::new(BUSYBOX).arg("--list").output()?;
    let links = String::from_utf8(applets.stdout)?
        .lines()
        .filter(|applet| *applet != "busybox")
        .map(|applet| (format!("bin/{applet}"), "busybox".to_owned()))
        .collect();
    let text = |path: &str, text: &str| (path.to_owned(), text.as_bytes().to_vec(), 0o644);
    Ok(ImageSpec {
        files: vec![
            ("bin/busybox".to_owned(), binary, 0o755),
            text("etc/passwd", "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n"),
            text("etc/group", "root:x:0:\nnogroup:x:65534:\n"),
            text("tmp/.keep", ""),
            text("root/.keep", ""),
        ],
        links,
        cmd: vec!["sh".to_owned()],
        env: vec!["PATH=/bin:/usr/bin:/sbin:/usr/sbin".to_owned()],
        ..ImageSpec::default()
    })
}

/// Writes one image as an OCI layout. `name` is the value of `org.opencontainers.image.ref.name`.
pub fn write_layout(dir: &Path, name: &str, spec: &ImageSpec) -> Result<PathBuf> {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    name_layout(dir, name, manifest(dir, spec, &platform(architecture))?)
}

/// Like [`write_layout`], for an index of images. Each has a platform such as `amd64` or `arm/v7`.
pub fn write_index(dir: &Path, name: &str, images: &[(&str, ImageSpec)]) -> Result<PathBuf> {
    let mut manifests = Vec::new();
    for (platform_name, spec) in images {
        let mut entry = manifest(dir, spec, &platform(platform_name))?;
        entry["platform"] = platform(platform_name);
        manifests.push(entry);
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    name_layout(dir, name, descriptor(dir, INDEX, index.to_string().as_bytes())?)
}

fn platform(name: &str) -> Value {
    match name.split_once('/') {
        Some((architecture, variant)) => json!({"os": "linux", "architecture": architecture, "variant": variant}),
        None => json!({"os": "linux", "architecture": name}),
    }
}

/// Writes the blobs of an image and returns the descriptor of its manifest.
fn manifest(dir: &Path, spec: &ImageSpec, platform: &Value) -> Result<Value> {
    fs::create_dir_all(dir.join("blobs/sha256"))?;
    let layer = descriptor(dir, "application/vnd.oci.image.layer.v1.tar", &layer(spec)?)?;
    let mut config = platform.clone();
    config["created"] = json!("2026-01-01T00:00:00Z");
    config["config"] = json!({"Entrypoint": spec.entrypoint, "Cmd": spec.cmd, "Env": spec.env});
    config["rootfs"] = json!({"type": "layers", "diff_ids": [layer["digest"].clone()]});
    let config = descriptor(dir, "application/vnd.oci.image.config.v1+json", config.to_string().as_bytes())?;
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
    descriptor(dir, MANIFEST, manifest.to_string().as_bytes())
}

/// Completes a layout whose only entry is `entry`.
fn name_layout(dir: &Path, name: &str, mut entry: Value) -> Result<PathBuf> {
    entry["annotations"] = json!({"org.opencontainers.image.ref.name": name});
    fs::write(dir.join("index.json"), json!({"schemaVersion": 2, "manifests": [entry]}).to_string())?;
    fs::write(dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    Ok(dir.to_owned())
}

/// Writes a blob and returns its descriptor.
fn descriptor(dir: &Path, media_type: &str, bytes: &[u8]) -> Result<Value> {
    Ok(json!({"mediaType": media_type, "digest": blob(dir, bytes)?, "size": bytes.len()}))
}

fn blob(dir: &Path, bytes: &[u8]) -> Result<String> {
    let hex: String = Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    fs::write(dir.join("blobs/sha256").join(&hex), bytes)?;
    Ok(format!("sha256:{hex}"))
}

fn layer(spec: &ImageSpec) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for dir in ["bin", "etc", "tmp", "root"] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_mode(if dir == "tmp" { 0o1777 } else { 0o755 });
        header.set_size(0);
        archive.append_data(&mut header, dir, std::io::empty())?;
    }
    for (path, contents, mode) in &spec.files {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(*mode);
        archive.append_data(&mut header, path, contents.as_slice())?;
    }
    for (path, target) in &spec.links {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        archive.append_link(&mut header, path, target)?;
    }
    Ok(archive.into_inner()?)
}
