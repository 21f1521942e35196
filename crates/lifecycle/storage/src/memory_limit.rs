//! Records the limit on decoded objects that is in effect, so that the next start does not raise it again.

use std::path::PathBuf;

use coracle_bootstrap::DataDir;

/// The version of the format, before the number of bytes.
const PREFIX: &str = "v1 ";

/// Returns the limit of the last start. Without a readable record, there was none.
pub(crate) fn load(data_dir: &DataDir) -> u64 {
    let text = std::fs::read_to_string(path(data_dir)).ok();
    text.and_then(|text| text.strip_prefix(PREFIX)?.strip_suffix('\n')?.parse().ok()).unwrap_or(u64::MAX)
}

/// A failure stops no start, since a server must start on a full disk.
pub(crate) fn save(data_dir: &DataDir, bytes_max: u64) {
    if load(data_dir) != bytes_max
        && let Err(error) = std::fs::write(path(data_dir), format!("{PREFIX}{bytes_max}\n"))
    {
        tracing::warn!(%error, "failed to record the limit on decoded objects: the next start may raise it");
    }
}

fn path(data_dir: &DataDir) -> PathBuf {
    data_dir.store().join("memory-limit")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The form in which servers have stored it.
    const VERSION_1: &str = "v1 400\n";

    #[test]
    fn only_a_whole_record_of_this_version_counts() -> std::io::Result<()> {
        let root = tempfile::tempdir()?;
        let data_dir = DataDir::new(root.path());
        std::fs::create_dir(data_dir.store())?;
        assert_eq!(load(&data_dir), u64::MAX);

        save(&data_dir, 400);
        assert_eq!((std::fs::read_to_string(path(&data_dir))?.as_str(), load(&data_dir)), (VERSION_1, 400));

        for text in ["", "v1 4", "v2 400\n"] {
            std::fs::write(path(&data_dir), text)?;
            assert_eq!(load(&data_dir), u64::MAX, "{text:?}");
        }
        Ok(())
    }
}
