//! Renews certificates, including the admin certificate in kubeconfigs that were already written.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;

use base64::Engine as _;
use coracle_pki::Issued;
use jiff::Timestamp;

use crate::credentials::{ETCD_LEAVES, reissue};
use crate::files::failed;
use crate::{DataDir, Result, prepare_admin, recorded_kubeconfigs};

const KUBECONFIG_BYTES_MAX: u64 = 16 << 20;

/// Replaces all leaf certificates of a control plane, due or not. The API server's goes last, because a running server
/// watches that one.
pub fn renew_leaves(data_dir: &DataDir, now: Timestamp) -> Result<()> {
    if let Some(old) = reissue(data_dir, "admin", now)? {
        renew_admin(data_dir, &old, now)?;
    }
    let others = ["kubelet", "apiserver-kubelet-client", "front-proxy-client", "apiserver"];
    ETCD_LEAVES.into_iter().chain(others).try_for_each(|name| reissue(data_dir, name, now).map(drop))
}

/// Returns when each certificate of a data directory expires, by name; `None` for a damaged one.
pub fn expiration_times(data_dir: &DataDir) -> Result<BTreeMap<String, Option<Timestamp>>> {
    let (dir, mut times) = (data_dir.pki(""), BTreeMap::new());
    for entry in std::fs::read_dir(&dir).map_err(failed("read", &dir))?.flatten() {
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let Some(name) = file_name.strip_suffix(".crt").or_else(|| file_name.strip_suffix("-current.pem")) else {
            continue;
        };
        let pem = std::fs::read(entry.path()).map_err(failed("read", &entry.path()))?;
        let info = coracle_pki::certificate_info(&String::from_utf8_lossy(&pem));
        times.insert(name.to_owned(), info.ok().map(|info| info.not_after));
    }
    Ok(times)
}

/// Renews the admin certificate if it is due, and replaces `current` in the cluster's kubeconfigs.
pub fn renew_admin(data_dir: &DataDir, current: &Issued, now: Timestamp) -> Result<Issued> {
    let users = recorded_kubeconfigs(data_dir)?.into_iter().map(|kubeconfig| kubeconfig.path);
    let renewed = prepare_admin(data_dir, now)?;
    if renewed != *current {
        for path in users.chain([data_dir.admin_kubeconfig()]) {
            match replace_credentials(&path, current, &renewed) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, path = %path.display(), "failed to renew the certificate in a kubeconfig");
                }
                _ => {}
            }
        }
    }
    Ok(renewed)
}

/// Edits the text in place, which preserves the file's owner, mode and current context.
fn replace_credentials(path: &Path, old: &Issued, new: &Issued) -> io::Result<()> {
    let encode = |pem: &str| base64::engine::general_purpose::STANDARD.encode(pem);
    let mut file = std::fs::OpenOptions::new().read(true).write(true).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > KUBECONFIG_BYTES_MAX {
        return Err(io::Error::other("not a regular file of a kubeconfig's size"));
    }
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let (certificate, key) = (encode(&old.cert_pem), encode(&old.key_pem));
    if !text.contains(&certificate) || !text.contains(&key) {
        return Ok(());
    }
    let text = text.replace(&certificate, &encode(&new.cert_pem)).replace(&key, &encode(&new.key_pem));
    file.rewind()?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}
