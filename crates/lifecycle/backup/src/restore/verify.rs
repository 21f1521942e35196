//! `coracle backup --verify`: takes the first steps of a restore and of the start after it, and writes nothing.

use std::path::Path;

use anyhow::{Context as _, Result};

use super::Keys;
use crate::Backup;

impl Backup {
    /// Fails unless each key that a start cannot replace loads, and each object can be decrypted.
    /// `encryption_config` is the file of `--encryption-provider-config`.
    pub fn verify(&self, encryption_config: Option<&Path>) -> Result<()> {
        let verified = crate::keys::load(&self.summary.setup).and_then(|()| {
            let keys = Keys::load(self.summary.setup.cluster_key()?, encryption_config)?;
            for object in &self.objects {
                keys.decrypt(&mut object.clone())?;
            }
            Ok(())
        });
        verified.with_context(|| format!("a restore of {} would fail", self.location))
    }
}
