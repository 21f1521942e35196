//! `coracle image`: manages the images of the running node.

use std::fs::File;
use std::io::{IsTerminal as _, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use coracle_bootstrap::control::{ImageRow, Request, ask};
use coracle_keyring::{ConfigFiles, Credentials};

use crate::Place;

const PASSWORD_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists images.
    #[command(alias = "list")]
    Ls(Place),
    /// Loads an OCI layout (directory or archive) or a `docker save` archive; `-` reads standard input.
    Load {
        #[command(flatten)]
        common: Place,
        /// File or directory. An image that has only a tag is named after it.
        #[arg(value_name = "FILE")]
        source: PathBuf,
        /// Name for the image, overriding the one in the source. If TAG is omitted, the image keeps its tag.
        #[arg(long, value_name = "NAME[:TAG]")]
        name: Option<String>,
    },
    /// Pulls an image from its registry.
    Pull {
        #[command(flatten)]
        common: Place,
        #[command(flatten)]
        login: Login,
        image: String,
    },
    /// Adds a name to an image.
    Tag {
        #[command(flatten)]
        common: Place,
        image: String,
        name: String,
    },
    /// Removes an image name, and the image itself if that was its last name. Fails if a pod uses the image.
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        common: Place,
        image: String,
        /// Removes the image even if a pod uses it. The pod keeps running, but needs the image to restart.
        #[arg(long, short)]
        force: bool,
    },
}

/// The credentials for a pull. Without these flags they come from the caller's Docker configuration.
#[derive(Debug, Args)]
pub struct Login {
    /// Credentials for the registry [default: those of `docker login`, else the node's].
    #[arg(long, value_name = "USERNAME:PASSWORD", conflicts_with = "username")]
    creds: Option<String>,
    /// Username for the registry.
    #[arg(long, short, requires = "password_stdin")]
    username: Option<String>,
    /// Reads the password for --username from standard input.
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

impl Login {
    /// Returns the credentials to try for `image`. Blocks.
    fn credentials(&self, image: &str) -> Result<Vec<Credentials>> {
        if let Some(creds) = &self.creds {
            let (username, password) = creds.split_once(':').context("--creds must be USERNAME:PASSWORD")?;
            return Ok(vec![Credentials::basic(username, password)]);
        }
        if let Some(username) = self.username.as_ref().filter(|_| self.password_stdin) {
            let input = std::io::read_to_string(std::io::stdin().take(PASSWORD_BYTES_MAX));
            let input = input.context("read the password from standard input")?;
            let password = input.trim_end_matches(['\r', '\n']);
            ensure!(!password.is_empty(), "--password-stdin: standard input is empty");
            return Ok(vec![Credentials::basic(username, password)]);
        }
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let docker_dir = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
        let paths = variable("REGISTRY_AUTH_FILE").into_iter().chain(docker_dir.map(|dir| dir.join("config.json")));
        let files = ConfigFiles { paths: paths.collect(), helper_path: None };
        let (found, errors) = tokio::runtime::Handle::current().block_on(files.lookup_with_errors(image));
        for error in errors {
            eprintln!("coracle: warning: {error}");
        }
        Ok(found)
    }
}

pub async fn run(command: Command) -> Result<ExitCode> {
    tokio::task::spawn_blocking(move || execute(command)).await?
}

fn execute(command: Command) -> Result<ExitCode> {
    // The node cannot open the caller's pipes, so their content is kept in a file until the request ends.
    let mut spooled = None;
    let (common, request) = match command {
        Command::Ls(common) => (common, Request::ListImages),
        Command::Load { common, source, name } => {
            let path = match source.canonicalize() {
                Ok(path) if source != Path::new("-") && (path.is_file() || path.is_dir()) => path,
                _ => spooled.insert(Spool::new(&source)?).path.clone(),
            };
            (common, Request::LoadImage { path, name })
        }
        Command::Pull { common, login, image } => {
            (common, Request::PullImage { credentials: login.credentials(&image)?, image })
        }
        Command::Tag { common, image, name } => (common, Request::TagImage { image, name }),
        Command::Rm { common, image, force } => (common, Request::RemoveImage { image, force }),
    };
    let rows = ask(&common.folder(true)?, &request).map_err(|error| match &spooled {
        Some(spool) => anyhow::anyhow!(error.to_string().replace(&spool.path.display().to_string(), &spool.source)),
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
