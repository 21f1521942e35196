//! Rotates container logs.

use std::path::{Path, PathBuf};

use coracle_cri::ContainerState;
use jiff::Timestamp;

use super::rotated;
use crate::context::{Context, blocking};

const STAMP_FORMAT: &str = "%Y%m%d-%H%M%S";

/// Rotates the log of every running container that has reached the size limit, and reopens one that was deleted.
pub(crate) async fn rotate_all(ctx: &Context) {
    for snapshot in ctx.workers.snapshots().into_values() {
        for container in
            snapshot.runtime.containers.iter().filter(|container| container.state == ContainerState::Running)
        {
            let path = PathBuf::from(&container.log_path);
            let result = match tokio::fs::metadata(&path).await {
                Ok(file) if file.len() >= ctx.config.container_log_bytes_max => rotate(ctx, &container.id, &path).await,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound && path.is_absolute() => {
                    ctx.runtime.reopen_container_log(&container.id).await.map_err(Into::into)
                }
                _ => Ok(()),
            };
            if let Err(error) = result {
                coracle_tasks::warn_limited!(%error, path = %path.display(), "failed to rotate container log");
            }
        }
    }
}

async fn rotate(ctx: &Context, id: &str, path: &Path) -> crate::Result<()> {
    let keep = ctx.config.container_log_files_max.max(2) - 2;
    let log = path.to_owned();
    let now = ctx.config.clock.now();
    let target = blocking(move || move_aside(&log, keep, now)).await;
    let target = target.map_err(|error| crate::Error::message(format!("rename the log: {error}")))?;
    if let Err(error) = ctx.runtime.reopen_container_log(id).await {
        // The container is still writing to the renamed file, so undo the rename.
        let _ = tokio::fs::rename(&target, path).await;
        return Err(error.into());
    }
    Ok(())
}

/// Keeps `keep` rotated files, and renames the log so that it sorts after them even if the clock was set back.
fn move_aside(path: &Path, keep: usize, now: Timestamp) -> std::io::Result<PathBuf> {
    let old = rotated(path);
    for file in old.iter().take(old.len().saturating_sub(keep)) {
        let _ = std::fs::remove_file(file);
    }
    let after_newest = old.last().and_then(|newest| {
        let stamp = jiff::civil::DateTime::strptime(STAMP_FORMAT, newest.extension()?.to_str()?).ok()?;
        jiff::tz::Offset::UTC.to_timestamp(stamp).ok()?.checked_add(jiff::SignedDuration::from_secs(1)).ok()
    });
    let mut target = path.as_os_str().to_owned();
    target.push(format!(".{}", after_newest.map_or(now, |time| time.max(now)).strftime(STAMP_FORMAT)));
    std::fs::rename(path, &target).map(|()| target.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_files_stay_when_the_clock_goes_back() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("0.log");
        for (content, second) in [("a", 9000), ("b", 100), ("c", 100)] {
            std::fs::write(&path, content).expect("write");
            move_aside(&path, 1, Timestamp::from_second(second).expect("time")).expect("rotate");
        }
        let kept: Vec<_> = rotated(&path).iter().map(|file| std::fs::read_to_string(file).expect("read")).collect();
        assert_eq!(kept, ["b", "c"]);
    }
}
