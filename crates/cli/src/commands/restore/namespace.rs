//! `coracle restore --namespace --replace`, and the commands that a restore suggests.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_backup::{Backup, Key, NamespaceTarget, Report};
use coracle_bootstrap::DataDir;
use coracle_insight::counted;

use super::{Options, describe_age, print_plan};

/// Takes the namespace back to the backup, or prints the plan for that.
pub(super) fn replace(
    backup: &mut Backup,
    name: &str,
    options: &Options,
    data_dir: &DataDir,
    encryption_config: Option<&Path>,
    report: &mut Report,
) -> Result<()> {
    let client = &crate::commands::token::admin_client(data_dir)?;
    let prefer_backup = options.prefer_backup.as_deref();
    let target = NamespaceTarget { name, client, data_dir, prefer_backup, encryption_config };
    let age = describe_age(backup);
    if options.dry_run {
        let images = if options.images { backup.describe_images() } else { Vec::new() };
        let mut plan = backup.preview_namespace(target)?;
        say!("{age}");
        print_plan(&[images, plan.describe()].concat());
        *report = plan.report;
        return Ok(());
    }
    if options.images {
        backup.restore_images(data_dir, report)?;
    }

    let key_file = key_file(options, data_dir)?;
    let key = key_file.as_deref().map(Key::read).transpose()?;
    let flags = flags(data_dir, key_file.as_deref(), encryption_config);
    let announce = |before: &Path| {
        say!("{age}");
        say!("The present objects and volumes are kept. To return to them, run:");
        say!("  coracle restore {} --namespace {name} --replace{flags}", word(before));
    };

    let is_replaced = backup.replace_namespace(target, key.as_ref(), &announce, report)?.is_some();
    if !is_replaced {
        say!("{age}");
    }
    let volumes = counted(report.volumes, "volume");
    match (report.failures.is_empty(), is_replaced || report.created > 0) {
        (true, true) => say!("Namespace {name}: took its objects back, and restored {volumes}."),
        (true, false) => say!("Nothing was changed: namespace {name} has nothing to take back."),
        (false, true) => say!("Namespace {name} is not back yet, and its pods may be stopped."),
        (false, false) => say!("Nothing was changed."),
    }
    Ok(())
}

/// Says that a restore has found nothing to do, and which command the user may have meant.
pub(super) fn advise(options: &Options, flags: &str) {
    let name = options.namespace.as_deref().unwrap_or("NAME");
    say!(
        "Nothing was changed, because this restores only what is missing. To take a namespace back to the backup, run:"
    );
    say!("  coracle restore {} --namespace {name} --replace{flags}", word(&options.backup));
}

/// Returns the flags with which a suggested command reaches the same cluster and can read the backup, each after a space.
pub(super) fn flags(data_dir: &DataDir, key_file: Option<&Path>, encryption_config: Option<&Path>) -> String {
    let files = [
        ("--data-dir", Some(data_dir.root())),
        ("--backup-key-file", key_file),
        ("--encryption-provider-config", encryption_config),
    ];
    files.iter().filter_map(|(flag, path)| Some(format!(" {flag} {}", word((*path)?)))).collect()
}

/// Makes the restores that a message suggests ready to run. The planner knows neither the backup's name nor the `flags`.
pub(super) fn complete(message: &str, backup: &Path, flags: &str) -> String {
    let parts = message.split('`').map(|part| match part.strip_prefix("coracle restore BACKUP ") {
        Some(rest) => format!("coracle restore {} {rest}{flags}", word(backup)),
        None => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

/// Returns the key for the backup that leads back, which must be as well protected as the cluster's other backups.
fn key_file(options: &Options, data_dir: &DataDir) -> Result<Option<PathBuf>> {
    let file = match options.access.key_file() {
        Some(file) => Some(file.to_owned()),
        None => crate::commands::upgrade::backup::key_file(data_dir)?,
    };
    let resolve = |file: PathBuf| match file.is_file() {
        true => file.canonicalize().with_context(|| format!("read {}", file.display())),
        false => Ok(file),
    };
    file.map(resolve).transpose()
}

/// Returns a path as one word of a shell.
fn word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|it| it.is_alphanumeric() || "/._-:+@".contains(it));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
