//! `coracle image`: its own flags and output for `ls`, `load`, `pull`, `tag` and `rm`, which scripts depend on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use coracle_bootstrap::{Error, control};
use coracle_image::ImageRecord;
use coracle_location::ClusterLocation;

use super::ImageCommand;
use super::archive::{Source, load_from};
use super::list::{self, ListOptions};
use super::progress::Output;
use super::store::Store;
use super::transfer::{Login, pull_or_collect};

/// The length of `sha256:` and 12 digits.
const SHORT_DIGEST_LENGTH: usize = 19;

/// The commands below `image`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists images with their full names and transfer sizes. `--format` has the fields of `coracle images`.
    #[command(alias = "list")]
    Ls(ListOptions),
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
    /// Pulls an image from its registry. While the node runs, it pulls with its own proxy settings.
    Pull {
        #[command(flatten)]
        location: ClusterLocation,
        #[command(flatten)]
        login: Login,
        /// NAME[:TAG|@DIGEST]
        image: String,
    },
    /// Copies an image from another node to this control plane, which makes it available on all nodes.
    Fetch(super::fetch::FetchOptions),
    /// Adds a name to an image.
    Tag {
        #[command(flatten)]
        location: ClusterLocation,
        /// Name or ID of the image.
        image: String,
        /// The new name: NAME[:TAG].
        name: String,
    },
    /// Removes an image name, and the image itself if that was its last name. Fails if a pod or container uses it.
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        location: ClusterLocation,
        /// Name or ID of the image.
        image: String,
        /// Removes the image even if it is in use. A pod keeps running, but needs the image to restart.
        #[arg(long, short)]
        force: bool,
    },
    #[command(flatten)]
    Direct(ImageCommand),
}

pub(super) async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Direct(command) => return super::run_image_command(command).await,
        Command::Ls(options) => ls(&options)?,
        Command::Load { location, source, input, name } => {
            let path = source.or(input).filter(|path| path != Path::new("-"));
            let file = path.as_ref().and_then(|path| path.canonicalize().ok()).filter(|it| it.is_file() || it.is_dir());
            let source = file.as_deref().map(Source::Path).or(path.as_deref().map(Source::Pipe));
            load_from(&open(&location)?, &source.unwrap_or(Source::Stdin), name.as_deref())?
                .iter()
                .for_each(print_names);
        }
        Command::Pull { location, login, image } => {
            let id = pull(&location, &login, &image).await?;
            output!("{image} {id}\n");
        }
        Command::Fetch(options) => super::fetch::run(options).await?,
        Command::Tag { location, image, name } => print_names(&open(&location)?.tag(&image, &name)?),
        Command::Rm { location, image, force } => {
            remove(&open(&location)?, &image, force)?;
            output!("removed {image}\n");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn open(location: &ClusterLocation) -> Result<Store> {
    control::check_has_node(&location.engine_dir(true)?)?;
    Store::open(location)
}

fn ls(options: &ListOptions) -> Result<()> {
    let store = open(&options.table.location)?;
    let flags = &options.table;
    if flags.format != "table" {
        return list::list(options);
    }
    let rows = list::select(&store.images, options)?;
    if flags.quiet {
        let mut seen = BTreeSet::new();
        rows.iter().map(|row| flags.id(&row.image.id)).filter(|id| seen.insert(*id)).for_each(|id| output!("{id}\n"));
        return Ok(());
    }
    let cells = |row: &list::Row| {
        let mut digest = digest_of(&row.image, &row.name);
        if !flags.no_trunc {
            digest.truncate(SHORT_DIGEST_LENGTH);
        }
        [row.name.clone(), digest, flags.id(&row.image.id).to_owned(), format_size(row.image.size)]
    };
    output!("{}", table(&rows.iter().map(cells).collect::<Vec<_>>()));
    Ok(())
}

/// Returns the ID of the image. A running node pulls it, because the proxy settings and credentials are in its environment.
async fn pull(location: &ClusterLocation, login: &Login, image: &str) -> Result<String> {
    let credentials = login.credentials(image).await?;
    match control::pull(&location.engine_dir(true)?, image, &credentials) {
        Err(Error::NoCluster(_) | Error::NotRunning(_)) => {
            Ok(pull_or_collect(&Store::open(location)?, image, None, &credentials, Output::Quiet).await?.id.to_string())
        }
        result => Ok(result?),
    }
}

fn remove(store: &Store, name: &str, force: bool) -> Result<()> {
    let image = match store.images.resolve(name) {
        Err(coracle_image::Error::NotFound(_)) => bail!("image {name:?} is not on this node"),
        other => other?,
    };
    let removal = store.local().removal(&image, name)?;
    // Pods come first, and a pod counts once however many of its containers use the image.
    let users: BTreeSet<_> = removal.users.iter().map(|user| (!user.starts_with("pod "), user)).collect();
    match (users.first().filter(|_| !force), users.len()) {
        (None, _) => {}
        (Some((_, user)), 1) => bail!("image {name:?} is used by {user}: delete it first, or add --force"),
        (Some((_, user)), count) => {
            bail!("image {name:?} is used by {user} and {} more: delete them first, or add --force", count - 1)
        }
    }
    store.images.remove(if removal.is_name { name } else { image.id.as_str() })?;
    store.collect().map(drop)
}

fn print_names(image: &ImageRecord) {
    let id = &image.id;
    if image.tags.is_empty() {
        output!("{id} has no name: give it one with `coracle image tag {id} NAME`\n");
    }
    image.tags.iter().for_each(|name| output!("{name} {id}\n"));
}

/// Returns the digest in the repository of `name`, which may be that of a multi-platform index, or else the manifest's.
fn digest_of(image: &ImageRecord, name: &str) -> String {
    let repository = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    let mut digests = image.digests.iter().filter_map(|digest| digest.split_once('@'));
    let own = digests.find(|(other, _)| *other == repository);
    own.map_or_else(|| image.manifest.to_string(), |(_, digest)| digest.to_owned())
}

fn table(rows: &[[String; 4]]) -> String {
    let header = ["NAME", "DIGEST", "ID", "SIZE"].map(str::to_owned);
    let width = |column: usize, least: usize| rows.iter().map(|row| row[column].len()).fold(least, usize::max);
    let names = width(0, "NAME".len());
    let digests = width(1, SHORT_DIGEST_LENGTH);
    let ids = width(2, crate::SHORT_ID_LENGTH);
    let line =
        |[name, digest, id, size]: &[String; 4]| format!("{name:<names$}   {digest:<digests$}   {id:<ids$}   {size}\n");
    std::iter::once(&header).chain(rows).map(line).collect()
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
            ["docker.io/library/a:1", "sha256:fedcba987654", "0123456789ab", &format_size(1_234_567)]
                .map(str::to_owned),
            ["b:2", "sha256:aa", "ff", &format_size(12)].map(str::to_owned),
        ];
        expect_test::expect![[r"
            NAME                    DIGEST                ID             SIZE
            docker.io/library/a:1   sha256:fedcba987654   0123456789ab   1.2 MB
            b:2                     sha256:aa             ff             12.0 B
        "]]
        .assert_eq(&table(&rows));
    }
}
