//! What all control planes share, and the encrypted Secret through which a joining one gets it.
//! Source: kubeadm `init phase upload-certs`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use coracle_addons::apply;
use coracle_api_types::Object as _;
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_bootstrap::{CertificateKey, DataDir, EtcdLocation, InitSettings, StackedMember};
use coracle_client::{Api, Client};
use coracle_join::tokens::BOOTSTRAP_GROUP;
use coracle_json::json;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const SECRET: &str = "coracle-certs";
const DATA_KEY: &str = "sealed";
/// Source: kubeadm `DefaultCertTokenDuration`.
const LIFETIME: Duration = Duration::from_secs(2 * 3600);
const CLUSTER_FILES: [&str; 6] =
    ["ca.crt", "ca.key", "sa.key", "encryption.key", "front-proxy-ca.crt", "front-proxy-ca.key"];
/// Present once the cluster's CA was rotated.
const ROTATION_FILES: [&str; 2] = [coracle_bootstrap::CROSS_FILE, coracle_bootstrap::RETIRED_FILE];
const STACKED_FILES: [&str; 2] = ["etcd-ca.crt", "etcd-ca.key"];
/// The names under which a joining machine keeps the CA, the certificate and the key for an external etcd.
const EXTERNAL_FILES: [&str; 3] = ["external-etcd-ca.crt", "external-etcd-client.crt", "external-etcd-client.key"];
const NEW_COMMAND: &str = "run `coracle token create --print-join-command --control-plane` on a control plane, and the command that it prints";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Shared {
    /// The files of `pki`, by name.
    files: BTreeMap<String, String>,
    pub init: InitSettings,
    /// The API server's port.
    pub port: u16,
    pub is_stacked: bool,
    pub etcd_servers: Vec<String>,
    pub etcd_prefix: String,
    pub has_encryption_config: bool,
}

/// Stores the cluster's CAs and keys in a Secret, encrypted with `key`, for two hours. It replaces an earlier upload.
pub async fn upload_certificates(admin: &Client, data_dir: &DataDir, key: &CertificateKey) -> Result<()> {
    let sealed = key.seal(coracle_json::to_string(&Shared::collect(data_dir)?)?.into_bytes())?;
    let owner = create_expiring_owner(admin).await?;
    let rbac = "rbac.authorization.k8s.io";
    let metadata = json!({"name": SECRET, "namespace": "kube-system"});
    let objects = [
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "Role", "metadata": metadata.clone(),
            "rules": [{"apiGroups": [""], "resources": ["secrets"], "resourceNames": [SECRET], "verbs": ["get"]}]}),
        json!({"apiVersion": format!("{rbac}/v1"), "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": rbac, "kind": "Role", "name": SECRET},
            "subjects": [{"apiGroup": rbac, "kind": "Group", "name": BOOTSTRAP_GROUP}]}),
        json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": SECRET, "namespace": "kube-system",
                "ownerReferences": [{"apiVersion": "v1", "kind": "Secret", "name": owner.name(), "uid": owner.uid()}]},
            "data": {DATA_KEY: base64::engine::general_purpose::STANDARD.encode(sealed)}}),
    ];
    for object in objects {
        apply(admin, object).await?;
    }
    Ok(())
}

/// Creates a bootstrap token that is good for nothing. The token cleaner deletes it, and with it what it owns.
async fn create_expiring_owner(admin: &Client) -> Result<Secret> {
    let token = coracle_join::tokens::generate()?;
    let expires = Timestamp::now() + LIFETIME;
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "type": "bootstrap.kubernetes.io/token",
        "metadata": {"name": format!("bootstrap-token-{}", token.id)},
        "stringData": {"token-id": token.id, "token-secret": token.secret, "expiration": format!("{expires:.0}"),
            "description": format!("Expires the Secret {SECRET}; not for joining")}});
    coracle_join::tokens::secrets(admin).0.create(&Secret::from_value(&owner)?).await.context("upload the certificates")
}

impl Shared {
    fn collect(data_dir: &DataDir) -> Result<Self> {
        let settings = coracle_bootstrap::load_settings(data_dir)?;
        let (Some(init), Some(location)) = (settings.init, EtcdLocation::load(data_dir)?) else {
            bail!(
                "further control planes need etcd: add --stacked-etcd or --etcd-servers to this one's `coracle init`"
            );
        };
        let member = StackedMember::load(data_dir)?;
        let own = CLUSTER_FILES.iter().chain(STACKED_FILES.iter().filter(|_| member.is_some()));
        let mut paths: Vec<_> = own.map(|name| (*name, data_dir.pki(name))).collect();
        paths.extend(
            ROTATION_FILES.map(|name| (name, data_dir.pki(name))).into_iter().filter(|(_, path)| path.exists()),
        );
        if member.is_none() {
            let external = EXTERNAL_FILES.into_iter().zip([location.ca_file, location.cert_file, location.key_file]);
            paths.extend(external.filter_map(|(name, path)| Some((name, path?))));
        }
        let read = |path: &Path| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
        Ok(Self {
            files: paths.iter().map(|(name, path)| Ok(((*name).to_owned(), read(path)?))).collect::<Result<_>>()?,
            init: InitSettings { advertise_address: None, ..init },
            port: settings.listen.parse::<std::net::SocketAddr>().context("the API server's address")?.port(),
            is_stacked: member.is_some(),
            etcd_servers: location.servers.into_iter().chain(member.into_iter().flat_map(|own| own.others)).collect(),
            etcd_prefix: location.prefix,
            has_encryption_config: location.encryption_provider_config.is_some(),
        })
    }

    /// Reads the Secret with a bootstrap token's client.
    pub async fn download(bootstrap: &Client, key: &CertificateKey) -> Result<Self> {
        let secret = match Api::<Secret>::namespaced(bootstrap, "kube-system").get(SECRET).await {
            Err(error) if error.status().is_some_and(|status| matches!(status.code, 403 | 404)) => {
                bail!("the cluster's certificates were not uploaded, or have expired: {NEW_COMMAND}")
            }
            secret => secret.context("download the cluster's certificates")?,
        };
        let opened = secret.data.and_then(|data| key.open(&data.get(DATA_KEY)?.0));
        let text =
            opened.with_context(|| format!("--certificate-key is not that of the latest upload: {NEW_COMMAND}"))?;
        coracle_json::from_slice(&text).context("the uploaded certificates are from another version of Coracle")
    }

    /// Writes the files to `pki`. Only known names are written.
    pub fn store(&self, data_dir: &DataDir) -> Result<()> {
        ensure!(
            CLUSTER_FILES.iter().all(|name| self.files.contains_key(*name)),
            "the upload is incomplete: {NEW_COMMAND}"
        );
        for name in CLUSTER_FILES.into_iter().chain(ROTATION_FILES).chain(STACKED_FILES).chain(EXTERNAL_FILES) {
            if let Some(text) = self.files.get(name) {
                coracle_bootstrap::write_private(&data_dir.pki(name), text.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns how this machine reaches an external etcd, after [`Self::store`].
    pub fn external_location(&self, data_dir: &DataDir) -> EtcdLocation {
        let [ca_file, cert_file, key_file] =
            EXTERNAL_FILES.map(|name| self.files.contains_key(name).then(|| data_dir.pki(name)));
        let servers = self.etcd_servers.clone();
        let prefix = self.etcd_prefix.clone();
        EtcdLocation { servers, prefix, ca_file, cert_file, key_file, encryption_provider_config: None }
    }
}

#[cfg(test)]
mod tests {
    use coracle_bootstrap::{ClusterSettings, FORMAT_VERSION};

    use super::*;

    fn upload(names: &[&str]) -> Shared {
        Shared {
            files: names.iter().map(|name| ((*name).to_owned(), "content".to_owned())).collect(),
            init: InitSettings::default(),
            port: 6443,
            is_stacked: false,
            etcd_servers: vec!["https://etcd".to_owned()],
            etcd_prefix: "/prefix".to_owned(),
            has_encryption_config: false,
        }
    }

    #[test]
    fn stores_only_known_files_of_a_complete_upload() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        assert!(
            upload(&CLUSTER_FILES[1..]).store(&data_dir).is_err_and(|error| error.to_string().contains("incomplete"))
        );
        assert!(!data_dir.pki("").exists());
        let shared = upload(&[&CLUSTER_FILES[..], &["external-etcd-ca.crt", "unknown", "../outside"]].concat());
        shared.store(&data_dir)?;
        assert_eq!(data_dir.pki("").read_dir()?.count(), CLUSTER_FILES.len() + 1);
        assert!(!dir.path().join("outside").exists());
        let location = shared.external_location(&data_dir);
        assert_eq!((location.ca_file, location.cert_file), (Some(data_dir.pki("external-etcd-ca.crt")), None));
        Ok(())
    }

    #[test]
    fn a_cluster_on_the_embedded_store_has_nothing_to_share() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let data_dir = DataDir::new(dir.path());
        let settings = ClusterSettings {
            format_version: FORMAT_VERSION,
            init: Some(InitSettings::default()),
            ..ClusterSettings::default()
        };
        coracle_bootstrap::save_settings(&data_dir, &settings)?;
        assert!(
            Shared::collect(&data_dir)
                .is_err_and(|error| error.to_string().contains("further control planes need etcd"))
        );
        Ok(())
    }
}
