//! Maps collections to their encryption providers.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use crate::KeyIds;
use crate::cipher::{Cipher, ClusterKey, Provider};
use crate::config::{self, ConfigError, NamedKey, ProviderConfiguration, group_resource};
use crate::kms::Kms;

type Providers = Arc<Vec<Provider>>;

/// Providers by group and resource. The first provider encrypts.
#[derive(Default)]
pub(crate) struct Rules {
    exact: HashMap<String, Providers>,
    groups: HashMap<String, Providers>,
    all: Option<Providers>,
    /// All KMS plugins, in configuration order.
    pub plugins: Vec<Arc<Kms>>,
}

/// State for building providers that is kept across reloads.
#[derive(Default)]
pub(crate) struct ProviderFactory {
    pub key_ids: Arc<KeyIds>,
    /// Running plugins by name, endpoint and timeout, so that a new configuration reuses them.
    plugins: Mutex<HashMap<(String, String, Duration), Weak<Kms>>>,
}

impl ProviderFactory {
    fn plugin(&self, config: &config::Kms) -> Result<Arc<Kms>, ConfigError> {
        let mut running = self.plugins.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, plugin| plugin.strong_count() > 0);
        let key = (config.name.clone(), config.endpoint.clone(), config.timeout());
        if let Some(plugin) = running.get(&key).and_then(Weak::upgrade) {
            return Ok(plugin);
        }
        let failed = |error| {
            ConfigError::new(format!("could not configure KMSv2-Plugin's probe {:?}, error: {error}", config.name))
        };
        let plugin = Arc::new(Kms::start(config, &self.key_ids).map_err(failed)?);
        running.insert(key, Arc::downgrade(&plugin));
        Ok(plugin)
    }
}

impl Rules {
    pub(crate) fn read(
        configuration: Option<&str>,
        key: &ClusterKey,
        factory: &ProviderFactory,
    ) -> Result<Self, ConfigError> {
        match configuration {
            Some(text) => Self::parse(text, factory),
            None => Ok(Self::with_cluster_key(key, &factory.key_ids)),
        }
    }

    /// The default rules: Secrets are encrypted with the cluster key, and unencrypted ones remain readable.
    fn with_cluster_key(key: &ClusterKey, key_ids: &KeyIds) -> Self {
        let providers = Arc::new(vec![key.provider(key_ids), Provider::Identity]);
        Self { exact: HashMap::from([("secrets".to_owned(), providers)]), ..Self::default() }
    }

    pub(crate) fn parse(text: &str, factory: &ProviderFactory) -> Result<Self, ConfigError> {
        let config = config::parse(text)?;
        let mut plugins: Vec<Arc<Kms>> = Vec::new();
        let mut by_resource: HashMap<(String, String), Vec<Provider>> = HashMap::new();
        for entry in &config.resources {
            let mut by_name: HashMap<&str, Arc<Kms>> = HashMap::new();
            for kms in entry.providers.iter().filter_map(|provider| provider.kms.as_ref()) {
                let plugin = factory.plugin(kms)?;
                by_name.insert(&kms.name, Arc::clone(&plugin));
                plugins.push(plugin);
            }
            for resource in &entry.resources {
                let (group, name) = group_resource(resource);
                let providers = entry.providers.iter().flat_map(|provider| match &provider.kms {
                    Some(kms) => by_name
                        .get(kms.name.as_str())
                        .map(|plugin| Provider::Kms(Arc::clone(plugin)))
                        .into_iter()
                        .collect(),
                    None => providers(provider, &factory.key_ids),
                });
                by_resource.entry((group.to_owned(), name.to_owned())).or_default().extend(providers);
            }
        }
        let mut rules = Self { plugins, ..Self::default() };
        for ((group, name), providers) in by_resource {
            let providers = Arc::new(providers);
            match (group.as_str(), name.as_str()) {
                ("*", "*") => rules.all = Some(providers),
                (_, "*") => drop(rules.groups.insert(group, providers)),
                ("", _) => drop(rules.exact.insert(name, providers)),
                _ => drop(rules.exact.insert(format!("{group}/{name}"), providers)),
            }
        }
        Ok(rules)
    }

    /// Returns the providers of a collection (`secrets`, `apps/deployments`), the encrypting one first, or `None` if it
    /// is not encrypted.
    pub(crate) fn of(&self, collection: &str) -> Option<&[Provider]> {
        let group = collection.split_once('/').map_or("", |(group, _)| group);
        let found = self.exact.get(collection).or_else(|| self.groups.get(group)).or(self.all.as_ref());
        found.map(|providers| providers.as_slice())
    }
}

fn providers(provider: &ProviderConfiguration, key_ids: &KeyIds) -> Vec<Provider> {
    let key_providers = |kind: &str, keys: &[NamedKey], make: fn(&[u8]) -> Option<Cipher>| {
        let key_provider = |key: &NamedKey| {
            let prefix = format!("k8s:enc:{kind}:v1:{}:", key.name);
            let secret = key.bytes();
            let id = key_ids.id(&prefix, &secret);
            make(&secret).map(|cipher| Provider::Key { prefix, cipher, id })
        };
        keys.iter().filter_map(key_provider).collect()
    };
    match provider {
        ProviderConfiguration { aesgcm: Some(keys), .. } => key_providers("aesgcm", &keys.keys, Cipher::gcm),
        ProviderConfiguration { aescbc: Some(keys), .. } => key_providers("aescbc", &keys.keys, Cipher::cbc),
        ProviderConfiguration { secretbox: Some(keys), .. } => {
            key_providers("secretbox", &keys.keys, Cipher::secretbox)
        }
        _ => vec![Provider::Identity],
    }
}
