//! `patch`.

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use clap::{Args, ValueEnum};
use coracle_api_meta::{Value, yaml};
use coracle_client::Patch;

use crate::selection::Selection;
use crate::session::Session;
use crate::target::Target;
use crate::write::ChangeFlags;

#[derive(Debug, Args)]
pub struct Options {
    /// Objects to patch, such as `deployment web`.
    what: Vec<String>,
    /// The patch, as JSON or YAML.
    #[arg(long, short)]
    patch: Option<String>,
    /// File that holds the patch.
    #[arg(long, value_name = "FILE")]
    patch_file: Option<PathBuf>,
    /// Kind of patch.
    #[arg(long = "type", default_value = "strategic", ignore_case = true)]
    kind: Kind,
    /// Patches a subresource, such as `status`, `scale` or `resize`.
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Kind {
    Strategic,
    Merge,
    Json,
}

impl Kind {
    fn parse(self, text: &str) -> Result<Patch> {
        let documents = yaml::all(&yaml::without_empty_documents(text))
            .map_err(|error| anyhow!("unable to parse {text:?}: {error}"))?;
        let Ok([document]) = <[Value; 1]>::try_from(documents) else { bail!("the patch must be one document") };
        Ok(match self {
            Self::Strategic => Patch::Strategic(document),
            Self::Merge => Patch::Merge(document),
            Self::Json => Patch::Json(document),
        })
    }
}

/// The flags that patch a generated object.
#[derive(Debug, Args)]
pub struct OverrideFlags {
    /// A patch for the object, before it is created.
    #[arg(long, value_name = "JSON")]
    overrides: Option<String>,
    /// Kind of that patch.
    #[arg(long, value_name = "KIND", default_value = "merge")]
    override_type: Kind,
}

impl OverrideFlags {
    pub fn apply(&self, object: Value) -> Result<Value> {
        let Some(text) = self.overrides.as_ref().filter(|text| !text.is_empty()) else { return Ok(object) };
        crate::fields::typed(&crate::target::patched(&object, &self.override_type.parse(text)?)?)
    }
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let patch = match (&options.patch, &options.patch_file) {
        (Some(text), None) => options.kind.parse(text)?,
        (None, Some(path)) => options.kind.parse(&crate::manifest::read_file(path)?)?,
        (None, None) => bail!("must specify --patch or --patch-file containing the contents of the patch"),
        _ => bail!("cannot specify --patch and --patch-file together"),
    };
    let writer = options.change.writer("kubectl-patch")?;

    let change = async |mut target: Target| {
        if let Some(subresource) = options.subresource.as_ref().filter(|_| !options.change.local) {
            target.subresource.clone_from(subresource);
            target.refresh().await?;
        }
        let before = target.object.clone();
        writer.patch(&mut target, &patch).await?;
        let outcome = if target.object == before { "patched (no change)" } else { "patched" };
        if let Some(cause) = writer.change_cause(&target.object).filter(|_| !writer.params.dry_run) {
            writer.patch(&mut target, &cause).await?;
        }
        writer.printer.report(&target.object, outcome)
    };
    options.selection.load(session, &options.what, options.change.needs()).await?.require("patch")?.each(change).await
}
