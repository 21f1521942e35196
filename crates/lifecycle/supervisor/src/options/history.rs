//! Turns on the history of objects.

use std::sync::Arc;
use std::time::Duration;

use coracle_apiserver::{HistoryConfig, Server};
use coracle_bootstrap::DataDir;
use coracle_store::Encryptor;

const AGE_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3600);
const MEBIBYTES_DEFAULT: u32 = 64;

/// Limits of the history. Unset fields use the flag's default, and a zero turns it off.
#[derive(Debug, Clone, Default)]
pub struct HistoryOptions {
    /// Older history is deleted.
    pub age_max: Option<Duration>,
    /// Beyond this total size, the oldest history is deleted.
    pub mebibytes_max: Option<u32>,
}

impl HistoryOptions {
    pub(crate) fn start(&self, server: &Arc<Server>, data_dir: &DataDir, seal: Arc<dyn Encryptor>) {
        let dir = data_dir.history();
        let age_max = self.age_max.unwrap_or(AGE_DEFAULT);
        let bytes_max = u64::from(self.mebibytes_max.unwrap_or(MEBIBYTES_DEFAULT)) << 20;
        if !age_max.is_zero() && bytes_max > 0 {
            server.keep_history(HistoryConfig { dir, age_max, bytes_max, seal });
        } else if dir.exists()
            && let Err(error) = delete(data_dir)
        {
            tracing::warn!(%error, dir = %dir.display(), "failed to delete the history");
        }
    }
}

/// Deletes the files of the history, and their directory unless it holds others.
fn delete(data_dir: &DataDir) -> anyhow::Result<()> {
    let own = coracle_bootstrap::Ownership::of(data_dir)?.contents(data_dir)?.own;
    let paths = own.iter().map(|path| data_dir.root().join(path));
    paths.filter(|path| path.starts_with(data_dir.history())).try_for_each(std::fs::remove_file)?;

    let _ = std::fs::remove_dir(data_dir.history());
    Ok(())
}
