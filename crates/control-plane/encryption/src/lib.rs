//! Encryption at rest.
//!
//! [`Encryption`] implements the store's [`Encryptor`]. It follows upstream's `EncryptionConfiguration` and on-disk format
//! (`k8s:enc:aesgcm:v1:<key>:`...), so keys rotate the same way: a resource's first provider encrypts, and all of them
//! decrypt. Without a configuration, Secrets are encrypted with the [`ClusterKey`], which can decrypt under every
//! configuration. The configuration can be reloaded while the store is open.
//!
//! A `kms` provider uses a plugin behind a Unix socket to encrypt a seed. Each value's key is derived from the seed, so
//! writes do not wait for the plugin.
//!
//! The object's path is authenticated with its value, so values cannot be swapped. This crate reads no files and does
//! not see the store's in-memory state.
//!
//! A separate thread talks to a KMS plugin; writes use the cached seed, and fail once the plugin has been unhealthy for
//! three minutes.

mod cipher;
mod config;
mod kms;
mod reloads;
mod rules;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use arc_swap::ArcSwap;
use aws_lc_rs::digest::{SHA256, digest};
use cipher::Provider;
use coracle_store::{Encryptor, Key, Opened, SealError, SealId, Sealed};
use reloads::ReloadMetrics;
use rules::{ProviderFactory, Rules};

pub use cipher::ClusterKey;
pub use config::ConfigError;

/// Which KMS plugins fail their health check, and why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unhealthy(String);

/// The prefix of every encrypted value.
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// Parses a configuration without connecting to its plugins, for fuzzing.
#[doc(hidden)]
pub fn is_valid_configuration(text: &str) -> bool {
    config::parse(text).is_ok()
}

/// Encrypts and decrypts the values of one store.
pub struct Encryption {
    rules: ArcSwap<Rules>,
    cluster_provider: Provider,
    factory: ProviderFactory,
    reloads: ReloadMetrics,
    /// Number of successful reloads.
    edition: AtomicU64,
}

impl Encryption {
    /// Creates the encryption from the cluster key and an optional `configuration` (YAML or JSON).
    pub fn new(key: &ClusterKey, configuration: Option<&str>) -> Result<Self, ConfigError> {
        let factory = ProviderFactory::default();
        let rules = Rules::read(configuration, key, &factory)?;
        let cluster_provider = key.provider(&factory.key_ids);
        Ok(Self {
            rules: ArcSwap::from_pointee(rules),
            cluster_provider,
            reloads: ReloadMetrics::new(configuration),
            factory,
            edition: AtomicU64::default(),
        })
    }

    /// Switches to a new configuration if it is valid and its plugins are healthy; blocks on them. The store
    /// re-encrypts all data soon afterwards, so that old keys can be removed.
    pub fn reload(&self, configuration: &str) -> Result<(), ConfigError> {
        let result = Rules::parse(configuration, &self.factory).and_then(|rules| {
            check(&rules, true).map_err(|reason| ConfigError::new(format!("encryption configuration: {reason}")))?;
            self.rules.store(rules.into());
            self.edition.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        self.reloads.record(configuration, result.is_ok());
        result
    }

    /// Returns whether the configuration uses KMS plugins.
    #[must_use]
    pub fn has_plugins(&self) -> bool {
        !self.rules.load().plugins.is_empty()
    }

    /// Checks the health of all plugins. May block.
    pub fn check(&self) -> Result<(), Unhealthy> {
        let rules = self.rules.load_full();
        // All together, so that one response describes one moment.
        let probes = rules.plugins.iter().any(|plugin| plugin.needs_probe());
        check(&rules, probes).map_err(Unhealthy)
    }

    /// Probes all plugins immediately, ignoring cached results.
    pub fn probe(&self) {
        self.rules.load_full().plugins.iter().for_each(|plugin| plugin.probe());
    }

    /// Renders the metrics in the Prometheus text format. `server` is the value of the label `apiserver_id_hash`.
    #[must_use]
    pub fn metrics(&self, server: &str) -> String {
        let mut families = kms::MetricFamilies::default();
        self.rules.load().plugins.iter().for_each(|plugin| plugin.render(&mut families, server));
        self.reloads.render(&mut families, server);
        families.finish()
    }
}

fn check(rules: &Rules, probes: bool) -> Result<(), String> {
    let checked = rules.plugins.iter().enumerate();
    let failed = checked.filter_map(|(at, plugin)| Some(format!("kms-provider-{at}: {}", plugin.check(probes).err()?)));
    let failed: Vec<String> = failed.collect();
    match failed.as_slice() {
        [] => Ok(()),
        [one] => Err(one.clone()),
        all => Err(format!("[{}]", all.join(", "))),
    }
}

impl Encryptor for Encryption {
    fn seal(&self, key: &Key, value: &[u8]) -> Result<Sealed, SealError> {
        let rules = self.rules.load();
        match rules.of(&key.collection).and_then(|providers| providers.first()) {
            Some(Provider::Key { cipher, prefix, id }) => {
                let value = cipher.seal(prefix.as_bytes(), value, path(key).as_bytes()).map_err(SealError)?;
                Ok(Sealed { value: Some(value), id: *id })
            }
            Some(Provider::Kms(kms)) => {
                let (value, id) = kms.seal(value, path(key).as_bytes()).map_err(SealError)?;
                Ok(Sealed { value: Some(value), id })
            }
            Some(Provider::Identity) | None => Ok(Sealed::default()),
        }
    }

    fn open(&self, key: &Key, stored: &[u8]) -> Result<Opened, SealError> {
        let rules = self.rules.load();
        let providers = rules.of(&key.collection);
        let encrypted = stored.starts_with(ENCRYPTED);
        let plain =
            providers.is_none_or(|providers| providers.iter().any(|provider| matches!(provider, Provider::Identity)));
        if !encrypted && plain {
            return Ok(Opened::default());
        }
        let mut last_error = None;
        for provider in providers.into_iter().flatten().chain([&self.cluster_provider]) {
            let prefix = match provider {
                Provider::Identity => continue,
                Provider::Key { prefix, .. } => prefix,
                Provider::Kms(kms) => kms.prefix(),
            };
            let Some(rest) = stored.strip_prefix(prefix.as_bytes()) else { continue };
            let opened = match provider {
                Provider::Identity => continue,
                Provider::Key { cipher, id, .. } => cipher.open(rest, path(key).as_bytes()).map(|value| (value, *id)),
                Provider::Kms(kms) => kms.open(rest, path(key).as_bytes()),
            };
            match opened {
                Ok((value, id)) => return Ok(Opened { value: Some(value), id }),
                Err(error) => last_error = Some(format!("{error} ({})", prefix.trim_end_matches(':'))),
            }
        }
        Err(SealError(last_error.unwrap_or_else(|| no_provider_error(stored, encrypted))))
    }

    fn current(&self, collection: &str) -> SealId {
        let rules = self.rules.load();
        match rules.of(collection).and_then(|providers| providers.first()) {
            Some(Provider::Key { id, .. }) => *id,
            Some(Provider::Kms(kms)) => kms.current(),
            Some(Provider::Identity) | None => SealId::default(),
        }
    }

    fn edition(&self) -> u64 {
        self.edition.load(Ordering::SeqCst)
    }
}

fn no_provider_error(stored: &[u8], encrypted: bool) -> String {
    if !encrypted {
        return "it is stored unencrypted, and the encryption configuration has no `identity: {}` provider for it"
            .to_owned();
    }
    // The prefix `k8s:enc:<provider>:v1:<key>:` is plain text.
    let prefix = stored.split(|&byte| byte == b':').take(5).map(String::from_utf8_lossy).collect::<Vec<_>>().join(":");
    format!("no provider in the encryption configuration can decrypt {prefix:?}; add the one that wrote it")
}

/// Returns the authenticated data for a value: its etcd path in upstream.
fn path(key: &Key) -> String {
    format!("/registry/{}/{}", key.collection, key.name)
}

/// Assigns each key an ID that is stable across reloads within a process.
#[derive(Default)]
struct KeyIds(Mutex<HashMap<Vec<u8>, u32>>);

impl KeyIds {
    fn id(&self, prefix: &str, secret: &[u8]) -> SealId {
        let mut fingerprint = prefix.as_bytes().to_vec();
        fingerprint.extend_from_slice(digest(&SHA256, secret).as_ref());
        let mut key_ids = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let next = u32::try_from(key_ids.len() + 1).unwrap_or(u32::MAX);
        SealId(*key_ids.entry(fingerprint).or_insert(next))
    }
}
