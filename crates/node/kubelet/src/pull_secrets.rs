//! Collects the registry credentials of a pod: from its pull secrets, the node's Docker configuration and credential
//! providers. Source: kubelet `images/image_manager.go` and `pkg/credentialprovider`.

use std::collections::BTreeMap;

use coracle_api_types::Object;
use coracle_client::Api;
use coracle_keyring::{DockerConfig, Provider, TokenAttributes, lookup};
use k8s_openapi::api::core::v1::{Pod, Secret, ServiceAccount};

use crate::context::Context;
use crate::pull_records::Credential;
use crate::{Error, Result};

/// Lifetime of the tokens for credential providers. Source: the default of a TokenRequest.
const TOKEN_SECONDS: i64 = 3600;

/// Returns the credentials for `image` in the order in which to try them, and the pull secrets that could not be read.
pub(crate) async fn credentials(ctx: &Context, pod: &Pod, image: &str) -> (Vec<Credential>, Vec<String>) {
    let (mut found, unreadable) = from_secrets(ctx, pod, image).await;
    found.extend(ctx.config.node_credentials.lookup(image).await.into_iter().map(Credential::of_node));
    for provider in ctx.credential_providers.iter().filter(|provider| provider.matches(image)) {
        match from_provider(ctx, pod, provider, image).await {
            Ok(credentials) => found.extend(credentials),
            Err(error) => {
                tracing::warn!(%error, provider = provider.config().name, image, "credential provider failed")
            }
        }
    }
    (found, unreadable)
}

/// Names the `unreadable` pull secrets in an Event, once a pull has failed.
pub(crate) fn report(ctx: &Context, pod: &Pod, unreadable: &[String]) {
    if unreadable.is_empty() {
        return;
    }
    let message = format!(
        "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
        unreadable.join(", ")
    );
    ctx.warning(pod, None, "FailedToRetrieveImagePullSecret", &message);
}

async fn from_secrets(ctx: &Context, pod: &Pod, image: &str) -> (Vec<Credential>, Vec<String>) {
    let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let mut entries = Vec::new();
    let mut failed = Vec::new();
    for name in references.map(|reference| reference.name.as_str()).filter(|name| !name.is_empty()) {
        match ctx.secrets.get(pod, name).await {
            Ok(Some(secret)) => match parse_secret(&secret) {
                Ok(config) => {
                    let auths = config.auths.into_iter();
                    entries.extend(auths.map(|(server, auth)| (server, Credential::owned_by(&*secret, auth))));
                }
                Err(error) => failed.push(format!("{name}: {error}")),
            },
            Ok(None) => failed.push(name.to_owned()),
            Err(error) => {
                tracing::warn!(%error, object = name, "failed to read a pull secret");
                failed.push(name.to_owned());
            }
        }
    }
    (lookup(entries, image), failed)
}

fn parse_secret(secret: &Secret) -> coracle_keyring::Result<DockerConfig> {
    let value = |key: &str| secret.data.as_ref()?.get(key).map(|bytes| bytes.0.as_slice());
    match (value(".dockerconfigjson"), value(".dockercfg")) {
        (Some(content), _) => DockerConfig::parse(content),
        (None, Some(content)) => DockerConfig::parse_legacy(content),
        (None, None) => Err(coracle_keyring::Error::Config("no key .dockerconfigjson or .dockercfg".into())),
    }
}

async fn from_provider(ctx: &Context, pod: &Pod, provider: &Provider, image: &str) -> Result<Vec<Credential>> {
    let failed = |error: coracle_keyring::Error| Error::message(error.to_string());
    let name = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()).filter(|name| !name.is_empty());
    let (attributes, name) = match (&provider.config().token_attributes, name) {
        (Some(attributes), Some(name)) => (attributes, name),
        (Some(attributes), None) if attributes.require_service_account => return Ok(Vec::new()),
        _ => {
            let found = provider.lookup(image, None).await.map_err(failed)?;
            return Ok(found.into_iter().map(Credential::of_node).collect());
        }
    };
    let account = Api::<ServiceAccount>::namespaced(&ctx.client, pod.namespace()).get(name).await?;
    let Some(annotations) = select_annotations(&account, attributes) else { return Ok(Vec::new()) };
    let token = ctx.tokens.get(pod, &attributes.service_account_token_audience, TOKEN_SECONDS).await?.text;
    let identity = coracle_keyring::ServiceAccount { uid: account.uid().to_owned(), token, annotations };
    let found = provider.lookup(image, Some(&identity)).await.map_err(failed)?;
    Ok(found.into_iter().map(|credentials| Credential::owned_by(&account, credentials)).collect())
}

/// Returns the annotations that a provider wants, or `None` if a required one is missing.
fn select_annotations(account: &ServiceAccount, attributes: &TokenAttributes) -> Option<BTreeMap<String, String>> {
    let annotation = |key: &String| Some((key.clone(), account.metadata.annotations.as_ref()?.get(key)?.clone()));
    let required = attributes.required_service_account_annotation_keys.iter().map(annotation);
    let optional = attributes.optional_service_account_annotation_keys.iter().filter_map(annotation);
    required.chain(optional.map(Some)).collect()
}
