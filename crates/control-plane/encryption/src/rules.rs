//! Which providers a collection has.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use crate::Names;
use crate::cipher::{Cipher, ClusterKey, Provider};
use crate::config::{self, ConfigError, NamedKey, ProviderConfiguration, group_resource};
use crate::kms::Kms;

type Providers = Arc<Vec<Provider>>;

/// Providers by group and resource. The first of them writes.
#[derive(Default)]
pub(crate) struct Rules {
    exact: HashMap<String, Providers>,
    groups: HashMap<String, Providers>,
    all: Option<Providers>,
    /// All plug-ins, in their order.
    pub plugins: Vec<Arc<Kms>>,
}

/// What providers are made with, whatever the configuration.
#[derive(Default)]
pub(crate) struct Makers {
    pub names: Arc<Names>,
    /// Plug-ins that are used, by name, endpoint and timeout: another configuration goes on with them.
    plugins: Mutex<HashMap<(String, String, Duration), Weak<Kms>>>,
}

impl Makers {
    fn plugin(&self, config: &config::Kms) -> Result<Arc<Kms>, ConfigError> {
        let mut known = self.plugins.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, plugin| plugin.strong_count() > 0);
        let key = (config.name.clone(), config.endpoint.clone(), config.timeout());
        if let Some(plugin) = known.get(&key).and_then(Weak::upgrade) {
            return Ok(plugin);
        }
        let failed = |error| {
            ConfigError::new(format!("could not configure KMSv2-Plugin's probe {:?}, error: {error}", config.name))
        };
        let plugin = Arc::new(Kms::start(config, &self.names).map_err(failed)?);
        known.insert(key, Arc::downgrade(&plugin));
        Ok(plugin)
    }
}

impl Rules {
    pub(crate) fn read(configuration: Option<&str>, key: &ClusterKey, makers: &Makers) -> Result<Self, ConfigError> {
        match configuration {
            Some(text) => Self::parse(text, makers),
            None => Ok(Self::of_cluster(key, &makers.names)),
        }
    }

    /// Secrets with the cluster's own key; those of before that are read as they are.
    fn of_cluster(key: &ClusterKey, names: &Names) -> Self {
        let providers = Arc::new(vec![key.provider(names), Provider::Identity]);
        Self { exact: HashMap::from([("secrets".to_owned(), providers)]), ..Self::default() }
    }

    pub(crate) fn parse(text: &str, makers: &Makers) -> Result<Self, ConfigError> {
        let config = config::parse(text)?;
        let mut plugins: Vec<Arc<Kms>> = Vec::new();
        let mut found: HashMap<(String, String), Vec<Provider>> = HashMap::new();
        for entry in &config.resources {
            let mut own: HashMap<&str, Arc<Kms>> = HashMap::new();
            for kms in entry.providers.iter().filter_map(|provider| provider.kms.as_ref()) {
                let plugin = makers.plugin(kms)?;
                own.insert(&kms.name, Arc::clone(&plugin));
                plugins.push(plugin);
            }
            for resource in &entry.resources {
                let (group, name) = group_resource(resource);
                let providers = entry.providers.iter().flat_map(|provider| match &provider.kms {
                    Some(kms) => {
                        own.get(kms.name.as_str()).map(|own| Provider::Kms(Arc::clone(own))).into_iter().collect()
                    }
                    None => providers(provider, &makers.names),
                });
                found.entry((group.to_owned(), name.to_owned())).or_default().extend(providers);
            }
        }
        let mut rules = Self { plugins, ..Self::default() };
        for ((group, name), providers) in found {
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

    /// The providers of a collection (`secrets`, `apps/deployments`), the writing one first; `None`: as it is.
    pub(crate) fn of(&self, collection: &str) -> Option<&[Provider]> {
        let group = collection.split_once('/').map_or("", |(group, _)| group);
        let found = self.exact.get(collection).or_else(|| self.groups.get(group)).or(self.all.as_ref());
        found.map(|providers| providers.as_slice())
    }
}

fn providers(provider: &ProviderConfiguration, names: &Names) -> Vec<Provider> {
    let all = |kind: &str, keys: &[NamedKey], make: fn(&[u8]) -> Option<Cipher>| {
        let one = |key: &NamedKey| {
            let prefix = format!("k8s:enc:{kind}:v1:{}:", key.name);
            let secret = key.bytes();
            let id = names.id(&prefix, &secret);
            make(&secret).map(|cipher| Provider::Key { prefix, cipher, id })
        };
        keys.iter().filter_map(one).collect()
    };
    match provider {
        ProviderConfiguration { aesgcm: Some(keys), .. } => all("aesgcm", &keys.keys, Cipher::gcm),
        ProviderConfiguration { aescbc: Some(keys), .. } => all("aescbc", &keys.keys, Cipher::cbc),
        ProviderConfiguration { secretbox: Some(keys), .. } => all("secretbox", &keys.keys, Cipher::secretbox),
        _ => vec![Provider::Identity],
    }
}
