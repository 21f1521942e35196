//! Checks that the keys of a backup load, as the start after a restore needs.

use anyhow::{Context as _, Result, ensure};
use coracle_pki::{Authority, TokenKey, key_matches};

use crate::contents::Setup;

/// Fails if no cluster could start from a backup, because of its keys. A separate API server keeps its CA elsewhere.
pub(crate) fn check(setup: &Setup) -> Result<()> {
    if ["ca.crt", "ca.key", "sa.key"].iter().all(|name| setup.pki(name).is_err()) {
        return Ok(());
    }
    load(setup).context("no cluster could start with these keys; put the file back from an earlier backup")
}

/// Fails unless each key loads that a start cannot replace.
pub(crate) fn load(setup: &Setup) -> Result<()> {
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
