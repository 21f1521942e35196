//! What the latest `coracle upgrade FILE` on this machine has set out to do.
//!
//! A command that fails early leaves no trace on any node. Without this file, a rollback would take back the upgrade before.

use std::io::ErrorKind;

use anyhow::{Context as _, Result};
use coracle_files::{Durability, Replace};
use serde::{Deserialize, Serialize};

use crate::record::Dir;

const FILE: &str = "intent.json";
const VERSION: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    version: u32,
    /// The number of its upgrade. `None` until it has a plan.
    pub generation: Option<u64>,
}

impl Intent {
    pub fn new(generation: Option<u64>) -> Self {
        Self { version: VERSION, generation }
    }

    pub fn load(dir: &Dir) -> Result<Option<Self>> {
        let path = dir.0.join(FILE);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let intent = coracle_json::from_slice::<Self>(&bytes).ok().filter(|intent| intent.version == VERSION);
        intent.map(Some).with_context(|| format!("{} is damaged or of a newer release: delete it", path.display()))
    }

    pub fn save(self, dir: &Dir) -> Result<()> {
        let path = dir.0.join(FILE);
        let written = Replace::new(&path, Durability::Synced).write(&coracle_json::to_vec(&self)?);
        written.with_context(|| format!("write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_a_newer_one_is_rejected() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = Dir(temporary.path().to_owned());
        Intent::new(None).save(&dir)?;
        assert_eq!(Intent::load(&dir)?, Some(Intent::new(None)));

        std::fs::write(dir.0.join(FILE), r#"{"version":1,"generation":2}"#)?;
        assert_eq!(Intent::load(&dir)?, Some(Intent::new(Some(2))));

        std::fs::write(dir.0.join(FILE), r#"{"version":2}"#)?;
        assert!(Intent::load(&dir).is_err());
        Ok(())
    }
}
