//! The files of a control plane while the cluster's CA is replaced.
//!
//! `ca.crt` holds all trusted CAs, first the one whose key is in `ca.key`. A phase changes several files, so it is first
//! written to a journal, from which the next start completes it.

use std::io::ErrorKind;

use base64::Engine as _;
use coracle_pki::{key_hashes, split_bundle};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::credentials::{authority, unexpired};
use crate::files::{failed, read, write};
use crate::{CertificateKey, DataDir, Error, Result};

/// The file in `pki` with the current CA as signed by the previous one, and so on back. Servers send it, so that clients
/// that have an earlier CA accept them.
pub const CROSS_FILE: &str = "ca-cross.pem";
/// The file in `pki` with the CAs that are no longer trusted.
pub const RETIRED_FILE: &str = "ca-retired.pem";
const JOURNAL: &str = "ca-rotation.json";
const VERSION: u32 = 1;
/// Verifiers limit the length of a chain.
const CROSS_CERTIFICATES_MAX: usize = 4;
const RETIRED_MAX: usize = 32;

/// The steps of a rotation, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// Both CAs are trusted, and the old one signs.
    Trust,
    /// Both CAs are trusted, and all certificates are issued again by the new one.
    Reissue,
    /// Only the new CA is trusted.
    Retire,
}

/// The replacement of one CA by another, with all that a control plane needs to follow it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rotation {
    version: u32,
    /// The step to carry out.
    pub phase: Phase,
    /// What `ca.crt` held before.
    pub old_pem: String,
    /// The new CA.
    pub new_pem: String,
    new_key_pem: String,
    /// What [`CROSS_FILE`] holds once the new CA signs.
    pub cross_pem: String,
}

impl Rotation {
    /// Generates a successor for the data directory's CA. Nothing is written.
    pub fn begin(data_dir: &DataDir, now: Timestamp) -> Result<Self> {
        let (current, old) = authority(data_dir, now)?;
        // OpenSSL takes a certificate whose issuer has the same name for self-signed.
        let name = format!("kubernetes-{}", now.as_millisecond());
        let (new, cross) = crate::validity::create_successor(&current, &name, now)?;
        let earlier = unexpired(&read(&data_dir.pki(CROSS_FILE))?.unwrap_or_default(), now);
        Ok(Self {
            version: VERSION,
            phase: Phase::Trust,
            old_pem: split_bundle(&old.cert_pem).concat(),
            new_pem: new.cert_pem,
            new_key_pem: new.key_pem,
            cross_pem: split_bundle(&(cross + &earlier)).into_iter().take(CROSS_CERTIFICATES_MAX).collect(),
        })
    }

    /// Returns the CAs that are trusted in this phase, the signing one first.
    #[must_use]
    pub fn bundle(&self) -> String {
        match self.phase {
            Phase::Trust => format!("{}{}", self.old_pem, self.new_pem),
            Phase::Reissue => format!("{}{}", self.new_pem, self.old_pem),
            Phase::Retire => self.new_pem.clone(),
        }
    }

    /// Encrypts the rotation for the cluster's other control planes.
    pub fn seal(&self, data_dir: &DataDir) -> Result<Vec<u8>> {
        shared_key(data_dir)?.seal(self.to_json())
    }

    /// Reads what a control plane of this cluster has sealed.
    pub fn open(data_dir: &DataDir, sealed: &[u8]) -> Result<Self> {
        let refused = |reason: &str| Error::Refused(format!("the record of the CA rotation {reason}"));
        let json = shared_key(data_dir)?.open(sealed);
        let json = json.ok_or_else(|| refused("was not encrypted with this machine's pki/encryption.key"))?;
        Self::from_json(&json).ok_or_else(|| refused("is from another version of Coracle"))
    }

    /// Brings the files to this phase, unless they have reached it. Only the holder of the data directory's lock may call
    /// this. Fails if the machine has neither CA.
    pub fn apply(&self, data_dir: &DataDir) -> Result<()> {
        settle(data_dir)?;
        let hashes = |file| Ok::<_, Error>(key_hashes(&read(&data_dir.pki(file))?.unwrap_or_default()));
        let trusted = hashes("ca.crt")?;
        let retired = hashes(RETIRED_FILE)?;
        let first = |pem: &str| key_hashes(pem).into_iter().next().unwrap_or_default();
        let old = first(&self.old_pem);
        let new = first(&self.new_pem);
        let reached = match trusted.first() {
            // A record of an earlier rotation.
            _ if retired.contains(&new) => return Ok(()),
            Some(signer) if *signer == old => trusted.contains(&new).then_some(Phase::Trust),
            Some(signer) if *signer == new && trusted.contains(&old) => Some(Phase::Reissue),
            Some(signer) if *signer == new => Some(Phase::Retire),
            _ => {
                let reason = "this machine has neither the old nor the new CA of the cluster's last rotation: run `coracle reset` here and join again, or, if you replaced the CA by hand, delete Secret kube-system/coracle-ca-rotation";
                return Err(Error::Refused(reason.to_owned()));
            }
        };
        if reached >= Some(self.phase) {
            return Ok(());
        }
        write(&data_dir.pki(JOURNAL), &self.to_json(), 0o600)?;
        settle(data_dir)
    }

    fn to_json(&self) -> Vec<u8> {
        coracle_json::to_vec(self).expect("a rotation is plain data")
    }

    fn from_json(json: &[u8]) -> Option<Self> {
        coracle_json::from_slice::<Self>(json).ok().filter(|rotation| rotation.version == VERSION)
    }
}

/// Adds CAs to [`RETIRED_FILE`].
pub fn record_retired(data_dir: &DataDir, pem: &str) -> Result<()> {
    let earlier = split_bundle(&retired_cas(data_dir)?);
    let mut all = split_bundle(pem);
    all.retain(|ca| !earlier.contains(ca));
    if all.is_empty() {
        return Ok(());
    }
    let text: String = all.into_iter().chain(earlier).take(RETIRED_MAX).collect();
    write(&data_dir.pki(RETIRED_FILE), text.as_bytes(), 0o644)
}

/// Returns the CAs that the cluster had before, in PEM.
pub fn retired_cas(data_dir: &DataDir) -> Result<String> {
    Ok(read(&data_dir.pki(RETIRED_FILE))?.unwrap_or_default())
}

/// Carries out the phase in the journal, if there is one.
pub(crate) fn settle(data_dir: &DataDir) -> Result<()> {
    let path = data_dir.pki(JOURNAL);
    let Some(json) = read(&path)? else { return Ok(()) };
    let rotation = Rotation::from_json(json.as_bytes()).ok_or_else(|| Error::Damaged {
        path: path.clone(),
        reason: "it is not a CA rotation of this version: start the version that wrote it".to_owned(),
    })?;
    if rotation.phase >= Phase::Reissue {
        write(&data_dir.pki(CROSS_FILE), rotation.cross_pem.as_bytes(), 0o644)?;
        write(&data_dir.pki("ca.key"), rotation.new_key_pem.as_bytes(), 0o600)?;
    }
    if rotation.phase == Phase::Retire {
        record_retired(data_dir, &rotation.old_pem)?;
    }
    write(&data_dir.pki("ca.crt"), rotation.bundle().as_bytes(), 0o644)?;
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", &path)(error)),
        _ => Ok(()),
    }
}

/// All control planes have the encryption key, and neither readers of Secrets nor holders of the old CA's key do.
fn shared_key(data_dir: &DataDir) -> Result<CertificateKey> {
    let path = data_dir.pki("encryption.key");
    let key = read(&path)?.and_then(|text| base64::engine::general_purpose::STANDARD.decode(text.trim()).ok());
    let key = key.ok_or_else(|| Error::Damaged { path, reason: "it is missing or not base64".to_owned() })?;
    Ok(CertificateKey::derive(&key, "coracle CA rotation"))
}

#[cfg(test)]
mod tests {
    use coracle_pki::{is_issued_by, vouched_for};

    use super::*;
    use crate::Credentials;

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn start(data_dir: &DataDir) -> Result<Credentials> {
        crate::prepare(data_dir, "n1", &[], &[], NOW, false)
    }

    #[test]
    fn a_start_completes_a_phase_that_was_cut_off_after_any_file() -> Result<()> {
        for (files, phase) in [0, 1, 2].into_iter().flat_map(|files| [(files, Phase::Reissue), (files, Phase::Retire)])
        {
            let temporary = tempfile::tempdir().expect("directory");
            let data_dir = DataDir::new(temporary.path());
            let before = start(&data_dir)?;
            let rotation = Rotation { phase, ..Rotation::begin(&data_dir, NOW)? };
            write(&data_dir.pki(JOURNAL), &rotation.to_json(), 0o600)?;
            for (name, text) in
                [(CROSS_FILE, &rotation.cross_pem), ("ca.key", &rotation.new_key_pem)].iter().take(files)
            {
                write(&data_dir.pki(name), text.as_bytes(), 0o600)?;
            }
            let after = start(&data_dir)?;
            assert_eq!(after.ca_cert_pem, rotation.bundle());
            for leaf in [&after.apiserver, &after.kubelet, &after.kubelet_client] {
                assert!(
                    is_issued_by(&leaf.cert_pem, &rotation.new_pem) && leaf.cert_pem.ends_with(&after.ca_cross_pem)
                );
            }
            assert!(vouched_for(&rotation.new_pem, &after.ca_cross_pem, &before.ca_cert_pem).is_some());
            assert_eq!(
                (after.front_proxy_client, start(&data_dir)?.apiserver),
                (before.front_proxy_client, after.apiserver)
            );
        }
        Ok(())
    }

    #[test]
    fn reads_version_1_and_no_later_one() {
        let json =
            r#"{"version":1,"phase":"reissue","oldPem":"old","newPem":"new","newKeyPem":"key","crossPem":"cross"}"#;
        let rotation = Rotation::from_json(json.as_bytes()).expect("version 1");
        assert_eq!((rotation.bundle().as_str(), rotation.to_json().as_slice()), ("newold", json.as_bytes()));
        assert!(Rotation::from_json(json.replace(":1,", ":2,").as_bytes()).is_none());
    }

    #[test]
    fn phases_only_advance_and_only_the_cluster_can_write_them() -> Result<()> {
        let temporary = tempfile::tempdir().expect("directory");
        let [data_dir, stranger] = ["own", "other"].map(|name| DataDir::new(&temporary.path().join(name)));
        let (before, _) = (start(&data_dir)?, start(&stranger)?);
        let trust = Rotation::begin(&data_dir, NOW)?;
        assert!(Rotation::open(&data_dir, &trust.seal(&data_dir)?)? == trust);
        assert!(Rotation::open(&data_dir, &trust.seal(&stranger)?).is_err() && trust.apply(&stranger).is_err());
        trust.apply(&data_dir)?;
        assert_eq!(start(&data_dir)?.apiserver, before.apiserver);
        Rotation { phase: Phase::Retire, ..trust.clone() }.apply(&data_dir)?;
        Rotation { phase: Phase::Reissue, ..trust.clone() }.apply(&data_dir)?;
        assert_eq!(
            (start(&data_dir)?.ca_cert_pem, retired_cas(&data_dir)?),
            (trust.new_pem.clone(), before.ca_cert_pem)
        );
        let second =
            Rotation { phase: Phase::Retire, ..Rotation::begin(&data_dir, NOW + jiff::SignedDuration::from_secs(1))? };
        second.apply(&data_dir).and(trust.apply(&data_dir))?;
        assert_eq!((start(&data_dir)?.ca_cert_pem, split_bundle(&second.cross_pem).len()), (second.new_pem, 2));
        Ok(())
    }
}
