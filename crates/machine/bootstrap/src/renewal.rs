//! Renews certificates, including the admin certificate in kubeconfigs that were already written.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_client::Kubeconfig;
use coracle_files::{Durability, Replace};
use coracle_pki::{Issued, certificate_info};
use jiff::Timestamp;

use crate::credentials::{ETCD_LEAVES, reissue};
use crate::files::{failed, read};
use crate::kubeconfig::{as_owner, own_names};
use crate::{DataDir, Result, prepare_admin, recorded_kubeconfigs};

const KUBECONFIG_BYTES_MAX: u64 = 16 << 20;

/// Replaces all leaf certificates of a control plane, due or not. The API server's goes last, because a running server
/// watches that one.
pub fn renew_leaves(data_dir: &DataDir, now: Timestamp) -> Result<()> {
    if reissue(data_dir, "admin", now)?.is_some() {
        renew_admin(data_dir, now)?;
    }
    let others = ["kubelet", "apiserver-kubelet-client", "front-proxy-client", "apiserver"];
    ETCD_LEAVES.into_iter().chain(others).try_for_each(|name| reissue(data_dir, name, now).map(drop))
}

/// Returns when each certificate of a data directory expires, by name; `None` for a damaged one.
pub fn expiration_times(data_dir: &DataDir) -> Result<BTreeMap<String, Option<Timestamp>>> {
    let dir = data_dir.pki("");
    let mut times = BTreeMap::new();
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

/// Renews the admin certificate if it is due, and brings it and the CAs up to date in the cluster's kubeconfigs.
pub fn renew_admin(data_dir: &DataDir, now: Timestamp) -> Result<Issued> {
    let admin = prepare_admin(data_dir, now)?;
    update_kubeconfigs(data_dir, &admin)?;
    Ok(admin)
}

/// Puts the data directory's CAs and `user` into the contexts that were written for it. Credentials of another user
/// stay. A kubeconfig that cannot be changed is reported in the log.
pub fn update_kubeconfigs(data_dir: &DataDir, user: &Issued) -> Result<()> {
    let ca_pem = read(&data_dir.pki("ca.crt"))?.unwrap_or_default();
    let recorded = recorded_kubeconfigs(data_dir)?.into_iter().map(|record| (record.path, record.owner));
    for (path, owner) in recorded.chain([(data_dir.admin_kubeconfig(), None)]) {
        let update = |path: &Path| match update_kubeconfig(path, data_dir.root(), &ca_pem, user) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(failed("update", path)),
        };
        if let Err(error) = as_owner(owner, &path, update) {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(%error, cause, "failed to renew the certificates in a kubeconfig");
        }
    }
    Ok(())
}

/// Edits the text, which preserves comments and the copies that the user made of the entries.
fn update_kubeconfig(path: &Path, root: &Path, ca_pem: &str, user: &Issued) -> io::Result<()> {
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > KUBECONFIG_BYTES_MAX {
        return Err(io::Error::other("not a regular file of a kubeconfig's size"));
    }
    let before = coracle_api_meta::text::decode(std::fs::read(path)?).map_err(io::Error::other)?;
    let config = Kubeconfig::load(path).map_err(io::Error::other)?;
    let name_in = |pem: &[u8]| certificate_info(&String::from_utf8_lossy(pem)).ok().map(|info| info.common_name);
    let mut text = before.clone();
    for name in own_names(&config, root) {
        let Ok(own) = config.client_config(Some(&name), path.parent().unwrap_or(root)) else { continue };
        let mut changes = vec![(&own.ca_pem, ca_pem)];
        if own.client_cert_pem.as_deref().and_then(name_in) == name_in(user.cert_pem.as_bytes()) {
            changes.extend([(&own.client_cert_pem, user.cert_pem.as_str()), (&own.client_key_pem, &user.key_pem)]);
        }
        for (old, new) in changes.into_iter().filter_map(|(old, new)| Some((old.as_ref()?, new))) {
            text = replace_value(&text, &STANDARD.encode(old), &STANDARD.encode(new));
        }
    }
    if text == before { Ok(()) } else { replace_file(&path.canonicalize()?, &metadata, &text) }
}

/// Replaces the base64 values that equal `old`, but not longer ones that start with it.
fn replace_value(text: &str, old: &str, new: &str) -> String {
    let is_base64 = |character: char| character.is_ascii_alphanumeric() || "+/=".contains(character);
    let replace = |piece: &str| {
        let (value, separator) = piece.split_at(piece.trim_end_matches(|last| !is_base64(last)).len());
        [if !old.is_empty() && value == old { new } else { value }, separator].concat()
    };
    text.split_inclusive(|character| !is_base64(character)).map(replace).collect()
}

/// Replaces a file atomically, with the same owner and mode, because clients may read it at any time.
fn replace_file(path: &Path, like: &std::fs::Metadata, text: &str) -> io::Result<()> {
    let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
    let replaced = Replace::new(path, Durability::Whole).via(temporary).mode(0o600).write_with(|mut file| {
        fchown(file, Some(like.uid()), Some(like.gid()))?;
        file.set_permissions(like.permissions())?;
        file.write_all(text.as_bytes())
    });
    match replaced {
        // A bind mount, or a file in another user's directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::PermissionDenied) => {
            std::fs::write(path, text)
        }
        replaced => replaced.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_whole_values() {
        let text = "a: QUJD\nb: \"QUJD\"\nc: QUJDREVG\nd: QUJD";
        assert_eq!(replace_value(text, "QUJD", "WA=="), "a: WA==\nb: \"WA==\"\nc: QUJDREVG\nd: WA==");
    }
}
