//! `coracle image`: the images of the running node.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use coracle_bootstrap::control::{ImageRow, Request, ask};

use crate::Place;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists images.
    #[command(alias = "list")]
    Ls(Place),
    /// Loads an OCI layout (folder or archive) or an archive of `docker save`; `-` reads standard input.
    Load {
        #[command(flatten)]
        common: Place,
        /// File or folder. An image that brings a bare tag is called by its name.
        #[arg(value_name = "FILE")]
        source: PathBuf,
        /// What to call the image instead of what it brings. Without a tag it keeps its own.
        #[arg(long, value_name = "NAME[:TAG]")]
        name: Option<String>,
    },
    /// Pulls an image from its registry.
    Pull {
        #[command(flatten)]
        common: Place,
        image: String,
    },
    /// Gives an image a further name.
    Tag {
        #[command(flatten)]
        common: Place,
        image: String,
        name: String,
    },
    /// Removes a name, and the image with its last name, unless a pod runs from it.
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        common: Place,
        image: String,
        /// Also when a pod runs from it: the pod goes on, but needs the image again to restart.
        #[arg(long, short)]
        force: bool,
    },
}

pub async fn run(command: Command) -> Result<ExitCode> {
    tokio::task::spawn_blocking(move || execute(command)).await?
}

fn execute(command: Command) -> Result<ExitCode> {
    // What standard input held is kept in a file for as long as the request lasts.
    let mut spooled = None;
    let (common, request) = match command {
        Command::Ls(common) => (common, Request::ListImages),
        Command::Load { common, source, name } => {
            let path = if source == Path::new("-") { spooled.insert(Spool::from_stdin()?).0.clone() } else { source };
            let path = std::fs::canonicalize(&path).with_context(|| format!("image archive {}", path.display()))?;
            (common, Request::LoadImage { path, name })
        }
        Command::Pull { common, image } => (common, Request::PullImage { image }),
        Command::Tag { common, image, name } => (common, Request::TagImage { image, name }),
        Command::Rm { common, image, force } => (common, Request::RemoveImage { image, force }),
    };
    let rows = ask(&common.folder(true)?, &request).map_err(|error| match &spooled {
        Some(spool) => {
            let place = spool.0.display().to_string();
            anyhow::anyhow!(error.to_string().replace(&place, "standard input"))
        }
        None => error.into(),
    })?;
    match request {
        Request::ListImages => print!("{}", table(&rows)),
        Request::RemoveImage { image, .. } => println!("removed {image}"),
        _ => rows.iter().for_each(|row| println!("{}", line(row))),
    }
    Ok(ExitCode::SUCCESS)
}

fn line(row: &ImageRow) -> String {
    match row.name.as_str() {
        "" => format!("{} has no name: give it one with `coracle image tag {} NAME`", row.id, row.id),
        name => format!("{name} {}", row.id),
    }
}

/// A temporary file, gone when dropped.
struct Spool(PathBuf);

impl Spool {
    fn from_stdin() -> Result<Self> {
        // The dot keeps images from being called by it.
        let path = std::env::temp_dir().join(format!(".coracle-image-{}.tar", std::process::id()));
        let mut file = std::fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
        let spool = Self(path);
        std::io::copy(&mut std::io::stdin().lock(), &mut file).context("read standard input")?;
        file.flush()?;
        Ok(spool)
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        // A temporary file that stays is no reason to fail.
        let _ = std::fs::remove_file(&self.0);
    }
}

fn table(rows: &[ImageRow]) -> String {
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or_default().max("NAME".len());
    let mut text = format!("{:<width$}   {:<19}   {:<12}   SIZE\n", "NAME", "DIGEST", "ID");
    for row in rows {
        let id = row.id.trim_start_matches("sha256:");
        let (digest, id) = (cut(&row.digest, 19), cut(id, 12));
        text.push_str(&format!("{:<width$}   {digest:<19}   {id:<12}   {}\n", row.name, human(row.size)));
    }
    text
}

fn cut(text: &str, most: usize) -> &str {
    text.get(..most).unwrap_or(text)
}

fn human(bytes: u64) -> String {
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
    fn images_line_up() {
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
