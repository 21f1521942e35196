//! The log of a cluster in the background, which is both outputs of its process.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_bootstrap::DataDir;

use crate::cluster::Cluster;
use crate::plan::State;

const BYTES_MAX: u64 = 8 << 20;
/// With less, the disk counts as full. A failed start frees the little that it has written.
const FREE_BYTES_MIN: u64 = 1 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);

/// Rotates the log of the named cluster in `data_dir` whenever it is full. Never returns.
pub async fn limit_log(data_dir: DataDir) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = coracle_tasks::blocking(|| rotate(&data_dir)) {
            coracle_tasks::warn_limited!("failed to rotate the log: {error:#}");
        }
    }
}

/// Returns the previous file and the current one.
pub(crate) fn files(data_dir: &DataDir) -> [PathBuf; 2] {
    ["log.1", "log"].map(|name| data_dir.root().with_file_name(name))
}

pub(crate) fn open(data_dir: &DataDir) -> Result<File> {
    let [_, path] = files(data_dir);
    File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(&path)
        .with_context(|| format!("open {}", path.display()))
}

pub(crate) fn read_from(data_dir: &DataDir, offset: u64) -> Result<Vec<u8>> {
    let [_, path] = files(data_dir);
    let mut file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
    file.seek(SeekFrom::Start(offset))?;

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Says so if the disk is full, which a process cannot report in its log.
pub(crate) fn full_disk_note(data_dir: &DataDir) -> Option<String> {
    let [_, path] = files(data_dir);
    let disk = rustix::fs::statvfs(path.as_path()).ok()?;
    let is_full = disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN;
    is_full.then(|| format!("the disk of {} is full", path.display()))
}

pub(crate) async fn print(cluster: &Cluster, follow: bool) -> Result<()> {
    let [previous, current] = files(&cluster.data_dir);
    ensure!(current.exists(), "the cluster {} has only run in the foreground, and printed its log there", cluster.name);
    coracle_host::sigpipe::exit_when_output_is_closed();
    if previous.exists() {
        std::io::copy(&mut File::open(previous)?, &mut std::io::stdout())?;
    }

    let mut file = File::open(current)?;
    loop {
        let goes_on = follow && cluster.state() == State::Running;
        if file.metadata()?.len() < file.stream_position()? {
            file.rewind()?;
        }
        std::io::copy(&mut file, &mut std::io::stdout())?;
        if !goes_on {
            return Ok(std::io::stdout().flush()?);
        }
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

/// Copies and truncates, because local nodes write to the same open file.
fn rotate(data_dir: &DataDir) -> Result<()> {
    let [previous, current] = files(data_dir);
    if current.metadata()?.len() > BYTES_MAX {
        let copied = std::fs::copy(current, previous);
        open(data_dir)?.set_len(0)?;
        copied?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_goes_on_in_the_rotated_log() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(&dir.path().join("data"));
        let mut writer = open(&data_dir)?;
        writer.set_len(BYTES_MAX + 1)?;
        for _ in 0..2 {
            rotate(&data_dir)?;
            writer.write_all(b"line")?;
        }
        assert_eq!(files(&data_dir).map(|file| file.metadata().expect("a file").len()), [BYTES_MAX + 1, 8]);
        Ok(())
    }
}
