//! The backup that comes before an upgrade.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_backup::{Key, Location, S3Options};
use coracle_bootstrap::{DataDir, RunningFlags};

const PREFIX: &str = "coracle-upgrade-";
const KEPT_MAX: usize = 3;

/// Backs up the objects, settings and keys, and returns the file. Removes the oldest such files.
pub(super) fn take(data_dir: &DataDir) -> Result<PathBuf> {
    let dir = directory(data_dir)?;
    let entries = dir.read_dir().with_context(|| format!("open {}", dir.display()))?;
    let number_of = |name: &str| name.strip_prefix(PREFIX)?.strip_suffix(".backup")?.parse::<u32>().ok();
    let mut numbers: Vec<u32> = entries.flatten().filter_map(|entry| number_of(entry.file_name().to_str()?)).collect();
    numbers.sort();

    let path_of = |number: u32| dir.join(format!("{PREFIX}{number}.backup"));
    let path = path_of(numbers.last().map_or(1, |last| last.saturating_add(1)));
    coracle_backup::create(data_dir, &Location::parse(&path, &S3Options::default())?, key(data_dir)?.as_ref(), None)?;

    for old in numbers.into_iter().rev().skip(KEPT_MAX - 1) {
        coracle_host::fs::remove_all(&path_of(old))?;
    }
    Ok(path)
}

/// Fails if [`take`] would, as on a disk without room. Keeps no file.
pub(super) fn rehearse(data_dir: &DataDir) -> Result<()> {
    let path = directory(data_dir)?.join(format!("{PREFIX}0.backup"));
    // An interrupted command may have left it.
    coracle_host::fs::remove_all(&path)?;

    let target = Location::parse(&path, &S3Options::default())?;
    coracle_backup::create_unrecorded(data_dir, &target, key(data_dir)?.as_ref()).context("the backup would fail")?;
    Ok(coracle_host::fs::remove_all(&path)?)
}

fn directory(data_dir: &DataDir) -> Result<PathBuf> {
    let dir = data_dir.backups();
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.with_context(|| format!("create {}", dir.display()))?;
    Ok(dir)
}

/// Returns the key of the automatic backups, so that this one is as well protected.
fn key(data_dir: &DataDir) -> Result<Option<Key>> {
    key_file(data_dir)?.as_deref().map(Key::read).transpose()
}

/// Returns the `--backup-key-file` of the running cluster.
pub(in crate::commands) fn key_file(data_dir: &DataDir) -> Result<Option<PathBuf>> {
    let flags = RunningFlags::last(data_dir).context("the cluster's flags are not recorded: restart Coracle first")?;
    let Some((_, file)) = flags.pairs().into_iter().rfind(|(key, _)| key == "backup-key-file") else { return Ok(None) };

    // The path may be relative.
    Ok(Some(Path::new(&format!("/proc/{}/cwd", flags.pid)).join(file)))
}
