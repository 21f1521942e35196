//! `coracle image`: manages images through the node, or directly while it is not running.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use coracle_bootstrap::control::{self, ImageRow, Request};
use coracle_bootstrap::{DataDir, Error};
use coracle_location::ClusterLocation;

use crate::images::{self, ImageCommand, Login};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists images.
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        location: ClusterLocation,
        /// Prints only image IDs.
        #[arg(long, short)]
        quiet: bool,
    },
    /// Loads an OCI layout (directory or archive) or a `docker save` archive; `-` reads standard input.
    Load {
        #[command(flatten)]
        location: ClusterLocation,
        /// File or directory. An image that has only a tag is named after it [default: standard input].
        #[arg(value_name = "FILE")]
        source: Option<PathBuf>,
        /// The same as FILE.
        #[arg(long, short, value_name = "FILE", conflicts_with = "source")]
        input: Option<PathBuf>,
        /// Name for the image, overriding the one in the source. If TAG is omitted, the image keeps its tag.
        #[arg(long, value_name = "NAME[:TAG]")]
        name: Option<String>,
    },
    /// Pulls an image from its registry.
    Pull {
        #[command(flatten)]
        location: ClusterLocation,
        #[command(flatten)]
        login: Login,
        image: String,
    },
    /// Adds a name to an image.
    Tag {
        #[command(flatten)]
        location: ClusterLocation,
        image: String,
        name: String,
    },
    /// Removes an image name, and the image itself if that was its last name. Fails if a pod or container uses it.
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        location: ClusterLocation,
        image: String,
        /// Removes the image even if it is in use. A pod keeps running, but needs the image to restart.
        #[arg(long, short)]
        force: bool,
    },
    #[command(flatten)]
    Direct(ImageCommand),
}

pub async fn run(command: Command) -> Result<ExitCode> {
    // The node cannot open the caller's pipes, so their content is kept in a file until the request ends.
    let mut spooled = None;
    let is_quiet = matches!(command, Command::Ls { quiet: true, .. });
    let (location, request) = match command {
        Command::Direct(command) => return images::run_image_command(command).await,
        Command::Ls { location, .. } => (location, Request::ListImages),
        Command::Load { location, source, input, name } => {
            let source = source.or(input).unwrap_or_else(|| "-".into());
            let path = match source.canonicalize() {
                Ok(path) if source != Path::new("-") && (path.is_file() || path.is_dir()) => path,
                _ => spooled.insert(Spool::new(&source)?).path.clone(),
            };
            (location, Request::LoadImage { path, name })
        }
        Command::Pull { location, login, image } => {
            (location, Request::PullImage { credentials: login.credentials(&image).await?, image })
        }
        Command::Tag { location, image, name } => (location, Request::TagImage { image, name }),
        Command::Rm { location, image, force } => (location, Request::RemoveImage { image, force }),
    };
    let rows = send(location.data_dir(true)?, &request).await.map_err(|error| match &spooled {
        Some(spool) => anyhow::anyhow!(format!("{error:#}").replace(&spool.path.display().to_string(), &spool.source)),
        None => error,
    })?;
    match request {
        Request::ListImages if is_quiet => {
            let mut seen = BTreeSet::new();
            rows.iter().filter(|row| seen.insert(row.id.clone())).for_each(|row| println!("{}", short_id(row)));
        }
        Request::ListImages => print!("{}", table(&rows)),
        Request::RemoveImage { image, .. } => println!("removed {image}"),
        _ => rows.iter().for_each(|row| println!("{}", describe(row))),
    }
    Ok(ExitCode::SUCCESS)
}

async fn send(data_dir: DataDir, request: &Request) -> Result<Vec<ImageRow>> {
    match control::call(&data_dir, request) {
        Err(Error::NoCluster(_) | Error::NotRunning(_)) => images::offline::handle(data_dir, request).await,
        result => Ok(result?),
    }
}

fn short_id(row: &ImageRow) -> &str {
    truncate(row.id.trim_start_matches("sha256:"), 12)
}

fn describe(row: &ImageRow) -> String {
    match row.name.as_str() {
        "" => format!("{} has no name: give it one with `coracle image tag {} NAME`", row.id, row.id),
        name => format!("{name} {}", row.id),
    }
}

/// A temporary copy of a stream, removed when dropped.
struct Spool {
    path: PathBuf,
    /// Name of the stream in messages.
    source: String,
}

impl Spool {
    fn new(source: &Path) -> Result<Self> {
        let (mut stream, source): (Box<dyn Read>, _) = if source != Path::new("-") {
            let file = File::open(source).with_context(|| format!("image archive {}", source.display()))?;
            (Box::new(file), source.display().to_string())
        } else if std::io::stdin().is_terminal() {
            bail!("standard input is a terminal: pipe an archive into this command, or name a file");
        } else {
            (Box::new(std::io::stdin()), "standard input".to_owned())
        };
        // The leading dot is invalid in an image name, so that no image is named after this file.
        let path =
            std::path::absolute(std::env::temp_dir())?.join(format!(".coracle-image-{}.tar", uuid::Uuid::new_v4()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let mut file = file.with_context(|| format!("create {}", path.display()))?;
        let spool = Self { path, source };
        std::io::copy(&mut stream, &mut file)
            .with_context(|| format!("copy {} to {}", spool.source, spool.path.display()))?;
        Ok(spool)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // Failing to remove a temporary file is not an error.
        let _ = std::fs::remove_file(&self.path);
    }
}

fn table(rows: &[ImageRow]) -> String {
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or_default().max("NAME".len());
    let mut text = format!("{:<width$}   {:<19}   {:<12}   SIZE\n", "NAME", "DIGEST", "ID");
    for row in rows {
        let (digest, id) = (truncate(&row.digest, 19), short_id(row));
        text.push_str(&format!("{:<width$}   {digest:<19}   {id:<12}   {}\n", row.name, format_size(row.size)));
    }
    text
}

fn truncate(text: &str, length: usize) -> &str {
    text.get(..length).unwrap_or(text)
}

fn format_size(bytes: u64) -> String {
    #[allow(clippy::cast_precision_loss)]
    let mut size = bytes as f64;
    for unit in ["B", "kB", "MB"] {
        if size < 1000.0 {
            return format!("{size:.1} {unit}");
        }
        size /= 1000.0;
    }
    format!("{size:.1} GB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_the_columns() {
        let rows = [
            ImageRow {
                name: "docker.io/library/a:1".to_owned(),
                id: "sha256:0123456789abcdef".to_owned(),
                digest: "sha256:fedcba9876543210".to_owned(),
                size: 1_234_567,
            },
            ImageRow { name: "b:2".to_owned(), id: "sha256:ff".to_owned(), digest: "sha256:aa".to_owned(), size: 12 },
        ];
        expect_test::expect![[r"
            NAME                    DIGEST                ID             SIZE
            docker.io/library/a:1   sha256:fedcba987654   0123456789ab   1.2 MB
            b:2                     sha256:aa             ff             12.0 B
        "]]
        .assert_eq(&table(&rows));
    }
}
