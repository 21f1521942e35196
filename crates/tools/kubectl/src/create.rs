//! `create`, from a manifest or from flags.

mod data;
mod generate;
mod job;
mod network;
mod policy;
mod rbac;
mod token;

use anyhow::{Result, bail, ensure};
use clap::{Arg, Args, Subcommand};

pub use self::data::read_pem;
use self::generate::Generator;
pub use self::rbac::Subjects;
use crate::errors::{reworded, with_origin};
use crate::manifest::Files;
use crate::selection::{Selection, Source};
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, RecordFlag, SaveFlag, ValidateFlag, Validation, WriteFlags};

#[derive(Debug, Args)]
#[command(mut_args = share)]
pub struct Options {
    #[command(subcommand)]
    subject: Option<Subject>,
    #[command(flatten)]
    files: Files,
    /// Label selector for the manifests.
    #[arg(long, short = 'l', default_value = "", hide_default_value = true)]
    selector: String,
    /// Raw URI to send the file to.
    #[arg(long, value_name = "URI")]
    raw: Option<String>,
    #[command(flatten)]
    record: RecordFlag,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    save: SaveFlag,
    #[command(flatten)]
    write: WriteFlags,
}

#[derive(Debug, Subcommand)]
enum Subject {
    #[command(flatten)]
    Object(Generator),
    /// Prints a new token of a ServiceAccount.
    Token(token::Options),
}

/// Gives the subcommands the flags that are not about files.
fn share(arg: Arg) -> Arg {
    let is_own =
        matches!(arg.get_id().as_str(), "filename" | "recursive" | "kustomize" | "selector" | "raw" | "record");
    arg.global(!is_own)
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let writer = options.write.writer("kubectl-create")?.validating(&options.validate).saving(&options.save);
    match &options.subject {
        Some(Subject::Object(generator)) => {
            let object = generator.object(session, writer.is_offline).await?;
            let prefix = generate::failure_prefix(&object);
            let created = writer.create_generated(session, object).await.map_err(|error| reworded(error, &prefix))?;
            return writer.report(&created.object, "created");
        }
        Some(Subject::Token(token)) => {
            let is_stored = options.save.save_config
                || options.write.field_manager.is_some()
                || options.validate.validate != Validation::Strict;
            if is_stored || writer.dry_run != DryRun::None {
                bail!(
                    "a token is not stored, so --dry-run, --field-manager, --save-config and --validate do not apply"
                );
            }
            return token::run(session, token, &writer.printer).await;
        }
        None => options.files.require()?,
    }

    let selection = Selection::of(&options.files, &options.selector);
    if let Some(uri) = &options.raw {
        ensure!(writer.printer.is_default(), "--raw and --output are mutually exclusive");
        return crate::raw::request(session, http::Method::POST, uri, &selection, writer.dry_run != DryRun::None).await;
    }
    if writer.is_offline {
        session.discover_or_assume().await;
    }

    let writer = writer.recording(&options.record);
    let create = async |mut target: Target| {
        crate::apply::last_applied::refresh(&mut target.object);
        writer.annotate(&mut target.object)?;
        writer.create(&mut target).await.map_err(|error| with_origin(error, "creating", &target.origin))?;
        writer.report(&target.object, "created")
    };
    selection.load(session, &[], Source::Manifest.into()).await?.require("create")?.each(create).await
}
