//! `pull`, `push` and `tag`.

use std::io::Read as _;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_builder::try_each;
use coracle_image::{Digest, Error, ImageRecord, ImageStore, Platform, Reference};
use coracle_keyring::Credentials;
use coracle_location::ClusterLocation;
use tokio::signal::unix::{SignalKind, signal};

use super::progress::{Output, PULL, PUSH};
use super::store::{RegistryOptions, Store};
use super::{docker_config, has_tag};

const PASSWORD_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
pub struct PullOptions {
    #[command(flatten)]
    registries: RegistryOptions,
    #[command(flatten)]
    login: Login,
    /// Platform of the image, such as linux/arm64 [default: that of this machine].
    #[arg(long)]
    platform: Option<String>,
    /// Prints only the image's name.
    #[arg(long, short)]
    quiet: bool,
    /// NAME[:TAG|@DIGEST]
    image: String,
}

#[derive(Debug, Args)]
pub struct PushOptions {
    #[command(flatten)]
    registries: RegistryOptions,
    #[command(flatten)]
    login: Login,
    /// Pushes all tags of the repository.
    #[arg(long, short)]
    all_tags: bool,
    /// Prints only the image's name.
    #[arg(long, short)]
    quiet: bool,
    /// NAME[:TAG]
    image: String,
}

#[derive(Debug, Args)]
pub struct TagOptions {
    #[command(flatten)]
    location: ClusterLocation,
    /// Name or ID of the image.
    image: String,
    /// The new name: NAME[:TAG].
    name: String,
}

// Without these flags, credentials come from the caller's Docker configuration.
#[derive(Debug, Default, Args)]
pub struct Login {
    /// Credentials for the registry [default: those of `coracle login` or `docker login`].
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
    /// Returns the credentials to try for `image`.
    pub(crate) async fn credentials(&self, image: &str) -> Result<Vec<Credentials>> {
        if let Some(creds) = &self.creds {
            let (username, password) = creds.split_once(':').context("--creds must be USERNAME:PASSWORD")?;
            return Ok(vec![Credentials::basic(username, password)]);
        }
        if let Some(username) = self.username.as_ref().filter(|_| self.password_stdin) {
            return Ok(vec![Credentials::basic(username, &read_password()?)]);
        }
        let (found, errors) = docker_config::files().lookup_with_errors(image).await;
        for error in errors {
            complain!("coracle: warning: {error}");
        }
        Ok(found)
    }
}

pub(super) fn read_password() -> Result<String> {
    let input = std::io::read_to_string(std::io::stdin().take(PASSWORD_BYTES_MAX));
    let input = input.context("read the password from standard input")?;
    let password = input.trim_end_matches(['\r', '\n']);
    ensure!(!password.is_empty(), "--password-stdin: standard input is empty");
    Ok(password.to_owned())
}

/// Pulls an image with the caller's credentials, and shows the progress on standard error unless `is_quiet`.
pub async fn pull(
    location: &ClusterLocation,
    name: &str,
    platform: Option<&Platform>,
    is_quiet: bool,
) -> Result<ImageRecord> {
    let credentials = Login::default().credentials(name).await?;
    let output = if is_quiet { Output::Quiet } else { Output::Stderr };
    pull_as(&Store::open(location)?.images, name, platform, &credentials, output).await
}

pub(super) async fn pull_command(options: PullOptions) -> Result<()> {
    let platform = options.platform.as_deref().map(Platform::parse).transpose().context("--platform")?;
    let reference = Reference::parse(&options.image)?;
    let output = output(options.quiet);
    if !has_tag(&options.image) {
        output.line("Using default tag: latest");
    }
    let store = options.registries.open()?;
    pull_or_collect(
        &store,
        &options.image,
        platform.as_ref(),
        &options.login.credentials(&options.image).await?,
        output,
    )
    .await?;
    output!("{reference}\n");
    Ok(())
}

/// Pulls an image, and after a failure removes what the next attempt cannot use.
pub(super) async fn pull_or_collect(
    store: &Store,
    name: &str,
    platform: Option<&Platform>,
    credentials: &[Credentials],
    output: Output,
) -> Result<ImageRecord> {
    match pull_as(&store.images, name, platform, credentials, output).await {
        // After a network failure, the next attempt continues with the layers of this one.
        Err(error) if matches!(error.downcast_ref(), Some(Error::Registry(_))) => Err(error),
        result => store.collect_on_error(result),
    }
}

async fn pull_as(
    store: &ImageStore,
    name: &str,
    platform: Option<&Platform>,
    credentials: &[Credentials],
    output: Output,
) -> Result<ImageRecord> {
    let reference = Reference::parse(name)?;
    output.line(&format!("{}: Pulling from {}", reference.target(), reference.repository));
    let options = coracle_image::PullOptions { keep: true, progress: output.progress(PULL) };
    let result = try_each(credentials, |credentials| store.pull_for(platform, name, credentials, &options)).await;
    drop(options);
    let pulled = result?;
    let status = if pulled.up_to_date { "Image is up to date" } else { "Downloaded newer image" };
    output.line(&format!("Digest: {}\nStatus: {status} for {}", pulled.digest, reference.familiar()));
    Ok(pulled.image)
}

pub(super) async fn push(options: PushOptions) -> Result<()> {
    let reference = Reference::parse_tag(&options.image)?;
    let output = output(options.quiet);
    ensure!(!options.all_tags || !has_tag(&options.image), "a tag cannot be used with --all-tags");
    let store = options.registries.open()?;
    let mut tags = store.tags_of(&options.image)?;
    tags.retain(|(_, tag)| options.all_tags || *tag == reference);
    ensure!(!tags.is_empty(), "An image does not exist locally with the tag: {}", options.image);
    if !options.all_tags && !has_tag(&options.image) {
        output.line("Using default tag: latest");
    }
    let credentials = options.login.credentials(&options.image).await?;
    // A push goes on when its output is closed.
    let _handler = signal(SignalKind::pipe())?;
    output.line(&format!("The push refers to repository [{}]", reference.name()));
    for (_, tag) in tags {
        push_tag(&store.images, &tag, &credentials, output).await?;
        if options.quiet {
            output!("{tag}\n");
        }
    }
    Ok(())
}

pub(super) async fn push_tag(
    store: &ImageStore,
    tag: &Reference,
    credentials: &[Credentials],
    output: Output,
) -> Result<Digest> {
    let name = tag.to_string();
    let progress = output.progress(PUSH);
    let result = try_each(credentials, |credentials| store.push(&name, credentials, &progress)).await;
    drop(progress);
    let pushed = result?;
    output.line(&format!("{}: digest: {} size: {}", tag.target(), pushed.digest, pushed.size));
    Ok(pushed.digest)
}

pub(super) fn tag(options: &TagOptions) -> Result<()> {
    Store::open(&options.location)?.tag(&options.image, &options.name).map(drop)
}

fn output(is_quiet: bool) -> Output {
    if is_quiet { Output::Quiet } else { Output::Stdout }
}
