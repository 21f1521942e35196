//! Options of service account tokens. Source: `pkg/kubeapiserver/options/authentication.go`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use coracle_apiserver::TokenConfig;
use coracle_bootstrap::Credentials;
use coracle_pki::{TokenKey, TokenKeys};

use super::files;

const KEYS: &str = "--service-account-key-file";
const SIGNING: &str = "--service-account-signing-key-file";
const ISSUER_FLAG: &str = "--service-account-issuer";
/// Upstream's default.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
const EXPIRATION_MIN: Duration = Duration::from_secs(3600);
const EXPIRATION_MAX: Duration = Duration::from_secs(1 << 32);

/// Service account token options. Unset fields use the cluster's key and defaults.
#[derive(Debug, Clone, Default)]
pub struct ServiceAccountOptions {
    /// `--service-account-key-file`: keys that verify tokens.
    pub key_files: Vec<PathBuf>,
    /// `--service-account-signing-key-file`: the private key that signs new tokens.
    pub signing_key_file: Option<PathBuf>,
    /// `--service-account-issuer`. The first goes into new tokens, and all are accepted.
    pub issuers: Vec<String>,
    /// `--service-account-jwks-uri`: where the discovery document says that the public keys are.
    pub jwks_uri: Option<String>,
    /// `--service-account-max-token-expiration`: longer requests are shortened to it.
    pub max_token_expiration: Option<Duration>,
    /// `--service-account-extend-token-expiration`: whether pods' projected tokens outlive their requested time.
    pub extend_token_expiration: Option<bool>,
}

impl ServiceAccountOptions {
    /// Makes the default issuer a name that resolves in `domain`, as kubeadm does. Tokens of the usual one stay valid.
    pub fn use_domain(&mut self, domain: &str) {
        let issuer = format!("https://kubernetes.default.svc.{domain}");
        if self.issuers.is_empty() && issuer != ISSUER {
            self.issuers = vec![issuer, ISSUER.to_owned()];
        }
    }

    /// Returns the accepted issuers. The first is used for new tokens.
    pub(crate) fn issuers(&self) -> Vec<String> {
        if self.issuers.is_empty() { vec![ISSUER.to_owned()] } else { self.issuers.clone() }
    }

    /// Returns the signing key in PEM.
    pub(crate) fn signing_key(&self, credentials: &Credentials) -> Result<String> {
        match &self.signing_key_file {
            Some(path) => files::read(SIGNING, path),
            None => Ok(credentials.service_account_key_pem.clone()),
        }
    }

    /// Returns the signing key and the verification keys, which always include the signing key.
    pub(crate) fn keys(&self, credentials: &Credentials) -> Result<TokenKeys> {
        let signing = TokenKey::load(&self.signing_key(credentials)?);
        let signing = signing.with_context(|| match &self.signing_key_file {
            Some(path) => format!("{SIGNING} {}", path.display()),
            None => "pki/sa.key".to_owned(),
        })?;
        let mut extra_keys = Vec::new();
        for path in &self.key_files {
            let pem = files::read(KEYS, path)?;
            TokenKeys::check(&pem).with_context(|| format!("{KEYS} {}", path.display()))?;
            extra_keys.push(pem);
        }
        Ok(TokenKeys::new(signing, &extra_keys)?)
    }

    pub(crate) fn config(&self) -> Result<TokenConfig> {
        let issuers = self.issuers();
        for (index, issuer) in issuers.iter().enumerate() {
            if issuer.is_empty() {
                bail!("{ISSUER_FLAG} must not be an empty string");
            }
            if issuers.iter().take(index).any(|other| other == issuer) {
                bail!("{ISSUER_FLAG} {issuer:?} is already specified");
            }
            if issuer.contains(':') && (issuer.contains(char::is_whitespace) || !has_valid_port(issuer)) {
                bail!("{ISSUER_FLAG} {issuer:?} contained a ':' but was not a valid URL");
            }
        }
        if let Some(uri) = &self.jwks_uri
            && !uri.starts_with("https://")
        {
            bail!("--service-account-jwks-uri requires https scheme, parsed as: {uri}");
        }
        if let Some(max) = self.max_token_expiration.filter(|max| !max.is_zero())
            && !(EXPIRATION_MIN..=EXPIRATION_MAX).contains(&max)
        {
            bail!("the service-account-max-token-expiration must be between 1 hour and 2^32 seconds");
        }
        Ok(TokenConfig {
            issuers,
            jwks_uri: self.jwks_uri.clone(),
            expiration_max: self.max_token_expiration.filter(|max| !max.is_zero()),
            extend_expiration: self.extend_token_expiration.unwrap_or(true),
            signer: None,
        })
    }
}

/// Returns whether the URL's port, if any, is numeric.
fn has_valid_port(url: &str) -> bool {
    let Some((_, rest)) = url.split_once("://") else { return true };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    // Skip the colons of an IPv6 address.
    let after = host.rsplit_once(']').map_or(host, |(_, after)| after);
    after.split_once(':').is_none_or(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection(change: impl FnOnce(&mut ServiceAccountOptions)) -> String {
        let mut options = ServiceAccountOptions::default();
        change(&mut options);
        options.config().expect_err("rejected").to_string()
    }

    #[test]
    fn validates_flags_like_upstream() {
        let config = ServiceAccountOptions::default().config().expect("a configuration");
        assert_eq!((config.issuers.as_slice(), config.extend_expiration), ([ISSUER.to_owned()].as_slice(), true));
        assert_eq!(
            rejection(|options| options.issuers = vec![String::new()]),
            "--service-account-issuer must not be an empty string"
        );
        assert_eq!(
            rejection(|options| options.issuers = vec!["a".to_owned(), "a".to_owned()]),
            "--service-account-issuer \"a\" is already specified"
        );
        assert_eq!(
            rejection(|options| options.issuers = vec!["http://x:y:z".to_owned()]),
            "--service-account-issuer \"http://x:y:z\" contained a ':' but was not a valid URL"
        );
        let valid = ["https://a:1/b:c", "https://u:p@[::1]:2", "https://[::1]", "urn:a"].map(str::to_owned).to_vec();
        ServiceAccountOptions { issuers: valid, ..ServiceAccountOptions::default() }.config().expect("good issuers");
        assert_eq!(
            rejection(|options| options.max_token_expiration = Some(Duration::from_secs(60))),
            "the service-account-max-token-expiration must be between 1 hour and 2^32 seconds"
        );
        assert_eq!(
            rejection(|options| options.jwks_uri = Some("http://a".to_owned())),
            "--service-account-jwks-uri requires https scheme, parsed as: http://a"
        );
    }
}
