//! Bootstrap tokens, with which machines join a cluster. Source: `kubeadm token`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use coracle_api_types::k8s_openapi::api::core::v1::Secret;
use coracle_client::{Api, Client, DeleteParams, ListParams};
pub use coracle_pki::BootstrapToken;
use jiff::Timestamp;

use crate::cluster_info::ClusterInfo;

/// The group that may request a node's first certificate.
pub const BOOTSTRAP_GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// How long the controllers may take to sign `cluster-info` with a new token.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A stored token.
#[derive(Debug, Clone)]
pub struct TokenInfo {
    /// The ID and the secret.
    pub token: BootstrapToken,
    /// `None` if it never expires.
    pub expires: Option<Timestamp>,
    /// What it was created for.
    pub description: String,
}

/// Returns the collection and the selector of the tokens' Secrets.
pub fn secrets(admin: &Client) -> (Api<Secret>, ListParams) {
    (Api::namespaced(admin, "kube-system"), ListParams::default().fields(&format!("type={SECRET_TYPE}")))
}

/// Returns a random token.
pub fn generate() -> Result<BootstrapToken> {
    let mut random = [0; 22];
    let source = rustls::crypto::aws_lc_rs::default_provider().secure_random;
    source.fill(&mut random).map_err(|_| anyhow!("failed to generate random bytes"))?;
    Ok(BootstrapToken::from_random(&random))
}

/// Stores a token that is valid for `ttl`, or forever if that is zero, and waits until machines can join with it. Fails
/// if another token has its ID.
#[coracle_tasks::boxed]
pub async fn create(admin: &Client, token: &BootstrapToken, ttl: Duration, description: &str) -> Result<()> {
    let mut data = BTreeMap::from([
        ("token-id", token.id.clone()),
        ("token-secret", token.secret.clone()),
        ("description", description.to_owned()),
        ("usage-bootstrap-authentication", "true".to_owned()),
        ("usage-bootstrap-signing", "true".to_owned()),
        ("auth-extra-groups", BOOTSTRAP_GROUP.to_owned()),
    ]);
    if !ttl.is_zero() {
        let expires = Timestamp::now().checked_add(ttl).context("the token's lifetime is too long")?;
        data.insert("expiration", format!("{expires:.0}"));
    }
    let string_data = Some(data.into_iter().map(|(key, value)| (key.to_owned(), value)).collect());
    let mut secret = Secret { type_: Some(SECRET_TYPE.to_owned()), string_data, ..Secret::default() };
    secret.metadata.name = Some(secret_name(&token.id));
    match secrets(admin).0.create(&secret).await {
        Err(error) if error.is_already_exists() => {
            bail!("a token with the ID {0} exists: choose another, or run `coracle token delete {0}`", token.id)
        }
        result => result.context("store the token")?,
    };
    let signed = async {
        while !ClusterInfo::fetch(admin).await?.is_signed_with(token) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let signed = tokio::time::timeout(SIGNATURE_TIMEOUT, signed).await;
    signed
        .with_context(|| format!("token {} is stored but not usable yet: check that the controllers run", token.id))?
}

/// Returns the tokens, ordered by ID.
pub async fn list(admin: &Client) -> Result<Vec<TokenInfo>> {
    let (api, tokens) = secrets(admin);
    Ok(api.list(&tokens).await.context("list the tokens")?.items.iter().filter_map(parse).collect())
}

/// Deletes a token, given whole or by its ID.
pub async fn delete(admin: &Client, token: &str) -> Result<()> {
    let id = token.split_once('.').map_or(token, |(id, _)| id);
    match secrets(admin).0.delete(&secret_name(id), &DeleteParams::default()).await {
        Err(error) if error.is_not_found() => bail!("there is no token with the ID {id:?}: see `coracle token list`"),
        result => result.context("delete the token"),
    }
}

/// Returns the command with which a machine joins the cluster. It has no quotes, so that `$(...)` can run it.
pub async fn join_command(admin: &Client, token: &BootstrapToken) -> Result<String> {
    let info = ClusterInfo::fetch(admin).await?;
    let endpoint = info.server.trim_start_matches("https://");
    let hash = coracle_pki::public_key_sha256(&info.ca_pem)?;
    Ok(format!("coracle join {endpoint} --token {token} --discovery-token-ca-cert-hash sha256:{hash}"))
}

fn secret_name(id: &str) -> String {
    format!("bootstrap-token-{id}")
}

fn parse(secret: &Secret) -> Option<TokenInfo> {
    let field = |key: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0).into_owned());
    Some(TokenInfo {
        token: BootstrapToken { id: field("token-id")?, secret: field("token-secret")? },
        // The API server treats an unreadable time as past.
        expires: field("expiration").map(|text| text.parse().unwrap_or(Timestamp::UNIX_EPOCH)),
        description: field("description").unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use coracle_api_types::k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn an_unreadable_expiration_is_in_the_past() {
        let parsed = |fields: &[(&str, &str)]| {
            let data = fields.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
            parse(&Secret { data: Some(data.collect()), ..Secret::default() }).map(|info| info.expires)
        };
        let id = ("token-id", "abcdef");
        let secret = ("token-secret", "0123456789abcdef");
        assert_eq!(parsed(&[id]), None);
        assert_eq!(parsed(&[id, secret]), Some(None));
        assert_eq!(
            parsed(&[id, secret, ("expiration", "1970-01-01T00:01:00Z")]),
            Some(Timestamp::from_second(60).ok())
        );
        assert_eq!(parsed(&[id, secret, ("expiration", "soon")]), Some(Some(Timestamp::UNIX_EPOCH)));
    }
}
