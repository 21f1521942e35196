//! `diff`: compares the live objects with the result of a dry run of `apply`, by the program `diff`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};

use crate::apply::Method;
use crate::apply::last_applied::{self, ANNOTATION};
use crate::errors::{Exit, report};
use crate::listing::find;
use crate::output::without_managed_fields;
use crate::session::Session;
use crate::target::Target;
use crate::write::{DryRun, DryRunFlag, WriteFlags};

/// How often an object is compared again because it changed meanwhile. Source: `maxRetries` of kubectl.
const RETRIES_MAX: usize = 4;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    method: Method,
    /// The field manager that `apply` would use.
    #[arg(long, value_name = "NAME")]
    field_manager: Option<String>,
    /// Compares managedFields too.
    #[arg(long)]
    show_managed_fields: bool,
    /// Shows the values of Secrets.
    #[arg(long)]
    show_secrets: bool,
}

pub async fn run(session: &Session, options: &Options) -> Result<()> {
    let code = compare(session, options).await.inspect_err(|error| _ = report(error)).unwrap_or(2);
    if code == 0 { Ok(()) } else { Err(Exit(code).into()) }
}

async fn compare(session: &Session, options: &Options) -> Result<u8> {
    let dry_run = DryRunFlag { mode: DryRun::Server };
    let flags = WriteFlags { dry_run, field_manager: options.field_manager.clone(), ..WriteFlags::default() };
    let writer = flags.writer(options.method.manager())?;
    let private =
        |prefix| tempfile::Builder::new().prefix(prefix).permissions(std::fs::Permissions::from_mode(0o700)).tempdir();
    let dirs = [private("LIVE-")?, private("MERGED-")?];
    let paths = dirs.each_ref().map(|dir| dir.path());

    let mut results = Vec::new();
    for manifest in options.method.load(session).await?.all()? {
        for retries in 0..=RETRIES_MAX {
            let live = find(&manifest.api, manifest.name()).await?;
            let mut merged = manifest.clone();
            if live.is_some() && !options.method.server_side {
                last_applied::clear(&mut merged.object);
            }
            options.method.apply(&mut merged, live.as_ref(), &writer, true).await?;
            if retries == RETRIES_MAX
                || live.as_ref().is_none_or(|live| live.resource_version() == merged.object.resource_version())
            {
                options.write(paths, &manifest, [live.unwrap_or_default(), merged.object.clone()])?;
                results.push(merged.object);
                break;
            }
        }
    }
    for target in options.method.prunable(session, &results).await? {
        options.write(paths, &target, [target.object.clone(), Value::Null])?;
    }

    let line = std::env::var("KUBECTL_EXTERNAL_DIFF").ok().filter(|line| !line.trim().is_empty());
    let mut words = line.as_deref().unwrap_or("diff -u -N").split_whitespace();
    let program = words.next().unwrap_or_default();
    let status = std::process::Command::new(program).args(words).args(paths).status();
    Ok(status.with_context(|| format!("failed to run {program:?}"))?.code().map_or(2, |code| code as u8))
}

impl Options {
    /// Writes the two versions of an object. One that is null becomes an empty file.
    fn write(&self, dirs: [&Path; 2], target: &Target, mut versions: [Value; 2]) -> Result<()> {
        let Target { resource, object, .. } = target;
        let name = format!("{}.{}.{}.{}", resource.api_version(), resource.kind, object.namespace(), object.name())
            .replace('/', ".");
        if name.starts_with("v1.Secret.") && !self.show_secrets {
            versions = [masked(&versions[0], &versions[1], "before"), masked(&versions[1], &versions[0], "after")];
        }
        for (dir, version) in dirs.into_iter().zip(versions) {
            let shown = if self.show_managed_fields { version } else { without_managed_fields(&version) };
            std::fs::write(dir.join(&name), if shown.is_null() { String::new() } else { crate::to_yaml(&shown) })?;
        }
        Ok(())
    }
}

/// Hides the values of a Secret, and marks those that `other` has differently.
fn masked(secret: &Value, other: &Value, mark: &str) -> Value {
    let mut masked = secret.clone();
    for (key, value) in secret["data"].as_object().into_iter().flatten() {
        let differs = other["data"].get(key).is_some_and(|other| other != value);
        masked["data"][key] = if differs { format!("*** ({mark})").into() } else { "***".into() };
    }
    if last_applied::text(secret).is_some() {
        masked["metadata"]["annotations"][ANNOTATION] = "***".into();
    }
    masked
}
