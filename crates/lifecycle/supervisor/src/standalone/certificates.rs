//! Reads and watches the certificates that the user provides.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use coracle_instance::Scope;
use coracle_pki::{Authority, Issued, LeafParams};
use jiff::{SignedDuration, Timestamp};

use super::KeyPairFiles;
use crate::options::files;

const SELF_SIGNED_VALIDITY: SignedDuration = SignedDuration::from_hours(24 * 365);

/// Reads a certificate and its key, and checks that they match.
pub(super) fn read_key_pair(pair: &KeyPairFiles, cert_flag: &str, key_flag: &str) -> Result<Issued> {
    let cert_pem = files::read(cert_flag, &pair.cert)?;
    let key_pem = files::read(key_flag, &pair.key)?;
    let issued = Issued { cert_pem, key_pem };
    let context = || format!("{cert_flag} {} and {key_flag} {}", pair.cert.display(), pair.key.display());
    crate::control_plane::refresh::serving_certificate(&issued).validate().with_context(context)?;
    Ok(issued)
}

/// Reads a file that must contain at least one certificate.
pub(crate) fn read_ca_bundle(flag: &str, path: &Path) -> Result<String> {
    let pem = files::read(flag, path)?;
    let is_valid = coracle_pki::certificates_from_pem(&pem).is_ok_and(|certificates| !certificates.is_empty());
    ensure!(is_valid, "{flag} {}: contains no certificate in PEM", path.display());
    Ok(pem)
}

/// Issues a serving certificate from a CA that is then discarded.
pub(super) fn self_signed(alt_names: &[String]) -> Result<Issued, coracle_pki::Error> {
    let now = Timestamp::now();
    let (authority, _) = Authority::create("self-signed", now, SELF_SIGNED_VALIDITY)?;
    let leaf = LeafParams {
        common_name: alt_names.first().map_or("localhost", String::as_str),
        organizations: &[],
        alt_names,
        client: false,
        server: true,
        valid_for: SELF_SIGNED_VALIDITY,
    };
    authority.issue(&leaf, now)
}

/// Issues the certificate of an HTTPS port for which the user has given none.
pub(crate) fn for_localhost() -> Result<Issued, coracle_pki::Error> {
    self_signed(&["localhost".to_owned(), "127.0.0.1".to_owned()])
}

/// Calls `install` with the content of a CA bundle, now and whenever it changes.
pub(super) fn watch_ca_bundle(
    flag: &'static str,
    path: &Path,
    scope: &Scope,
    install: impl Fn(&str) -> Result<()> + Send + Sync + 'static,
) -> Result<()> {
    // It may have changed since the start, which can wait for TLS bootstrap.
    let pem = read_ca_bundle(flag, path)?;
    install(&pem)?;
    files::watch(flag, path.to_owned(), pem, scope, move |pem| install(pem).map_err(|error| format!("{error:#}")))
}

/// Calls `install` whenever the files of `--tls-cert-file` and `--tls-private-key-file` change and match.
pub(super) fn watch_key_pair(
    pair: &KeyPairFiles,
    scope: &Scope,
    install: impl Fn(&Issued) -> Result<()> + Send + Sync + 'static,
) -> Result<()> {
    let cert_flag = "--tls-cert-file";
    let key_flag = "--tls-private-key-file";
    let install = Arc::new(install);
    for (flag, path) in [(cert_flag, &pair.cert), (key_flag, &pair.key)] {
        let pair = pair.clone();
        let install = install.clone();
        files::watch(flag, path.clone(), files::read(flag, path)?, scope, move |_| {
            let installed = read_key_pair(&pair, cert_flag, key_flag).and_then(|issued| install(&issued));
            installed.map_err(|error| format!("{error:#}"))
        })?;
    }
    Ok(())
}
