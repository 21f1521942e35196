//! `apply`: client-side three-way merge, or server-side apply.

pub mod last_applied;
mod prune;
mod server_side;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value, reason};
use coracle_json::json;

use self::last_applied::ANNOTATION;
use crate::ServerError;
use crate::delete::{self, Deletion};
use crate::errors::{status, with_origin};
use crate::fields::unless_zero;
use crate::listing::find;
use crate::manifest::Files;
use crate::output;
use crate::selection::{Found, Selection, Source};
use crate::session::Session;
use crate::target::{Target, body};
use crate::write::{DryRun, RecordFlag, ValidateFlag, WriteFlags, Writer};

/// Source: `maxPatchRetry` of kubectl.
const CONFLICTS_MAX: usize = 5;

#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Option<last_applied::Command>,
    #[command(flatten)]
    method: Method,
    /// With --prune, considers objects whatever their labels.
    #[arg(long)]
    all: bool,
    /// With `=false`, fails instead of undoing what others changed.
    #[arg(long, default_value_t = true)]
    overwrite: bool,
    /// Deletes an object that cannot be patched, and creates it again.
    #[arg(long)]
    force: bool,
    /// Waits until pruned objects are gone.
    #[arg(long)]
    wait: bool,
    /// Applies to a subresource, such as `status`; use with --server-side.
    #[arg(long, value_name = "NAME")]
    subresource: Option<String>,
    #[command(flatten)]
    deletion: Deletion,
    #[command(flatten)]
    validate: ValidateFlag,
    #[command(flatten)]
    record: RecordFlag,
    #[command(flatten)]
    write: WriteFlags,
}

/// The flags that `diff` has too.
#[derive(Debug, Args)]
pub struct Method {
    #[command(flatten)]
    files: Files,
    /// Label selector, for the manifests and for --prune.
    #[arg(long, short = 'l', default_value = "", hide_default_value = true)]
    selector: String,
    /// Uses server-side apply, which tracks field ownership.
    #[arg(long)]
    pub server_side: bool,
    /// Takes ownership of conflicting fields; use with --server-side.
    #[arg(long)]
    force_conflicts: bool,
    /// Also deletes the objects that were applied before and are not in the manifests.
    #[arg(long)]
    prune: bool,
    /// A kind to prune, instead of the usual ones.
    #[arg(long, value_name = "GROUP/VERSION/KIND")]
    prune_allowlist: Vec<String>,
}

impl Method {
    pub fn manager(&self) -> &'static str {
        if self.server_side { "kubectl" } else { "kubectl-client-side-apply" }
    }

    pub async fn load(&self, session: &Session) -> Result<Found> {
        self.files.require()?;
        ensure!(self.server_side || !self.force_conflicts, "--force-conflicts only works with --server-side");
        Selection::of(&self.files, &self.selector).load(session, &[], Source::Manifest.into()).await
    }

    /// Applies the manifest in `target`, which then holds the result. Returns what happened.
    pub async fn apply(
        &self,
        target: &mut Target,
        live: Option<&Value>,
        writer: &Writer,
        overwrite: bool,
    ) -> Result<&'static str> {
        if self.server_side {
            return server_side::apply(target, &writer.params, self.force_conflicts)
                .await
                .map(|()| "serverside-applied");
        }
        let Some(live) = live else {
            remove_nulls(&mut target.object);
            return writer
                .create(target)
                .await
                .map(|()| "created")
                .map_err(|error| with_origin(error, "creating", &target.origin));
        };

        let desired = std::mem::replace(&mut target.object, live.clone());
        let mut conflicts = 0;
        loop {
            let patch = last_applied::three_way(&desired, &target.object, overwrite)?;
            if *body(&patch) == json!({}) {
                return Ok("unchanged");
            }
            match writer.patch(target, &patch).await {
                Err(error) if ServerError::has_reason(&error, reason::CONFLICT) && conflicts < CONFLICTS_MAX => {
                    conflicts += 1
                }
                result => {
                    return result
                        .map(|()| "configured")
                        .map_err(|error| with_origin(error, "patching", &target.origin));
                }
            }
            target.refresh().await?;
        }
    }
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    if let Some(command) = &options.command {
        return last_applied::run(session, command).await;
    }
    let writer =
        options.write.writer(options.method.manager())?.validating(&options.validate).recording(&options.record);
    options.validate(writer.dry_run)?;
    if writer.is_offline {
        session.discover_or_assume().await;
    }

    let prints_list = writer.printer.shows_contents() && writer.printer.has_output_flag();
    let mut applied = Vec::new();
    let apply = async |mut target: Target| {
        let outcome = options.apply(session, &mut target, &writer).await?;
        if !target.object.meta_str("deletionTimestamp").is_empty() {
            eprintln!("Warning: Detected changes to resource {} which is currently being deleted.", target.name());
        }
        if !prints_list {
            writer.report(&target.object, outcome)?;
        }
        applied.push(target.object);
        Ok(())
    };
    // After a failure nothing is pruned: the object that failed would be.
    options.method.load(session).await?.require("apply")?.each(apply).await?;

    match applied.as_slice() {
        _ if !prints_list => {}
        [one] => writer.printer.print(one)?,
        all => writer.printer.print(&output::list(all.to_vec(), json!({})))?,
    }
    for target in options.method.prunable(session, &applied).await? {
        if !writer.is_offline {
            let uid = delete::request(&target, &options.deletion.params(writer.dry_run)).await?;
            if options.wait && writer.dry_run == DryRun::None {
                delete::wait(&target, &uid, unless_zero(options.deletion.timeout)).await?;
            }
        }
        writer.report(&target.object, "pruned")?;
    }
    Ok(())
}

impl Options {
    fn validate(&self, dry_run: DryRun) -> Result<()> {
        let Method { server_side, prune, ref selector, .. } = self.method;
        ensure!(
            !server_side || dry_run != DryRun::Client,
            "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server instead?)"
        );
        ensure!(!server_side || !self.force, "--force cannot be used with --server-side");
        ensure!(dry_run != DryRun::Server || !self.force, "--dry-run=server cannot be used with --force");
        ensure!(!self.all || selector.is_empty(), "cannot set --all and --selector at the same time");
        ensure!(!prune || !self.force, "--force cannot be used with --prune");
        ensure!(
            !prune || self.all || !selector.is_empty(),
            "all resources selected for prune without explicitly passing --all. To prune all resources, pass the --all flag. If you did not mean to prune all resources, specify a label selector"
        );
        ensure!(
            !prune || !server_side,
            "--prune is in alpha and doesn't currently work on objects created by server-side apply"
        );
        ensure!(server_side || self.subresource.is_none(), "--subresource can only be specified for --server-side");
        Ok(())
    }

    async fn apply(&self, session: &Session, target: &mut Target, writer: &Writer) -> Result<&'static str> {
        let prefix = target.object.meta_str("generateName");
        ensure!(prefix.is_empty() || !target.name().is_empty(), "from {prefix}: cannot use generate name with apply");
        writer.annotate(&mut target.object)?;
        if self.method.server_side {
            target.subresource = self.subresource.clone().unwrap_or_default();
            return self.method.apply(target, None, writer, true).await;
        }

        last_applied::store(&mut target.object);
        let live = if session.discovery().await?.is_assumed { None } else { find(&target.api, target.name()).await? };
        if live.as_ref().is_some_and(|live| last_applied::text(live).is_none()) {
            eprintln!(
                "Warning: resource {} is missing the {ANNOTATION} annotation which is required by kubectl apply. kubectl apply should only be used on resources created declaratively by either kubectl create --save-config or kubectl apply. The missing annotation will be patched automatically.",
                target.plural_name()
            );
        }

        let desired = target.object.clone();
        match self.method.apply(target, live.as_ref(), writer, self.overwrite).await {
            Err(error)
                if self.force && live.is_some() && status(&error).is_some_and(|it| matches!(it.code, 409 | 422)) =>
            {
                self.recreate(target, desired, writer).await.map(|()| "configured")
            }
            result => result,
        }
    }

    /// If the new object is rejected, the old one is created again.
    async fn recreate(&self, target: &mut Target, desired: Value, writer: &Writer) -> Result<()> {
        let uid = delete::request(target, &self.deletion.params(DryRun::None)).await?;
        delete::wait(target, &uid, unless_zero(self.deletion.timeout)).await?;

        let old = std::mem::replace(&mut target.object, desired);
        let Err(error) = target.create(&writer.params).await else { return Ok(()) };
        target.object = old;
        target
            .create(&writer.params)
            .await
            .ok()
            .with_context(|| format!("{error}, and the original object could not be restored"))?;
        Err(error)
    }
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
