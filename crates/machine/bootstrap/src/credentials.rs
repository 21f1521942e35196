//! Keys and certificates of a cluster.

use base64::Engine as _;
use coracle_pki::{Authority, Issued, LeafParams, TokenKey, certificate_info, key_matches};
use data_encoding::HEXLOWER;
use jiff::{SignedDuration, Timestamp};

use crate::files::{create_dir, failed, read, write};
use crate::validity::{create_authority, warn_if_invalid};
use crate::{DataDir, Error, Result, StackedMember};

/// Common name of the front proxy's certificate. Source: kubeadm.
const FRONT_PROXY_NAME: &str = "front-proxy-client";
const ETCD_CA: &str = "etcd-ca";
pub(crate) const ETCD_LEAVES: [&str; 2] = ["etcd-member", "etcd-client"];
const ENCRYPTION_KEY_BYTES: usize = 32;
const LEAF_VALIDITY: SignedDuration = SignedDuration::from_hours(24 * 365);
/// Leaf certificates are renewed when they have less than this left.
const RENEW_BEFORE: SignedDuration = SignedDuration::from_hours(24 * 120);

/// The cluster's keys and certificates, in PEM.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The CAs that clients trust, the signing one first. There are two during a rotation.
    pub ca_cert_pem: String,
    /// The unexpired part of [`crate::CROSS_FILE`]; empty before the first rotation.
    pub ca_cross_pem: String,
    /// Signs the certificates of servers, nodes and users.
    pub ca_key_pem: String,
    /// Signs service-account tokens.
    pub service_account_key_pem: String,
    /// Encrypts secrets in the store: 32 bytes in base64.
    pub encryption_key: String,
    /// The API server's serving certificate.
    pub apiserver: Issued,
    /// The kubelet's serving certificate.
    pub kubelet: Issued,
    /// The API server's client certificate for kubelets.
    pub kubelet_client: Issued,
    /// A separate CA, because its certificates can impersonate any user at aggregated API servers.
    pub front_proxy_ca_cert_pem: String,
    /// The API server's client certificate for aggregated API servers.
    pub front_proxy_client: Issued,
}

/// Loads the credentials of a data directory, and issues those that are missing, near expiry or lack one of the given
/// names. A lost encryption key is replaced only with `accept_data_loss`.
pub fn prepare(
    data_dir: &DataDir,
    node_name: &str,
    server_names: &[String],
    node_names: &[String],
    now: Timestamp,
    accept_data_loss: bool,
) -> Result<Credentials> {
    create_dir(&data_dir.pki(""))?;
    crate::rotation::settle(data_dir)?;
    let (authority, ca) = authority(data_dir, now)?;
    let (proxy_authority, proxy_ca) = front_proxy_authority(data_dir, now)?;
    warn_if_invalid(&data_dir.pki("ca.crt"), &ca.cert_pem, now);
    warn_if_invalid(&data_dir.pki("front-proxy-ca.crt"), &proxy_ca.cert_pem, now);
    let issuer = LeafIssuer { data_dir, authority: &authority, issue: Authority::issue, now };
    let proxy_issuer = LeafIssuer { authority: &proxy_authority, ..issuer };
    let server = |common_name, alt_names| LeafParams {
        common_name,
        organizations: &[],
        alt_names,
        client: false,
        server: true,
        valid_for: LEAF_VALIDITY,
    };
    let node_user = format!("system:node:{node_name}");
    Ok(Credentials {
        service_account_key_pem: service_account_key(data_dir)?,
        encryption_key: encryption_key(data_dir, accept_data_loss)?,
        apiserver: issuer.leaf("apiserver", &server("kube-apiserver", server_names))?,
        kubelet: issuer.leaf("kubelet", &server(&node_user, node_names))?,
        kubelet_client: issuer.leaf("apiserver-kubelet-client", &client("kube-apiserver-kubelet-client"))?,
        front_proxy_client: proxy_issuer.leaf("front-proxy-client", &client(FRONT_PROXY_NAME))?,
        front_proxy_ca_cert_pem: proxy_ca.cert_pem,
        ca_cert_pem: ca.cert_pem,
        ca_cross_pem: cross_certificates(data_dir, now)?,
        ca_key_pem: ca.key_pem,
    })
}

/// Reads the keys that a start cannot issue again, as a start of a cluster with data would, and returns the encryption key.
/// It writes nothing.
pub fn check_keys(data_dir: &DataDir) -> Result<String> {
    // Without a store, the functions below would create what is missing.
    if !data_dir.store().exists() {
        return Err(Error::Damaged { path: data_dir.store(), reason: "it is gone".to_owned() });
    }

    authority(data_dir, Timestamp::now())?;
    if let Some(issued) = read_pair(data_dir, "front-proxy-ca")? {
        let damaged = |error: coracle_pki::Error| Error::Damaged {
            path: data_dir.pki("front-proxy-ca.key"),
            reason: format!("{error}: put it and front-proxy-ca.crt back, or delete both"),
        };
        Authority::load(&issued.cert_pem, &issued.key_pem).map_err(damaged)?;
    }
    service_account_key(data_dir)?;
    encryption_key(data_dir, false)
}

/// Loads or creates only the encryption key, for an API server whose certificates come from elsewhere.
pub fn prepare_encryption_key(data_dir: &DataDir, accept_data_loss: bool) -> Result<String> {
    create_dir(&data_dir.pki(""))?;
    encryption_key(data_dir, accept_data_loss)
}

/// Loads or issues the certificate for kubeconfigs, `kubernetes-admin` in `system:masters`. Call [`prepare`] first. The
/// key is RSA, like kubeadm's, because Java clients need extra libraries for other types; generating it is slow.
pub fn prepare_admin(data_dir: &DataDir, now: Timestamp) -> Result<Issued> {
    let (authority, _) = authority(data_dir, now)?;
    let leaf = LeafParams { organizations: &["system:masters"], ..client("kubernetes-admin") };
    LeafIssuer { data_dir, authority: &authority, issue: Authority::issue_rsa, now }.leaf("admin", &leaf)
}

/// Issues a client certificate without groups for a minute, to probe what such a user may do. Nothing is written.
pub fn issue_unprivileged(data_dir: &DataDir, user: &str) -> Result<Issued> {
    let ca = read_pair(data_dir, "ca")?.ok_or_else(|| Error::NoCluster(data_dir.root().to_owned()))?;
    let leaf = LeafParams { valid_for: SignedDuration::from_mins(1), ..client(user) };
    Ok(load_authority(data_dir, &ca)?.issue(&leaf, Timestamp::now())?)
}

/// Issues a client certificate that is valid until `valid_for` has passed or the CA expires. Returns it and the CAs to trust.
/// Nothing is written. The key is RSA, like the administrator's.
pub fn issue_user(
    data_dir: &DataDir,
    user: &str,
    groups: &[&str],
    valid_for: SignedDuration,
) -> Result<(Issued, String)> {
    let ca = read_pair(data_dir, "ca")?.ok_or_else(|| Error::NoCluster(data_dir.root().to_owned()))?;
    let authority = load_authority(data_dir, &ca)?;
    let now = Timestamp::now();
    let valid_for = valid_for.min(certificate_info(&ca.cert_pem)?.not_after.duration_since(now));
    Ok((authority.issue_rsa(&LeafParams { organizations: groups, valid_for, ..client(user) }, now)?, ca.cert_pem))
}

/// Returns a short digest that is the same on all control planes, and from which nobody else can guess `content`.
pub fn fingerprint(data_dir: &DataDir, content: &[u8]) -> Result<String> {
    use aws_lc_rs::hmac;
    let secret = read(&data_dir.pki("sa.key"))?.ok_or_else(|| Error::NoCluster(data_dir.root().to_owned()))?;
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.trim().as_bytes()), content);
    Ok(HEXLOWER.encode(&tag.as_ref()[..6]))
}

/// Issues the certificates of a stacked etcd's member and of its client, if they are missing or near expiry. They have
/// a CA of their own, because etcd lets every certificate of its CA read and write all data.
pub fn prepare_etcd(data_dir: &DataDir, member: &StackedMember, now: Timestamp) -> Result<()> {
    if read_pair(data_dir, ETCD_CA)?.is_none() && member.others.is_empty() {
        write_pair(data_dir, ETCD_CA, &create_authority(ETCD_CA, now)?.1)?;
        // An empty certificate is not reused.
        for leaf in ETCD_LEAVES {
            write(&data_dir.pki(&format!("{leaf}.crt")), b"", 0o644)?;
        }
    }
    let authority = etcd_authority(data_dir)?;
    warn_if_invalid(&data_dir.pki("etcd-ca.crt"), authority.cert_pem(), now);
    let issuer = LeafIssuer { data_dir, authority: &authority, issue: Authority::issue, now };
    let [own, api_server] = ETCD_LEAVES;
    issuer.leaf(own, &LeafParams { alt_names: &[member.address.to_string()], server: true, ..client(&member.name) })?;
    issuer.leaf(api_server, &client("kube-apiserver-etcd-client")).map(drop)
}

fn etcd_authority(data_dir: &DataDir) -> Result<Authority> {
    let loaded = read_pair(data_dir, ETCD_CA)?.and_then(|ca| Authority::load(&ca.cert_pem, &ca.key_pem).ok());
    loaded.ok_or_else(|| Error::Damaged {
        path: data_dir.pki("etcd-ca.key"),
        reason: "it or etcd-ca.crt is missing or unreadable: copy both from another control plane or a backup"
            .to_owned(),
    })
}

/// Replaces a leaf certificate with one for the same names, and returns the old one. Does nothing if it is missing or
/// damaged, because the next start issues it then.
pub(crate) fn reissue(data_dir: &DataDir, name: &str, now: Timestamp) -> Result<Option<Issued>> {
    let Some(old) = read_pair(data_dir, name)? else { return Ok(None) };
    let Ok(info) = certificate_info(&old.cert_pem) else { return Ok(None) };
    let authority = match name {
        FRONT_PROXY_NAME => front_proxy_authority(data_dir, now)?.0,
        _ if ETCD_LEAVES.contains(&name) => etcd_authority(data_dir)?,
        _ => authority(data_dir, now)?.0,
    };
    let organizations: Vec<&str> = info.organizations.iter().map(String::as_str).collect();
    let alt_names: Vec<String> =
        info.dns_names.iter().cloned().chain(info.ip_addresses.iter().map(ToString::to_string)).collect();
    let leaf = LeafParams {
        organizations: &organizations,
        alt_names: &alt_names,
        client: info.client_auth,
        server: info.server_auth,
        ..client(&info.common_name)
    };
    let issued = if name == "admin" { authority.issue_rsa(&leaf, now) } else { authority.issue(&leaf, now) };
    store_leaf(data_dir, name, issued?, now)?;
    Ok(Some(old))
}

/// Returns whether a leaf certificate is near expiry, not yet valid, or unreadable.
#[must_use]
pub fn is_renewal_due(leaf: &Issued, now: Timestamp) -> bool {
    let Ok(info) = certificate_info(&leaf.cert_pem) else { return true };
    now < info.not_before || info.not_after.duration_since(now) <= RENEW_BEFORE
}

fn client(common_name: &str) -> LeafParams<'_> {
    LeafParams {
        common_name,
        organizations: &[],
        alt_names: &[],
        client: true,
        server: false,
        valid_for: LEAF_VALIDITY,
    }
}

pub(crate) fn authority(data_dir: &DataDir, now: Timestamp) -> Result<(Authority, Issued)> {
    if let Some(issued) = read_pair(data_dir, "ca")? {
        return Ok((load_authority(data_dir, &issued)?, issued));
    }
    if data_dir.store().exists() {
        let path = data_dir.pki("ca.key");
        let reason = "the cluster has data, but its certificate authority is gone: put pki/ca.key and pki/ca.crt back, or remove the cluster with `coracle reset --keep-volumes` after copying its `backups` away for `coracle up --from`";
        return Err(Error::Damaged { path, reason: reason.to_owned() });
    }
    let (authority, issued) = create_authority("kubernetes", now)?;
    write_pair(data_dir, "ca", &issued)?;
    Ok((authority, issued))
}

/// No stored data depends on this CA, so a lost one is recreated.
fn front_proxy_authority(data_dir: &DataDir, now: Timestamp) -> Result<(Authority, Issued)> {
    if let Some(issued) = read_pair(data_dir, "front-proxy-ca")? {
        return Ok((Authority::load(&issued.cert_pem, &issued.key_pem)?, issued));
    }
    // The certificate signed by the lost CA is useless.
    let leaf = data_dir.pki("front-proxy-client.crt");
    match std::fs::remove_file(&leaf) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => return Err(failed("remove", &leaf)(source)),
        _ => {}
    }
    let (authority, issued) = create_authority("front-proxy-ca", now)?;
    write_pair(data_dir, "front-proxy-ca", &issued)?;
    Ok((authority, issued))
}

pub(crate) const RESTORE_HINT: &str = "put it back from a copy, or remove the cluster with `coracle reset --keep-volumes` after copying any `backups` away for `coracle up --from`";

/// Loads the cluster CA. Errors name the damaged file.
fn load_authority(data_dir: &DataDir, issued: &Issued) -> Result<Authority> {
    let damaged = |file: &str, reason: String| Error::Damaged {
        path: data_dir.pki(file),
        reason: format!("{reason}: {RESTORE_HINT}"),
    };
    if let Err(error) = certificate_info(&issued.cert_pem) {
        return Err(damaged("ca.crt", error.to_string()));
    }
    match key_matches(&issued.cert_pem, &issued.key_pem) {
        Err(_) => return Err(damaged("ca.key", "it holds no private key in PEM".to_owned())),
        Ok(false) => return Err(damaged("ca.key", "it is not the key of ca.crt".to_owned())),
        Ok(true) => {}
    }
    Authority::load(&issued.cert_pem, &issued.key_pem)
        .map_err(|_| damaged("ca.crt", "it is not a CA certificate".to_owned()))
}

fn service_account_key(data_dir: &DataDir) -> Result<String> {
    let path = data_dir.pki("sa.key");
    if let Some(pem) = read(&path)? {
        if TokenKey::load(&pem).is_err() {
            return Err(Error::Damaged { path, reason: format!("it holds no private key in PEM: {RESTORE_HINT}") });
        }
        return Ok(pem);
    }
    if data_dir.store().exists() {
        let reason = format!(
            "the cluster has data, but the key that signs its service accounts' tokens is gone: {RESTORE_HINT}"
        );
        return Err(Error::Damaged { path, reason });
    }
    let pem = TokenKey::generate_pem()?;
    write(&path, pem.as_bytes(), 0o600)?;
    Ok(pem)
}

fn encryption_key(data_dir: &DataDir, accept_data_loss: bool) -> Result<String> {
    let path = data_dir.pki("encryption.key");
    if let Some(text) = read(&path)? {
        let key = base64::engine::general_purpose::STANDARD.decode(text.trim());
        if key.is_ok_and(|key| key.len() == ENCRYPTION_KEY_BYTES) {
            return Ok(text);
        }
        let reason = format!("it does not hold {ENCRYPTION_KEY_BYTES} bytes in base64: {RESTORE_HINT}");
        return Err(Error::Damaged { path, reason });
    }
    if data_dir.store().exists() {
        if !accept_data_loss {
            let reason = format!(
                "the cluster has data, but the key that its secrets are encrypted with is gone: {RESTORE_HINT}, or start once with --accept-data-loss to continue without the data it encrypted"
            );
            return Err(Error::Damaged { path, reason });
        }
        tracing::warn!(path = %path.display(), "the encryption key is missing: continuing with a new key, without the data it encrypted");
    }
    let mut key = [0; ENCRYPTION_KEY_BYTES];
    let damaged = |_| Error::Damaged { path: path.clone(), reason: "failed to generate random bytes".to_owned() };
    aws_lc_rs::rand::fill(&mut key).map_err(damaged)?;
    let text = base64::engine::general_purpose::STANDARD.encode(key) + "\n";
    write(&path, text.as_bytes(), 0o600)?;
    Ok(text)
}

fn read_pair(data_dir: &DataDir, name: &str) -> Result<Option<Issued>> {
    let key = read(&data_dir.pki(&format!("{name}.key")))?;
    let cert = read(&data_dir.pki(&format!("{name}.crt")))?;
    Ok(key.zip(cert).map(|(key_pem, cert_pem)| Issued { cert_pem, key_pem }))
}

/// The certificate is written last, so an interrupted write leads to a new pair.
fn write_pair(data_dir: &DataDir, name: &str, issued: &Issued) -> Result<()> {
    write(&data_dir.pki(&format!("{name}.key")), issued.key_pem.as_bytes(), 0o600)?;
    write(&data_dir.pki(&format!("{name}.crt")), issued.cert_pem.as_bytes(), 0o644)
}

/// Returns the certificates of a bundle that have not expired.
pub(crate) fn unexpired(pem: &str, now: Timestamp) -> String {
    coracle_pki::unexpired_bundle(&[pem], now)
}

fn cross_certificates(data_dir: &DataDir, now: Timestamp) -> Result<String> {
    Ok(unexpired(&read(&data_dir.pki(crate::CROSS_FILE))?.unwrap_or_default(), now))
}

/// Writes a leaf. Those that pods and kubelets verify are followed by the cross-signed CAs.
fn store_leaf(data_dir: &DataDir, name: &str, mut issued: Issued, now: Timestamp) -> Result<Issued> {
    if matches!(name, "apiserver" | "kubelet" | "apiserver-kubelet-client") {
        issued.cert_pem += &cross_certificates(data_dir, now)?;
    }
    write_pair(data_dir, name, &issued)?;
    Ok(issued)
}

struct LeafIssuer<'a> {
    data_dir: &'a DataDir,
    authority: &'a Authority,
    issue: fn(&Authority, &LeafParams<'_>, Timestamp) -> coracle_pki::Result<Issued>,
    now: Timestamp,
}

impl LeafIssuer<'_> {
    fn leaf(&self, name: &str, leaf: &LeafParams<'_>) -> Result<Issued> {
        if let Some(issued) = read_pair(self.data_dir, name)?
            && self.is_reusable(&issued, leaf)
        {
            return Ok(issued);
        }
        store_leaf(self.data_dir, name, (self.issue)(self.authority, leaf, self.now)?, self.now)
    }

    fn is_reusable(&self, issued: &Issued, leaf: &LeafParams<'_>) -> bool {
        let Ok(info) = certificate_info(&issued.cert_pem) else { return false };
        if !key_matches(&issued.cert_pem, &issued.key_pem).unwrap_or(false) {
            return false;
        }
        // Before the first rotation, a leaf may be the user's own.
        let was_rotated = self.data_dir.pki(crate::CROSS_FILE).exists();
        if was_rotated && !coracle_pki::is_issued_by(&issued.cert_pem, self.authority.cert_pem()) {
            return false;
        }
        let covers = |name: &String| match name.parse() {
            Ok(address) => info.ip_addresses.contains(&address),
            Err(_) => info.dns_names.contains(name),
        };
        info.common_name == leaf.common_name
            && info.organizations == leaf.organizations
            && !is_renewal_due(issued, self.now)
            && leaf.alt_names.iter().all(covers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_credentials_until_they_must_change() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let names = ["localhost".to_owned()];
        let more = ["localhost".to_owned(), "10.0.0.1".to_owned()];
        let first = prepare(&data_dir, "n1", &names, &[], now, false).expect("credentials");
        let second = prepare(&data_dir, "n1", &names, &[], now, false).expect("credentials");
        assert_eq!(first.apiserver, second.apiserver);
        let third = prepare(&data_dir, "n1", &more, &[], now, false).expect("credentials");
        assert_ne!(first.apiserver, third.apiserver);
        assert_eq!((&first.ca_cert_pem, &first.kubelet), (&third.ca_cert_pem, &third.kubelet));
        let years_later = now + SignedDuration::from_hours(24 * 365 * 3);
        let fourth = prepare(&data_dir, "n1", &more, &[], years_later, false).expect("credentials");
        assert_ne!(third.kubelet, fourth.kubelet);
        assert_eq!(first.service_account_key_pem, fourth.service_account_key_pem);
        assert_eq!(first.encryption_key, fourth.encryption_key);
        let mode = std::os::unix::fs::MetadataExt::mode(&data_dir.pki("encryption.key").metadata().expect("a key"));
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn admin_key_is_rsa() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
        let admin = prepare_admin(&data_dir, now).expect("credentials");
        assert_eq!(prepare_admin(&data_dir, now).expect("credentials"), admin, "it is reused");
        assert_eq!(certificate_info(&admin.cert_pem).expect("certificate").organizations, ["system:masters"]);
        let base64: String = admin.key_pem.lines().filter(|line| !line.starts_with('-')).collect();
        let key = base64::engine::general_purpose::STANDARD.decode(base64).expect("base64");
        aws_lc_rs::rsa::KeyPair::from_pkcs8(&key).expect("an RSA key");
    }

    #[test]
    fn recreates_a_lost_front_proxy_ca_and_its_leaf() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let prepared = || prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
        let first = prepared();
        let second = prepared();
        assert_eq!(first.front_proxy_client, second.front_proxy_client);
        assert_ne!(first.front_proxy_ca_cert_pem, first.ca_cert_pem);
        std::fs::remove_file(data_dir.pki("front-proxy-ca.key")).expect("remove");
        let third = prepared();
        assert_ne!(first.front_proxy_ca_cert_pem, third.front_proxy_ca_cert_pem);
        assert_ne!(first.front_proxy_client, third.front_proxy_client);
    }

    #[test]
    fn does_not_replace_a_lost_ca() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
        std::fs::create_dir(data_dir.store()).expect("store");
        prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
        for file in ["sa.key", "ca.key"] {
            std::fs::remove_file(data_dir.pki(file)).expect("remove");
            assert!(
                matches!(prepare(&data_dir, "n1", &[], &[], now, false), Err(Error::Damaged { path, .. }) if path == data_dir.pki(file))
            );
        }
    }

    #[test]
    fn replaces_a_lost_encryption_key_only_if_data_loss_is_accepted() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let prepared = |accept_data_loss| prepare(&data_dir, "n1", &[], &[], now, accept_data_loss);
        let first = prepared(false).expect("credentials").encryption_key;
        std::fs::create_dir(data_dir.store()).expect("store");
        assert_eq!(prepared(true).expect("credentials").encryption_key, first, "an existing key is kept");
        std::fs::remove_file(data_dir.pki("encryption.key")).expect("remove");
        let error = prepared(false).expect_err("gone").to_string();
        assert!(error.contains("put it back") && error.contains("--accept-data-loss"), "{error}");
        let second = prepared(true).expect("credentials").encryption_key;
        assert_ne!(second, first);
        assert_eq!(prepared(false).expect("credentials").encryption_key, second, "once is enough");
    }

    #[test]
    fn reports_damaged_keys_and_reissues_damaged_leaves() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let now: Timestamp = "2026-01-02T03:04:05Z".parse().expect("time");
        let first = prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
        for leaf in ["kubelet.key", "kubelet.crt"] {
            std::fs::write(data_dir.pki(leaf), "-----BEGIN NONSENSE-----").expect("write");
            let again = prepare(&data_dir, "n1", &[], &[], now, false).expect("credentials");
            assert_ne!(again.kubelet, first.kubelet);
        }
        for file in ["sa.key", "ca.key", "ca.crt"] {
            let good = std::fs::read(data_dir.pki(file)).expect("read");
            std::fs::write(data_dir.pki(file), "-----BEGIN NONSENSE-----").expect("write");
            let error = prepare(&data_dir, "n1", &[], &[], now, false).expect_err(file).to_string();
            let path = data_dir.pki(file).display().to_string();
            assert!(error.starts_with(&format!("{path} is damaged: ")) && error.contains("put it back"), "{error}");
            std::fs::write(data_dir.pki(file), good).expect("write");
        }
        let other = create_authority("other", now).expect("authority").1;
        std::fs::write(data_dir.pki("ca.key"), other.key_pem).expect("write");
        let error = prepare(&data_dir, "n1", &[], &[], now, false).expect_err("another key").to_string();
        assert!(error.contains("it is not the key of ca.crt"), "{error}");
    }
}
