//! `coracle backup --verify`: takes the first steps of a restore and of the start after it, and writes nothing.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use coracle_pki::{Authority, TokenKey, key_matches};

use super::Keys;
use crate::Backup;
use crate::contents::Setup;

impl Backup {
    /// Fails unless each key that a start cannot replace loads, and each object can be decrypted.
    /// `encryption_config` is the file of `--encryption-provider-config`.
    pub fn verify(&self, encryption_config: Option<&Path>) -> Result<()> {
        let verified = load_keys(&self.summary.setup).and_then(|()| {
            let keys = Keys::load(self.summary.setup.cluster_key()?, encryption_config)?;
            for object in &self.objects {
                keys.decrypt(&mut object.clone())?;
            }
            Ok(())
        });
        verified.with_context(|| format!("a restore of {} would fail", self.location))
    }
}

fn load_keys(setup: &Setup) -> Result<()> {
    TokenKey::load(pem(setup, "sa.key")?).context("pki/sa.key is damaged")?;

    // A start writes the CA's files again from the journal of an interrupted rotation.
    if setup.pki("ca-rotation.json").is_err() {
        load_authority(setup, "ca")?;
    }

    // These are created again if a file is missing, but not if it is damaged.
    for name in ["front-proxy-ca", "etcd-ca"] {
        if setup.pki(&format!("{name}.key")).is_ok() && setup.pki(&format!("{name}.crt")).is_ok() {
            load_authority(setup, name)?;
        }
    }
    Ok(())
}

fn load_authority(setup: &Setup, name: &str) -> Result<()> {
    let certificate = pem(setup, &format!("{name}.crt"))?;
    let key = pem(setup, &format!("{name}.key"))?;
    let damaged = || format!("pki/{name}.key or pki/{name}.crt is damaged");

    ensure!(key_matches(certificate, key).with_context(damaged)?, "pki/{name}.key is not the key of pki/{name}.crt");
    Authority::load(certificate, key).map(drop).with_context(damaged)
}

fn pem<'a>(setup: &'a Setup, name: &str) -> Result<&'a str> {
    std::str::from_utf8(setup.pki(name)?).with_context(|| format!("pki/{name} is damaged"))
}
