//! `save` and `load`.

use std::fs::File;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_files::{Durability, Replace};
use coracle_image::ImageRecord;
use coracle_location::ClusterLocation;

use super::familiar;
use super::store::Store;

#[derive(Debug, Args)]
pub struct SaveOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// File to write [default: standard output].
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Names or IDs. A name without a tag stands for all tags of the repository.
    #[arg(required = true, value_name = "IMAGE")]
    images: Vec<String>,
}

#[derive(Debug, Args)]
pub struct LoadOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Archive or directory to read [default: standard input].
    #[arg(long, short, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Accepted for compatibility: a load shows no progress.
    #[arg(long, short)]
    quiet: bool,
}

pub(super) fn save(options: &SaveOptions) -> Result<()> {
    let store = Store::open(&options.location)?;
    let images = store.local().to_save(&options.images)?;
    let Some(path) = &options.output else {
        ensure!(!std::io::stdout().is_terminal(), "refusing to save to a terminal: use -o or redirect the output");
        return Ok(store.images.save(&images, std::io::stdout().lock())?);
    };
    coracle_files::check_kind(path, "an image archive", is_image_archive)
        .with_context(|| format!("write {}", path.display()))?;
    write_file(path, |file| Ok(store.images.save(&images, file)?))
}

/// Recognizes a tar archive of Docker or in the OCI layout by the name of its first entry.
pub(super) fn is_image_archive(head: &[u8]) -> bool {
    let name = String::from_utf8_lossy(head.get(..100).unwrap_or_default());
    let first = name.trim_start_matches("./").split(['/', '\0']).next().unwrap_or_default();
    let is_digest = first.len() >= 64 && first.bytes().take(64).all(|byte| byte.is_ascii_hexdigit());
    let is_known = matches!(first, "blobs" | "oci-layout" | "index.json" | "manifest.json" | "repositories");
    head.get(257..262) == Some(b"ustar") && (is_known || is_digest || first.starts_with("sha256:"))
}

/// Writes a file that only its owner can read. An existing one is replaced only if `write` succeeds.
pub(super) fn write_file(path: &Path, write: impl FnOnce(&File) -> Result<()>) -> Result<()> {
    let action = || format!("write {}", path.display());
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return write(&File::options().write(true).open(path).with_context(action)?);
    }
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let temporary = path.with_file_name(format!(".coracle-{}", uuid::Uuid::new_v4()));
    Replace::new(&path, Durability::Cached).via(temporary).mode(0o600).write_with(write).map(drop).with_context(action)
}

/// Where images are loaded from.
pub(super) enum Source<'a> {
    /// An archive or a directory, after which an image that has only a tag is named.
    Path(&'a Path),
    /// A pipe or a device, which names no image.
    Pipe(&'a Path),
    Stdin,
}

/// Loads all images of `source` and keeps them from the kubelet's garbage collection. `name` replaces their names.
pub(super) fn load_from(store: &Store, source: &Source<'_>, name: Option<&str>) -> Result<Vec<ImageRecord>> {
    let result = match *source {
        Source::Path(path) => store.images.load(path, name).map_err(Into::into),
        Source::Pipe(path) => {
            let pipe = File::open(path).with_context(|| format!("image archive {}", path.display()))?;
            store.images.load_stream(pipe, name).with_context(|| format!("load {}", path.display()))
        }
        Source::Stdin => {
            ensure!(!std::io::stdin().is_terminal(), "standard input is a terminal: pipe an archive in, or use -i");
            store.images.load_stream(std::io::stdin(), name).context("load standard input")
        }
    };
    let loaded = store.collect_on_error(result)?;
    loaded.iter().try_for_each(|image| store.images.pin(image.id.as_str()))?;
    Ok(loaded)
}

pub(super) fn load(options: &LoadOptions) -> Result<()> {
    let source = options.input.as_deref().filter(|path| *path != Path::new("-")).map_or(Source::Stdin, Source::Path);
    for image in load_from(&Store::open(&options.location)?, &source, None)? {
        if image.tags.is_empty() {
            output!("Loaded image ID: {}\n", image.id);
        }
        image.tags.iter().for_each(|tag| output!("Loaded image: {}\n", familiar(tag)));
    }
    Ok(())
}
