//! `replace`.

use anyhow::{Result, ensure};
use clap::Args;
use coracle_api_meta::ObjectExt as _;

use crate::apply::last_applied;
use crate::delete::{self, Deletion};
use crate::errors::{is_not_found, with_origin};
use crate::fields::unless_zero;
use crate::manifest::Files;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, SaveFlag, ValidateFlag, WriteFlags, Writer};

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    files: Files,
    /// Deletes the objects and creates them again.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    deletion: Deletion,
    /// Replaces a subresource, such as `status`.
    #[arg(long, value_name = "NAME", conflicts_with = "force")]
    subresource: Option<String>,
    /// Raw URI to send the file to.
    #[arg(long, value_name = "URI")]
    raw: Option<String>,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    save: SaveFlag,
    #[command(flatten)]
    write: WriteFlags,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    options.files.require()?;
    let writer = options.write.writer("kubectl-replace")?.validating(&options.validate).saving(&options.save);
    ensure!(options.force || options.deletion.grace_period < 0, "--grace-period must have --force specified");
    ensure!(options.force || options.deletion.timeout.is_zero(), "--timeout must have --force specified");
    ensure!(!options.force || writer.dry_run == DryRun::None, "--dry-run can not be used when --force is set");
    let selection = Selection::of(&options.files, "");
    if let Some(uri) = &options.raw {
        let has_others = options.force || writer.dry_run != DryRun::None || !writer.printer.is_default();
        return crate::raw::request(session, http::Method::PUT, uri, &selection, has_others).await;
    }

    let mut found = selection.load(session, &[], Source::Manifest.into()).await?.require("replace")?;
    if options.force {
        std::mem::take(&mut found.failures).finish()?;
        delete_all(&found.targets, &options.deletion, &writer).await?;
    }
    let replace = async |mut target: Target| {
        last_applied::refresh(&mut target.object);
        writer.annotate(&mut target.object)?;
        if options.force {
            target.create(&writer.params).await?;
        } else if !writer.is_offline {
            target.subresource = options.subresource.clone().unwrap_or_default();
            update(&mut target, &writer).await.map_err(|error| with_origin(error, "replacing", &target.origin))?;
        }
        writer.report(&target.object, "replaced")
    };
    found.each(replace).await
}

async fn update(target: &mut Target, writer: &Writer) -> Result<()> {
    // Some kinds accept no update without a version.
    if target.object.resource_version().is_empty()
        && let Ok(live) = crate::listing::get(&target.api, target.name()).await
    {
        target.object.set_meta("resourceVersion", live.resource_version());
    }
    target.update(&writer.params).await
}

async fn delete_all(targets: &[Target], deletion: &Deletion, writer: &Writer) -> Result<()> {
    let mut params = deletion.params(DryRun::None);
    params.grace_period_seconds = params.grace_period_seconds.map(|seconds| seconds.max(1));

    let mut requested = Vec::new();
    for target in targets {
        match delete::request(target, &params).await {
            Err(error) if is_not_found(&error) => continue,
            result => requested.push((target, result?)),
        }
        if !writer.printer.shows_contents() {
            println!(
                "{}",
                if writer.printer.is_default() { delete::deleted(target, &params) } else { target.qualified_name() }
            );
        }
    }
    for (target, uid) in requested {
        delete::wait(target, &uid, unless_zero(deletion.timeout)).await?;
    }
    Ok(())
}
