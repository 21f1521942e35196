//! Runs kubelet credential providers and caches their responses.
//!
//! Source: Kubernetes `pkg/credentialprovider/plugin/plugin.go`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use jiff::SignedDuration;
use serde::Deserialize;
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::matching::server_matches;
use crate::{Credentials, ProviderConfig, Result, TokenCacheType, exec, lookup, repository};

const CACHE_ENTRIES_MAX: usize = 1024;

/// The identity of a pod, for a provider with `tokenAttributes`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceAccount {
    /// The UID of the ServiceAccount.
    pub uid: String,
    /// A token with the audience that the provider's configuration names.
    pub token: String,
    /// The annotations that the provider's configuration selects.
    pub annotations: BTreeMap<String, String>,
}

/// A configured credential provider with its cache.
pub struct Provider {
    config: ProviderConfig,
    /// Held while the plugin runs, so that pods that start together share one response.
    cache: Mutex<BTreeMap<CacheKey, CacheEntry>>,
}

/// The repository, the registry or an empty string, and the identity that the response is for.
type CacheKey = (String, Option<ServiceAccount>);

struct CacheEntry {
    auths: Vec<(String, Credentials)>,
    created: (Instant, SystemTime),
    lifetime: Duration,
}

impl CacheEntry {
    /// The monotonic clock misses a suspend, and the wall clock can be set back, so the larger age counts.
    fn is_fresh(&self, now: SystemTime) -> bool {
        self.created.0.elapsed().max(now.duration_since(self.created.1).unwrap_or_default()) < self.lifetime
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    kind: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<SignedDuration>,
    auth: Option<BTreeMap<String, Credentials>>,
}

#[derive(Clone, Copy, Deserialize)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

impl Provider {
    /// Creates a provider with an empty cache. Its program runs only when credentials are needed.
    #[must_use]
    pub fn new(config: ProviderConfig) -> Self {
        Self { config, cache: Mutex::default() }
    }

    /// Returns the entry of the configuration file that defines the provider.
    #[must_use]
    pub fn config(&self) -> &ProviderConfig {
        &self.config
    }

    /// Whether `image` matches the provider's `matchImages`.
    #[must_use]
    pub fn matches(&self, image: &str) -> bool {
        let repository = repository(image);
        self.config.match_images.iter().any(|pattern| server_matches(pattern, &repository))
    }

    /// Returns the provider's credentials for `image`, from the cache if possible.
    pub async fn lookup(&self, image: &str, account: Option<&ServiceAccount>) -> Result<Vec<Credentials>> {
        let repository = repository(image);
        let key = |key_type| self.cache_key(key_type, &repository, account);
        let mut cache = self.cache.lock().await;
        cache.retain(|_, entry| entry.is_fresh(SystemTime::now()));
        let key_types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        if let Some(entry) = key_types.into_iter().find_map(|key_type| cache.get(&key(key_type))) {
            return Ok(lookup(entry.auths.clone(), image));
        }
        let response = self.run(&repository, account).await?;
        let auths: Vec<_> = response.auth.into_iter().flatten().collect();
        let lifetime = response.cache_duration.unwrap_or(self.config.default_cache_duration);
        if lifetime.is_positive() && cache.len() < CACHE_ENTRIES_MAX {
            let entry = CacheEntry {
                auths: auths.clone(),
                created: (Instant::now(), SystemTime::now()),
                lifetime: lifetime.unsigned_abs(),
            };
            cache.insert(key(response.cache_key_type), entry);
        }
        Ok(lookup(auths, image))
    }

    fn caches_by_token(&self) -> bool {
        self.config.token_attributes.as_ref().is_some_and(|attributes| attributes.cache_type == TokenCacheType::Token)
    }

    fn cache_key(&self, key_type: CacheKeyType, repository: &str, account: Option<&ServiceAccount>) -> CacheKey {
        let scope = match key_type {
            CacheKeyType::Image => repository,
            CacheKeyType::Registry => repository.split('/').next().unwrap_or_default(),
            CacheKeyType::Global => "",
        };
        let mut account = account.cloned();
        if let Some(account) = account.as_mut().filter(|_| !self.caches_by_token()) {
            account.token.clear();
        }
        (scope.to_owned(), account)
    }

    async fn run(&self, repository: &str, account: Option<&ServiceAccount>) -> Result<Response> {
        let config = &self.config;
        let mut request = coracle_json::json!({
            "apiVersion": config.api_version, "kind": "CredentialProviderRequest", "image": repository,
        });
        if let Some(account) = account {
            request["serviceAccountToken"] = coracle_json::json!(account.token);
            request["serviceAccountAnnotations"] = coracle_json::json!(account.annotations);
        }
        let mut command = Command::new(&config.executable);
        command.args(config.args.iter().flatten());
        command.envs(config.env.iter().flatten().map(|variable| (&variable.name, &variable.value)));
        let output = exec::run(&mut command, format!("{request}\n").as_bytes()).await?;
        if !output.status.success() {
            return Err(exec::exit_failure(&command, &output));
        }
        let failure = |reason: &str| exec::failure(&command, reason.to_owned());
        // The decoder's message could quote a password.
        let response: Response = coracle_json::from_slice(&output.stdout)
            .map_err(|_| failure("the output is not a CredentialProviderResponse with a valid cacheKeyType"))?;
        if response.kind != "CredentialProviderResponse" || response.api_version != config.api_version {
            return Err(failure(&format!("the output is not a CredentialProviderResponse of {}", config.api_version)));
        }
        let is_token = |credentials: &Credentials| account.is_some_and(|account| account.token == credentials.password);
        if !self.caches_by_token() && response.auth.iter().flat_map(BTreeMap::values).any(is_token) {
            return Err(failure("returning the service account token as the password needs cacheType Token"));
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns a provider that appends each request to the file `requests` and responds with `fields`.
    fn provider(dir: &Path, fields: &str, extra_config: &str) -> Provider {
        let response = format!(
            r#"{{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse", {fields},
            "auth": {{"*.test": {{"username": "me", "password": "'$PASSWORD'"}}}}}}"#
        );
        crate::write_script(&dir.join("plugin"), &format!("cat >>\"$1\"; echo '{response}'"));
        let config = format!(
            "apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: plugin
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['*.test']
  defaultCacheDuration: 1h
  args: [{}/requests]
  env: [{{name: PASSWORD, value: secret}}]
  {extra_config}
",
            dir.display()
        );
        std::fs::write(dir.join("config.yaml"), config).unwrap();
        Provider::new(ProviderConfig::load(&dir.join("config.yaml"), dir).unwrap().remove(0))
    }

    fn requests(dir: &Path) -> Vec<coracle_json::Value> {
        std::fs::read_to_string(dir.join("requests")).unwrap().lines().map(|line| line.parse().unwrap()).collect()
    }

    #[tokio::test]
    async fn caches_by_the_key_type_of_the_response() {
        for (fields, runs) in [
            (r#""cacheKeyType": "Image""#, 3),
            (r#""cacheKeyType": "Registry""#, 2),
            (r#""cacheKeyType": "Global""#, 1),
            (r#""cacheKeyType": "Global", "cacheDuration": "0s""#, 4),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let provider = provider(dir.path(), fields, "");
            assert!(provider.matches("a.test/x") && !provider.matches("a.example/x"));
            for image in ["a.test/x:1", "a.test/x:2", "a.test/y", "b.test/x"] {
                assert_eq!(provider.lookup(image, None).await.unwrap(), [Credentials::basic("me", "secret")]);
            }
            assert_eq!(requests(dir.path()).len(), runs, "{fields}");
            assert_eq!(requests(dir.path())[0]["image"].as_str(), Some("a.test/x"));
        }
    }

    #[tokio::test]
    async fn keeps_service_accounts_apart() {
        let dir = tempfile::tempdir().unwrap();
        let attributes =
            "tokenAttributes: {serviceAccountTokenAudience: r, requireServiceAccount: true, cacheType: ServiceAccount}";
        let provider = provider(dir.path(), r#""cacheKeyType": "Global""#, attributes);
        let account =
            |uid: &str, token: &str| ServiceAccount { uid: uid.into(), token: token.into(), ..Default::default() };
        for account in [account("a", "1"), account("a", "2"), account("b", "3")] {
            provider.lookup("a.test/x", Some(&account)).await.unwrap();
        }
        let requests = requests(dir.path());
        let tokens: Vec<_> = requests.iter().filter_map(|request| request["serviceAccountToken"].as_str()).collect();
        assert_eq!(tokens, ["1", "3"]);
        let error = provider.lookup("a.test/x", Some(&account("c", "secret"))).await.unwrap_err();
        assert!(error.to_string().ends_with("needs cacheType Token"), "{error}");
    }

    #[tokio::test]
    async fn rejects_an_invalid_response_without_quoting_it() {
        let dir = tempfile::tempdir().unwrap();
        let provider = provider(dir.path(), r#""cacheKeyType": "secret""#, "");
        let error = provider.lookup("a.test/x", None).await.unwrap_err().to_string();
        assert!(error.contains("cacheKeyType") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn cached_credentials_expire_during_a_suspend() {
        let now = SystemTime::now();
        let hour = Duration::from_secs(3600);
        let entry = CacheEntry { auths: Vec::new(), created: (Instant::now(), now), lifetime: hour };
        assert_eq!([now, now + hour].map(|now| entry.is_fresh(now)), [true, false]);
    }
}
