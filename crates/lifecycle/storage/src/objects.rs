//! The objects of a cluster as plain values, for backup files. They stay encrypted as they are at rest.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use coracle_bootstrap::{DataDir, EtcdLocation};
use coracle_encryption::{ClusterKey, Encryption};
use coracle_store::{Embedded, Encryptor, Entry, Etcd, EtcdOptions, Export, Key, Options, Revision, Store};

use crate::StorageOptions;

/// One stored object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Object {
    /// Such as `pods` or `apps/deployments`.
    pub collection: String,
    /// `NAME` or `NAMESPACE/NAME`.
    pub name: String,
    /// JSON, or its ciphertext.
    pub value: Vec<u8>,
    /// The revision of its last change.
    pub revision: u64,
    /// The offset at which the JSON contains that revision.
    pub revision_at: Option<usize>,
}

/// The keys of encryption at rest.
#[derive(Clone)]
pub struct Keys(Arc<dyn Encryptor>);

impl Keys {
    /// `cluster_key` is the content of `pki/encryption.key`, and `config` the file of `--encryption-provider-config`.
    pub fn load(cluster_key: &str, config: Option<&Path>) -> Result<Self> {
        let key = ClusterKey::parse(cluster_key).context("pki/encryption.key")?;
        Ok(Self(Arc::new(Encryption::new(&key, config.map(crate::read_text).transpose()?.as_deref())?)))
    }

    /// Replaces the value of an object with its plaintext.
    pub fn decrypt(&self, object: &mut Object) -> Result<()> {
        let Object { collection, name, value, .. } = object;
        let opened = self.0.open(&Key::new(collection.as_str(), name.as_str()), value).map_err(|error| {
            anyhow!("cannot decrypt {collection} {name}: {error}: pass the cluster's --encryption-provider-config")
        })?;
        if let Some(plain) = opened.value {
            *value = plain;
        }
        Ok(())
    }

    /// Gives an object with a plaintext value the form that it has at rest.
    pub fn encrypt(&self, object: &mut Object) -> Result<()> {
        let Object { collection, name, value, .. } = object;
        let sealed = self.0.seal(&Key::new(collection.as_str(), name.as_str()), value);
        if let Some(ciphertext) = sealed.with_context(|| format!("encrypt {collection} {name}"))?.value {
            *value = ciphertext;
        }
        Ok(())
    }
}

/// A store that a server has open.
#[derive(Clone)]
pub struct Live {
    store: Arc<dyn Store>,
    keys: Keys,
}

impl Live {
    /// `seal` is what the store was opened with.
    #[must_use]
    pub fn new(store: Arc<dyn Store>, seal: Arc<dyn Encryptor>) -> Self {
        Self { store, keys: Keys(seal) }
    }

    /// Returns the objects with every write that was acknowledged before the call.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        self.store.revision().await.context("read the store")?;
        Ok(Snapshot { export: self.store.local_export(), keys: Some(self.keys.clone()) })
    }
}

/// The objects of a cluster at one revision.
pub struct Snapshot {
    export: Export,
    /// The keys that encrypt the values again. `None` leaves the values as they are.
    keys: Option<Keys>,
}

impl Snapshot {
    /// Reads the store of a data directory, embedded or on etcd. The cluster may be running. Blocks.
    #[coracle_tasks::boxed]
    pub async fn read(data_dir: &DataDir) -> Result<Self> {
        let Some(location) = EtcdLocation::load(data_dir)? else {
            let export = Embedded::read(&data_dir.store(), &Options { must_exist: true, ..Options::default() })?;
            return Ok(Self { export, keys: None });
        };
        let options = crate::offline_options(data_dir, &location)?;
        let options = EtcdOptions { must_exist: true, compaction_interval: std::time::Duration::ZERO, ..options };
        let keys = options.seal.clone().map(Keys);
        Ok(Self { export: crate::export_etcd(data_dir, options).await?, keys })
    }

    /// Returns the revision of the store.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.export.revision().0
    }

    /// Returns the collection, name, revision and value of each object. The values of a [`Live`] store are plaintext.
    pub fn versions(&self) -> impl Iterator<Item = (&str, &str, u64, &[u8])> {
        self.lasting().map(|(collection, entry)| (&**collection, entry.name(), entry.modified.0, &entry.value[..]))
    }

    /// Returns the objects, the oldest first, and encrypted as they are at rest.
    pub fn objects(&self) -> impl Iterator<Item = Result<Object>> {
        self.lasting().map(|(collection, entry)| {
            let mut object = Object {
                collection: collection.to_string(),
                name: entry.name().to_owned(),
                value: entry.value.to_vec(),
                revision: entry.modified.0,
                revision_at: entry.revision_at,
            };
            if let Some(keys) = &self.keys {
                keys.encrypt(&mut object)?;
            }
            Ok(object)
        })
    }

    /// Leaves out what expires: Events, and the records of running API servers.
    fn lasting(&self) -> impl Iterator<Item = &(Arc<str>, Arc<Entry>)> {
        self.export.entries().iter().filter(|(_, entry)| entry.expires_at.is_none())
    }
}

/// Returns the highest revision that is known of a data directory's embedded store, even of a damaged one.
#[must_use]
pub fn last_known_revision(data_dir: &DataDir) -> u64 {
    Embedded::last_known_revision(&data_dir.store()).0
}

/// Creates an embedded store in `dir` from decrypted objects of a [`Snapshot`] at `revision`. Blocks.
pub async fn write_store(dir: &Path, keys: &Keys, revision: u64, objects: Vec<Object>) -> Result<()> {
    let options = Options { seal: Some(keys.0.clone()), ..Options::default() };
    Ok(Embedded::import(dir, options, export_of(revision, objects)).await?)
}

/// Takes the last objects of a store, if they can be read, and returns the objects that replace them. All are decrypted.
pub type Merge<'a> = Box<dyn FnOnce(Option<Vec<Object>>) -> Vec<Object> + Send + 'a>;

/// Replaces the objects in the etcd of a cluster, at revisions above `revision`. `merge` sees every acknowledged write.
pub async fn replace_in_etcd(
    data_dir: &DataDir,
    encryption_config: Option<&Path>,
    revision: u64,
    merge: Merge<'_>,
) -> Result<()> {
    let mut location = EtcdLocation::load(data_dir)?.context("the cluster does not use etcd")?;
    location.encryption_provider_config = encryption_config.map(Path::to_owned).or(location.encryption_provider_config);
    let options = crate::offline_options(data_dir, &location)?;

    let merge = |last: Option<Export>| {
        let last = last.and_then(|export| Snapshot { export, keys: None }.objects().collect::<Result<_>>().ok());
        export_of(revision, merge(last))
    };
    let replace = async { Etcd::replace(options, Box::new(merge)).await.context("write to etcd") };
    crate::with_local_member(data_dir, replace).await
}

/// The objects of a backup, for an etcd that may never have held them.
pub struct Import<'a> {
    /// The content of the backup's `pki/encryption.key`.
    pub cluster_key: &'a str,
    /// The objects get revisions above this one.
    pub revision: u64,
    /// Decrypted.
    pub objects: Vec<Object>,
    /// The file of `--encryption-provider-config`.
    pub encryption_config: Option<&'a Path>,
    /// Whether data under the prefix is discarded. Otherwise it fails the import.
    pub replace: bool,
}

/// Writes objects to the etcd that `storage` names, or else to that of the cluster in `data_dir`.
#[coracle_tasks::boxed]
pub async fn import_to_etcd<'a>(data_dir: &'a DataDir, storage: &StorageOptions, import: Import<'a>) -> Result<()> {
    let Import { cluster_key, revision, objects, encryption_config, replace } = import;
    let mut location = storage.location(data_dir)?.context("the cluster does not use etcd: pass --etcd-servers")?;
    location.encryption_provider_config = encryption_config.map(Path::to_owned).or(location.encryption_provider_config);
    let options = crate::options_with_key(cluster_key, &location)?;

    let write = async { Etcd::import(options, export_of(revision, objects), replace).await.context("write to etcd") };
    if storage.servers.is_empty() { crate::with_local_member(data_dir, write).await } else { write.await }
}

fn export_of(revision: u64, objects: Vec<Object>) -> Export {
    let entry = |object: Object| {
        let mut entry = Entry::default();
        (entry.value, entry.modified) = (object.value.into(), Revision(object.revision));
        entry.revision_at = object.revision_at;
        (Key::new(object.collection, object.name), entry)
    };
    Export::new(Revision(revision), objects.into_iter().map(entry).collect())
}
