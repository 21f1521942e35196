//! `export` and `import`.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_files::{Durability, Replace};
use coracle_image::{History, ImageConfig, Reference};
use coracle_location::ClusterLocation;

use crate::{open, print};

#[derive(Debug, Args)]
pub struct Export {
    #[command(flatten)]
    location: ClusterLocation,
    /// Writes to a file instead of standard output.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Name, ID or unique ID prefix.
    container: String,
}

impl Export {
    pub(crate) fn run(&self) -> Result<ExitCode> {
        let engine = open(&self.location)?;
        let container = engine.container(&self.container)?;
        let write = |output: &mut dyn io::Write| -> Result<()> {
            let mut output = BufWriter::new(output);
            engine.export(&container, &mut output)?;
            Ok(output.flush()?)
        };
        match &self.output {
            None => {
                ensure!(!io::stdout().is_terminal(), "not writing an archive to a terminal: redirect it, or pass -o");
                write(&mut io::stdout().lock())?;
            }
            Some(path) => {
                coracle_files::check_kind(path, "a tar archive", is_tar_archive)
                    .with_context(|| format!("write {}", path.display()))?;
                // A device or a pipe must not be replaced.
                let written = if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
                    File::create(path).map_err(Into::into).and_then(|mut file| write(&mut file))
                } else {
                    Replace::new(path, Durability::Cached).mode(0o600).write_with(|mut file| write(&mut file)).map(drop)
                };
                written.with_context(|| format!("write {}", path.display()))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns whether a file that starts with `head` is an uncompressed tar archive.
pub(crate) fn is_tar_archive(head: &[u8]) -> bool {
    head.get(257..262) == Some(b"ustar") || head == [0; 1024]
}

#[derive(Debug, Args)]
pub struct Import {
    #[command(flatten)]
    location: ClusterLocation,
    /// Applies a Dockerfile instruction, such as CMD or ENV, to the image's configuration.
    #[arg(long, short, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Comment for the image's history.
    #[arg(long, short)]
    message: Option<String>,
    /// A tar archive, which may be compressed: a file, an HTTP URL, or `-` for standard input.
    source: String,
    /// Name of the new image.
    #[arg(value_name = "REPOSITORY[:TAG]", value_parser = Reference::parse)]
    name: Option<Reference>,
}

impl Import {
    pub(crate) fn run(self) -> Result<ExitCode> {
        let mut config = ImageConfig::default();
        if !self.change.is_empty() {
            coracle_dockerfile::apply_changes(&mut config, &self.change)?;
        }
        let engine = open(&self.location)?;
        let source = self.source.as_str();
        let store = crate::images::open_store(&self.location.engine_dir(true)?)?;
        let copy = store.temporary("import");
        let mut archive = copy.create_file()?;
        match source {
            "-" => drop(io::copy(&mut io::stdin().lock(), &mut archive).context("copy standard input")?),
            url if url.starts_with("http://") || url.starts_with("https://") => {
                crate::runtime()?.block_on(store.download(url, None, None, archive.try_clone()?))?;
            }
            path => {
                let mut file = File::open(path).with_context(|| format!("open {path}"))?;
                if file.metadata()?.is_file() {
                    archive = file;
                } else {
                    io::copy(&mut file, &mut archive).with_context(|| format!("copy {path}"))?;
                }
            }
        }
        let comment = self.message.unwrap_or_else(|| "Imported from -".to_owned());
        let image = engine.import(&archive, config, History { comment, ..History::default() }, self.name.as_slice())?;
        print(&format!("{}\n", image.id)).map(|()| ExitCode::SUCCESS)
    }
}
