//! Takes a cluster's address and CA from a kubeconfig. Source: kubeadm `discovery/file`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_client::{ClientConfig, Kubeconfig, Named};
use coracle_json::json;
use coracle_pki::BootstrapToken;

use crate::{CaSource, Discovery};

impl Discovery {
    /// Trusts the cluster of a kubeconfig, whose paths are relative to `dir`. The machine authenticates with `token`, or
    /// else as the user of the current context.
    pub fn from_kubeconfig(
        mut file: Kubeconfig,
        dir: &Path,
        token: Option<&BootstrapToken>,
        timeout: Duration,
    ) -> Result<Self> {
        // The kubeconfig of `cluster-info` has one cluster and no context.
        if let ([only], "") = (file.clusters.as_slice(), file.current_context.as_str()) {
            let mut context = Named { name: "discovery".to_owned(), ..Named::default() };
            context.body.insert("context".to_owned(), json!({"cluster": only.name}));
            (file.current_context, file.contexts) = (context.name.clone(), vec![context]);
        }
        if token.is_some() {
            file.users.iter_mut().for_each(|user| user.body.clear());
        }
        let config = file.client_config(None, dir)?;
        ensure!(config.proxy_url.is_none(), "proxy-url is not supported: a node connects to its cluster directly");
        let server = config.server.trim_end_matches('/').to_owned();
        ensure!(server.starts_with("https://"), "the server {server:?} is not an https:// URL");
        let bundle = String::from_utf8_lossy(config.ca_pem.as_deref().unwrap_or_default()).into_owned();
        let ca_pem = Some(coracle_pki::split_bundle(&bundle).concat()).filter(|pem| !pem.is_empty());
        let ca_pem = ca_pem.context("the cluster has no certificate authority")?;
        let credentials = match token {
            Some(token) => ClientConfig { token: Some(token.to_string()), ..ClientConfig::default() },
            None => ClientConfig::default().with_credentials(config),
        };
        ensure!(
            credentials.bearer_token().is_some() || credentials.client_cert_pem.is_some(),
            "it has no token or client certificate: add --tls-bootstrap-token"
        );
        Ok(Self {
            server,
            ca_hashes: coracle_pki::key_hashes(&ca_pem),
            ca: CaSource::File(ca_pem),
            credentials,
            timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use jiff::{SignedDuration, Timestamp};

    use super::*;
    use crate::cluster_info::ClusterInfo;

    #[test]
    fn reads_the_kubeconfig_of_cluster_info() -> Result<()> {
        let (_, ca) = coracle_pki::Authority::create("ca", Timestamp::now(), SignedDuration::from_hours(1))?;
        let read = |server, ca_pem: &str, token| {
            let text = ClusterInfo::object(server, ca_pem)["data"]["kubeconfig"].as_str().map(str::to_owned);
            let file = Kubeconfig::parse(text.unwrap_or_default().into(), "file")?;
            Discovery::from_kubeconfig(file, Path::new("."), token, Duration::ZERO)
        };
        let server = "https://192.0.2.1:6443";
        let token = BootstrapToken::parse("abcdef.0123456789abcdef")?;
        let found = read(server, &ca.cert_pem.replace('\n', "\r\n"), Some(&token))?;
        assert_eq!(found.ca_hashes, [coracle_pki::public_key_sha256(&ca.cert_pem)?]);
        assert!(matches!(&found.ca, CaSource::File(pem) if *pem == ca.cert_pem));
        assert_eq!((found.server.as_str(), found.credentials.token), (server, Some(token.to_string())));
        for (result, message) in [
            (read(server, &ca.cert_pem, None), "add --tls-bootstrap-token"),
            (read(server, "", Some(&token)), "no certificate authority"),
            (read("http://192.0.2.1", &ca.cert_pem, Some(&token)), "not an https:// URL"),
        ] {
            assert!(result.is_err_and(|error| error.to_string().contains(message)), "{message}");
        }
        Ok(())
    }
}
