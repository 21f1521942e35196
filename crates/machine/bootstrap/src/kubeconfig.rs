//! Adds a cluster's context to a kubeconfig and removes it again.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use coracle_client::Kubeconfig;
use coracle_json::{Map, Value, json};
use serde::{Deserialize, Serialize};

use crate::files::{failed, read, write};
use crate::{DataDir, Error, Owner, Result};

/// The content of a kubeconfig context.
#[derive(Debug, Clone)]
pub struct KubeconfigContext<'a> {
    /// Name of the cluster, context and user entries, such as `coracle`.
    pub name: &'a str,
    /// `https://127.0.0.1:6443`
    pub server: &'a str,
    /// The cluster's CA, which clients trust.
    pub ca_cert_pem: &'a str,
    /// TLS server name, if it differs from the address.
    pub server_name: Option<&'a str>,
    /// The user's certificate.
    pub client_cert_pem: &'a str,
    /// The private key of the user's certificate.
    pub client_key_pem: &'a str,
    /// The data directory, for commands that need more than the API.
    pub data_dir: &'a Path,
}

/// A kubeconfig file that gets the cluster's context.
#[derive(Debug, Clone, Default)]
pub struct KubeconfigTarget {
    /// The file, which need not exist yet.
    pub path: PathBuf,
    /// The user whose permissions the file is read and written with; `None` for this process's.
    pub owner: Option<Owner>,
    /// Makes the context the current one only when it is first added.
    pub keep_current_context: bool,
}

/// Name of the cluster entry's extension that holds the data directory.
const EXTENSION: &str = "coracle";

/// Record of a kubeconfig that a cluster's context was merged into.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredRecord")]
pub struct KubeconfigRecord {
    /// The file that was changed.
    pub path: PathBuf,
    /// The previous current context; empty if there was none.
    pub former_context: String,
    /// New name of the entries that had our name; empty if there were none.
    pub set_aside: String,
    /// Whether the file was created for this context.
    pub made: bool,
    /// See [`KubeconfigTarget::owner`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

impl KubeconfigRecord {
    /// Returns the name of the file's current context, with its data directory if it is one of Coracle's.
    #[must_use]
    pub fn current_context(&self) -> Option<(String, Option<PathBuf>)> {
        let config = as_owner(self.owner, &self.path, load).ok()??;
        (!config.current_context.is_empty()).then(|| (config.current_context.clone(), data_dir_of(&config, None)))
    }
}

/// Stored form of a record. Earlier releases stored only the path.
#[derive(Deserialize)]
#[serde(untagged)]
enum StoredRecord {
    Path(PathBuf),
    Whole {
        path: PathBuf,
        former_context: String,
        #[serde(default)]
        set_aside: String,
        #[serde(default)]
        made: bool,
        #[serde(default)]
        owner: Option<Owner>,
    },
}

impl From<StoredRecord> for KubeconfigRecord {
    fn from(record: StoredRecord) -> Self {
        match record {
            StoredRecord::Path(path) => Self { path, ..Self::default() },
            StoredRecord::Whole { path, former_context, set_aside, made, owner } => {
                Self { path, former_context, set_aside, made, owner }
            }
        }
    }
}

/// Fails if the file's content would make [`merge_kubeconfig`] fail.
pub fn check_kubeconfig(path: &Path) -> Result<()> {
    load(path).map(drop)
}

/// Adds or replaces the context and makes it current, creating the file if needed. Entries of another cluster with the
/// same name are renamed; everything else is kept. Returns the record needed to undo this.
pub fn merge_kubeconfig(path: &Path, access: &KubeconfigContext<'_>) -> Result<KubeconfigRecord> {
    merge_kubeconfig_into(&KubeconfigTarget { path: path.to_owned(), ..KubeconfigTarget::default() }, access)
}

/// Like [`merge_kubeconfig`], with the options of `target`.
pub fn merge_kubeconfig_into(target: &KubeconfigTarget, access: &KubeconfigContext<'_>) -> Result<KubeconfigRecord> {
    let path = target.path.as_path();
    let owner = target.owner;
    let found = as_owner(owner, path, load)?;
    let made = found.is_none();
    let mut config = found.unwrap_or_default();
    let keep_current = target.keep_current_context
        && !config.current_context.is_empty()
        && own_names(&config, access.data_dir) == [access.name];
    // Our own entries, renamed when another cluster took the name.
    for old in own_names(&config, access.data_dir).iter().filter(|old| *old != access.name) {
        remove_entries(&mut config, old);
    }
    let holder = holder_of(&config, access.name);
    let is_free = holder.is_some_and(|holder| holder == access.data_dir || !DataDir::new(&holder).exists());
    let set_aside = if is_free { String::new() } else { set_aside(&mut config, access.name) };
    "v1".clone_into(&mut config.api_version);
    "Config".clone_into(&mut config.kind);
    let encode = |pem: &str| base64::engine::general_purpose::STANDARD.encode(pem);
    let mut cluster = json!({
        "server": access.server,
        "certificate-authority-data": encode(access.ca_cert_pem),
        "extensions": [{"name": EXTENSION, "extension": {"dataDir": access.data_dir}}],
    });
    if let Some(name) = access.server_name {
        cluster["tls-server-name"] = name.into();
    }
    put(&mut config.clusters, access.name, "cluster", cluster);
    put(
        &mut config.users,
        access.name,
        "user",
        json!({
            "client-certificate-data": encode(access.client_cert_pem),
            "client-key-data": encode(access.client_key_pem),
        }),
    );
    put(&mut config.contexts, access.name, "context", json!({"cluster": access.name, "user": access.name}));
    let former_context = if keep_current {
        String::new()
    } else {
        std::mem::replace(&mut config.current_context, access.name.to_owned())
    };
    as_owner(owner, path, |path| save(path, &config))?;
    Ok(KubeconfigRecord { path: path.to_owned(), former_context, set_aside, made, owner })
}

/// Runs `work` on `path` with the permissions of `owner`.
pub(crate) fn as_owner<T: Send>(
    owner: Option<Owner>,
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T> + Send,
) -> Result<T> {
    let Some(owner) = owner else { return work(path) };
    match owner.impersonate(|| work(path)).map_err(failed("open", path))? {
        Err(Error::Denied { verb, path, .. }) => Err(Error::Kubeconfig(format!(
            "{verb} {} as user {}: permission denied: make that user its owner",
            path.display(),
            owner.uid
        ))),
        result => result,
    }
}

/// Returns the current names of the contexts that Coracle created for the cluster in `data_dir`.
pub(crate) fn own_names(config: &Kubeconfig, data_dir: &Path) -> Vec<String> {
    let names = config.contexts.iter().map(|context| &context.name);
    let has_cluster = |name: &&String| config.clusters.iter().any(|cluster| cluster.name == **name);
    let is_own = |name: &&String| data_dir_of(config, Some(name)).as_deref() == Some(data_dir);
    names.filter(has_cluster).filter(is_own).cloned().collect()
}

fn remove_entries(config: &mut Kubeconfig, name: &str) {
    for list in [&mut config.clusters, &mut config.contexts, &mut config.users] {
        list.retain(|entry| entry.name != name);
    }
}

/// Returns the data directory of a context, or of the current one. Returns `None` if Coracle did not create the
/// context.
#[must_use]
pub fn data_dir_of(config: &Kubeconfig, context: Option<&str>) -> Option<PathBuf> {
    let find = |list: &[coracle_client::Named], name: &str| {
        list.iter().find(|entry| entry.name == name).map(|entry| Value::Object(entry.body.clone()))
    };
    let context = find(&config.contexts, context.unwrap_or(&config.current_context))?;
    let name = context.pointer("/context/cluster")?.as_str()?;
    data_dir_of_cluster(config, name)
}

/// Returns the data directory that the entries called `name` lead to. The user may have renamed or deleted the context.
pub(crate) fn holder_of(config: &Kubeconfig, name: &str) -> Option<PathBuf> {
    let has_context = config.contexts.iter().any(|context| context.name == name);
    if has_context { data_dir_of(config, Some(name)) } else { data_dir_of_cluster(config, name) }
}

fn data_dir_of_cluster(config: &Kubeconfig, name: &str) -> Option<PathBuf> {
    let cluster = config.clusters.iter().find(|cluster| cluster.name == name)?;
    let extensions = cluster.body.get("cluster")?.pointer("/extensions")?.as_array()?;
    let ours = extensions.iter().find(|extension| extension["name"] == EXTENSION)?;
    ours.pointer("/extension/dataDir")?.as_str().map(PathBuf::from)
}

/// Renames the clusters, users and contexts called `name`. Returns the new name, or an empty string if there were none.
fn set_aside(config: &mut Kubeconfig, name: &str) -> String {
    let is_taken = |config: &Kubeconfig, name: &str| {
        [&config.clusters, &config.users, &config.contexts].into_iter().flatten().any(|entry| entry.name == name)
    };
    if !is_taken(config, name) {
        return String::new();
    }
    let free = (1..).map(|number| format!("{name}-{number}")).find(|free| !is_taken(config, free)).unwrap_or_default();
    tracing::warn!("renamed another cluster's kubeconfig entries from {name} to {free}");
    rename(config, name, &free);
    free
}

fn rename(config: &mut Kubeconfig, name: &str, new: &str) {
    for entry in [&mut config.clusters, &mut config.users, &mut config.contexts].into_iter().flatten() {
        if entry.name == name {
            new.clone_into(&mut entry.name);
        }
        let Some(Value::Object(context)) = entry.body.get_mut("context") else { continue };
        for field in ["cluster", "user"] {
            if let Some(reference) = context.get_mut(field).filter(|own| *own == name) {
                *reference = new.into();
            }
        }
    }
    if config.current_context == name {
        new.clone_into(&mut config.current_context);
    }
}

/// Removes the contexts of the cluster in `data_dir` with their clusters and users. Restores the previous current
/// context if it still exists and the names of renamed entries, and deletes a file that was created for the context and
/// is now empty. Returns whether anything was removed.
pub fn remove_from_kubeconfig(record: &KubeconfigRecord, name: &str, data_dir: &Path) -> Result<bool> {
    let _lock = crate::context::lock(record.owner, &record.path);
    let owner = owner_of(&record.path);
    let Some(mut config) = as_owner(record.owner, &record.path, load)? else { return Ok(false) };
    let own = own_names(&config, data_dir);
    if own.is_empty() {
        return Ok(false);
    }
    own.iter().for_each(|own| remove_entries(&mut config, own));
    for other in data_dirs(&config) {
        // The other cluster may be a user's, who must still be able to read its files.
        let transfer = |dir: &Path| transfer_record(&DataDir::new(dir), record, &own);
        if let Err(error) = as_owner(owner_of(&other), &other, transfer) {
            tracing::warn!(%error, "failed to update another cluster's kubeconfig record");
        }
    }
    if own.contains(&config.current_context) {
        let former = config.contexts.iter().find(|context| context.name == record.former_context);
        config.current_context = former.map(|context| context.name.clone()).unwrap_or_default();
    }
    let lists = [&config.clusters, &config.contexts, &config.users];
    let exists = |name: &str| lists.iter().any(|list| list.iter().any(|entry| entry.name == name));
    if !record.set_aside.is_empty() && exists(&record.set_aside) && !exists(name) {
        rename(&mut config, &record.set_aside, name);
    } else if record.made && lists.iter().all(|list| list.is_empty()) {
        as_owner(record.owner, &record.path, |path| std::fs::remove_file(path).map_err(failed("remove", path)))?;
        return Ok(true);
    }

    // A file that root shares with a user stays that user's, unless only root can replace it.
    let save_as = |owner| as_owner(owner, &record.path, |path| save(path, &config));
    save_as(record.owner.or(owner)).or_else(|_| save_as(record.owner))?;
    Ok(true)
}

fn owner_of(path: &Path) -> Option<Owner> {
    path.metadata().ok().map(|metadata| Owner { uid: metadata.uid(), gid: metadata.gid() })
}

/// Returns the data directories of the local clusters in a kubeconfig.
#[must_use]
pub fn data_dirs(config: &Kubeconfig) -> BTreeSet<PathBuf> {
    config.contexts.iter().filter_map(|context| data_dir_of(config, Some(&context.name))).collect()
}

/// Passes a removed cluster's record on to a cluster that displaced its context, so that the last removal restores the
/// original file.
fn transfer_record(successor: &DataDir, removed: &KubeconfigRecord, own_names: &[String]) -> Result<()> {
    let mut record = recorded_kubeconfigs(successor)?;
    let before = record.clone();
    for file in record.iter_mut().filter(|file| file.path == removed.path) {
        let displaced = own_names.contains(&file.former_context) || own_names.contains(&file.set_aside);
        if own_names.contains(&file.former_context) {
            file.former_context.clone_from(&removed.former_context);
        }
        if own_names.contains(&file.set_aside) {
            file.set_aside.clone_from(&removed.set_aside);
        }
        file.made |= removed.made && displaced;
    }
    if record == before { Ok(()) } else { write_records(successor, &record) }
}

fn write_records(dir: &DataDir, record: &[KubeconfigRecord]) -> Result<()> {
    let text = coracle_json::to_vec(record).expect("paths are plain data");
    write(&dir.root().join("kubeconfigs.json"), &text, 0o600)
}

/// Records in the data directory what [`merge_kubeconfig`] changed, so that a reset can undo it. The previous context
/// is ignored if it is the cluster's own.
pub fn record_kubeconfig(dir: &DataDir, mut new: KubeconfigRecord, name: &str) -> Result<()> {
    dir.remove_reset_guard();

    let mut record = recorded_kubeconfigs(dir)?;
    let before = record.clone();
    if new.former_context == name {
        new.former_context.clear();
    }
    match record.iter_mut().find(|other| other.path == new.path) {
        Some(other) => {
            for (text, new) in [(&mut other.former_context, new.former_context), (&mut other.set_aside, new.set_aside)]
            {
                if !new.is_empty() {
                    *text = new;
                }
            }
            other.made |= new.made;
            other.owner = new.owner;
        }
        None => record.push(new),
    }
    if record == before {
        return Ok(());
    }
    write_records(dir, &record)
}

/// Returns the records of the kubeconfigs that hold this cluster's context.
pub fn recorded_kubeconfigs(dir: &DataDir) -> Result<Vec<KubeconfigRecord>> {
    let text = read(&dir.root().join("kubeconfigs.json"))?.unwrap_or_default();
    Ok(coracle_json::from_str(&text).unwrap_or_default())
}

pub(crate) fn load(path: &Path) -> Result<Option<Kubeconfig>> {
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Error::Kubeconfig(format!("kubeconfig {}: it is not a regular file", path.display())));
    }
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(failed("read", path))?,
    };
    if bytes.trim_ascii().is_empty() {
        return Ok(None);
    }
    let name = path.display().to_string();
    if coracle_api_meta::text::decode(bytes.clone())
        .is_ok_and(|text| coracle_api_meta::yaml::documents(&text).nth(1).is_some())
    {
        let reason =
            "it has several documents, and a change would keep only the first: move the others to another file";
        return Err(Error::Kubeconfig(format!("kubeconfig {name}: {reason}")));
    }
    Kubeconfig::parse(bytes, &name).map(Some).map_err(|error| Error::Kubeconfig(error.to_string()))
}

fn save(path: &Path, config: &Kubeconfig) -> Result<()> {
    let text = config.to_yaml().map_err(|error| Error::Kubeconfig(error.to_string()))?;
    if let Some(dir) = path.parent() {
        crate::files::create_dir(dir)?;
    }
    // Skip an unchanged file, so that a full disk does not prevent a restart.
    if std::fs::read(path).is_ok_and(|stored| stored == text.as_bytes()) {
        return Ok(());
    }
    // Write through a symlink instead of replacing it.
    let target = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    write(&target, text.as_bytes(), 0o600)
}

/// The fields that kubectl refuses beside the certificates and keys that a start embeds.
const CONFLICTING_FIELDS: [&str; 4] =
    ["certificate-authority", "insecure-skip-tls-verify", "client-certificate", "client-key"];

/// Adds or updates an entry. Other fields of an existing one, such as a namespace, are kept unless they conflict.
fn put(list: &mut Vec<coracle_client::Named>, name: &str, field: &str, fields: Value) {
    let Value::Object(fields) = fields else { return };
    if let Some(entry) = list.iter_mut().find(|entry| entry.name == name) {
        let body = entry.body.entry(field).or_insert_with(|| Value::Object(Map::new()));
        match body {
            Value::Object(body) => {
                body.retain(|key, _| !CONFLICTING_FIELDS.contains(&key.as_str()));
                body.extend(fields);
            }
            other => *other = Value::Object(fields),
        }
        return;
    }
    let body = Map::from_iter([(field.to_owned(), Value::Object(fields))]);
    list.push(coracle_client::Named { name: name.to_owned(), body });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access<'a>(name: &'a str, data_dir: &'a Path) -> KubeconfigContext<'a> {
        KubeconfigContext {
            name,
            server: "https://127.0.0.1:6443",
            ca_cert_pem: "ca",
            server_name: None,
            client_cert_pem: "cert",
            client_key_pem: "key",
            data_dir,
        }
    }

    #[test]
    fn preserves_other_contexts() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("deep/config");
        merge_kubeconfig(&path, &access("other", Path::new("/others"))).expect("merge");
        let before = std::fs::read_to_string(&path).expect("file");
        merge_kubeconfig(&path, &access("coracle", Path::new("/data"))).expect("merge");
        merge_kubeconfig(&path, &access("coracle", Path::new("/data"))).expect("merge again");
        let config = Kubeconfig::load(&path).expect("kubeconfig");
        assert_eq!((config.contexts.len(), config.current_context.as_str()), (2, "coracle"));
        assert_eq!(data_dir_of(&config, None).as_deref(), Some(Path::new("/data")));
        let client = config.client_config(None, Path::new("/")).expect("context");
        assert_eq!(client.ca_pem.as_deref(), Some(&b"ca"[..]));
        let record = |former: &str| KubeconfigRecord {
            path: path.clone(),
            former_context: former.to_owned(),
            ..KubeconfigRecord::default()
        };
        let own = Path::new("/data");
        assert!(remove_from_kubeconfig(&record("other"), "coracle", own).expect("remove"));
        assert!(!remove_from_kubeconfig(&record("other"), "coracle", own).expect("remove"));
        assert_eq!(std::fs::read_to_string(&path).expect("file"), before);
        assert!(remove_from_kubeconfig(&record("gone"), "coracle", Path::new("/others")).expect("remove"));
        let after = std::fs::read_to_string(&path).expect("file");
        assert!(!after.contains("current-context"), "{after}");
        // A file that was created for the context is deleted with it.
        let made =
            merge_kubeconfig(&temporary.path().join("new"), &access("coracle", Path::new("/data"))).expect("merge");
        assert!(made.made && made.path.exists());
        assert!(remove_from_kubeconfig(&made, "coracle", own).expect("remove") && !made.path.exists());
    }

    #[test]
    fn a_start_removes_the_edits_that_conflict_with_its_certificates() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("config");
        let start = || merge_kubeconfig(&path, &access("coracle", Path::new("/data"))).expect("merge");
        start();
        let written = std::fs::read_to_string(&path).expect("file");

        for (field, edit) in [
            ("certificate-authority-data: Y2E=", "insecure-skip-tls-verify: true"),
            ("certificate-authority-data: Y2E=", "certificate-authority: ca.crt"),
            ("client-certificate-data: Y2VydA==", "client-certificate: me.crt"),
            ("client-key-data: a2V5", "client-key: me.key"),
        ] {
            assert!(written.contains(field), "{written}");
            std::fs::write(&path, written.replace(field, edit)).expect("edit");
            start();
            let client = Kubeconfig::load(&path).expect("kubeconfig").client_config(None, Path::new("/"));
            assert!(!client.expect(edit).insecure_skip_tls_verify);
        }
    }

    #[test]
    fn renames_and_restores_foreign_entries() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("config");
        let foreign = "apiVersion: v1
kind: Config
current-context: coracle
clusters: [{name: coracle, cluster: {server: 'https://other:6443'}}]
users: [{name: coracle, user: {token: mine}}]
contexts: [{name: coracle, context: {cluster: coracle, user: coracle}}, {name: both, context: {cluster: coracle, user: me}}]
";
        std::fs::write(&path, foreign).expect("written");
        let own = Path::new("/own");
        let other = Path::new("/other");
        let merged = merge_kubeconfig(&path, &access("coracle", own)).expect("merged");
        assert_eq!((merged.former_context.as_str(), merged.set_aside.as_str()), ("coracle-1", "coracle-1"));
        let config = Kubeconfig::load(&path).expect("kubeconfig");
        let names = |list: &[coracle_client::Named]| list.iter().map(|entry| entry.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&config.users), ["coracle-1", "coracle"]);
        assert_eq!(config.users[0].body["user"], json!({"token": "mine"}));
        assert_eq!(config.contexts[1].body["context"], json!({"cluster": "coracle-1", "user": "me"}));
        // The first cluster is deleted, so its name is free. Resetting it anyway leaves the other's context alone.
        merge_kubeconfig(&path, &access("coracle", other)).expect("merged");
        assert!(!remove_from_kubeconfig(&merged, "coracle", own).expect("read"));
        assert!(remove_from_kubeconfig(&merged, "coracle", other).expect("removed"));
        let after = Kubeconfig::load(&path).expect("kubeconfig");
        std::fs::write(&path, foreign).expect("written");
        assert_eq!(after, Kubeconfig::load(&path).expect("kubeconfig"), "as it was");
    }

    #[test]
    fn each_cluster_keeps_a_context() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("config");
        let [first, second] = ["first", "second"].map(|name| {
            let dir = temporary.path().join(name);
            std::fs::create_dir(&dir).expect("directory");
            std::fs::write(DataDir::new(&dir).settings(), "{}").expect("written");
            dir
        });
        let merge = |data_dir: &Path| merge_kubeconfig(&path, &access("coracle", data_dir)).expect("merged");
        let owner = |context: &str| data_dir_of(&Kubeconfig::load(&path).expect("kubeconfig"), Some(context));
        let first_record = merge(&first);
        let second_record = merge(&second);
        assert_eq!((owner("coracle").as_ref(), owner("coracle-1").as_ref()), (Some(&second), Some(&first)));
        assert!(remove_from_kubeconfig(&second_record, "coracle", &second).expect("removed"));
        assert_eq!((owner("coracle").as_ref(), owner("coracle-1")), (Some(&first), None));
        merge(&second);
        merge(&first);
        assert_eq!((owner("coracle").as_ref(), owner("coracle-1").as_ref()), (Some(&first), Some(&second)));
        assert!(remove_from_kubeconfig(&first_record, "coracle", &first).expect("removed"));
        assert_eq!(owner("coracle-1").as_ref(), Some(&second));
    }

    #[test]
    fn restores_the_file_in_any_removal_order() {
        let mine = "apiVersion: v1\nkind: Config\ncurrent-context: mine\nclusters: [{name: coracle, cluster: {server: a}}]\n\
            users: [{name: coracle, user: {}}]\ncontexts: [{name: coracle, context: {cluster: coracle, user: coracle}}, {name: mine, context: {}}]\n";
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            for before in [Some(mine), None] {
                let temporary = tempfile::tempdir().expect("directory");
                let path = temporary.path().join("config");
                if let Some(before) = before {
                    std::fs::write(&path, before).expect("written");
                }
                let expected = load(&path).expect("read");
                let dirs = ["a", "b", "c"].map(|name| {
                    let dir = DataDir::new(&temporary.path().join(name));
                    std::fs::create_dir(dir.root()).expect("directory");
                    std::fs::write(dir.settings(), "{}").expect("written");
                    let merged = merge_kubeconfig(&path, &access("coracle", dir.root())).expect("merged");
                    record_kubeconfig(&dir, merged, "coracle").expect("remembered");
                    dir
                });
                for dir in order.map(|at| &dirs[at]) {
                    for record in recorded_kubeconfigs(dir).expect("known") {
                        assert!(remove_from_kubeconfig(&record, "coracle", dir.root()).expect("removed"));
                    }
                    std::fs::remove_dir_all(dir.root()).expect("reset");
                }
                assert_eq!(load(&path).expect("read"), expected, "{order:?}");
                assert_eq!(path.exists(), before.is_some(), "{order:?}");
            }
        }
    }

    #[test]
    fn a_service_restart_keeps_the_current_context() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let path = temporary.path().join("config");
        let target = KubeconfigTarget { path: path.clone(), owner: None, keep_current_context: true };
        let start = || {
            merge_kubeconfig_into(&target, &access("coracle", Path::new("/data"))).expect("merge");
            Kubeconfig::load(&path).expect("kubeconfig").current_context
        };
        merge_kubeconfig(&path, &access("work", Path::new("/work"))).expect("merge");
        assert_eq!(start(), "coracle");
        merge_kubeconfig(&path, &access("work", Path::new("/work"))).expect("merge");
        assert_eq!(start(), "work");
    }

    #[test]
    fn records_the_previous_context() {
        let temporary = tempfile::tempdir().expect("directory");
        let dir = DataDir::new(temporary.path());
        std::fs::write(temporary.path().join("kubeconfigs.json"), r#"["/a"]"#).expect("write");
        for former in ["work", "coracle", "", "home", "coracle"] {
            let new = KubeconfigRecord {
                path: "/b".into(),
                former_context: former.to_owned(),
                ..KubeconfigRecord::default()
            };
            record_kubeconfig(&dir, new, "coracle").expect("remembered");
        }
        let record = recorded_kubeconfigs(&dir).expect("known");
        let record: Vec<_> =
            record.iter().map(|own| (own.path.to_string_lossy().into_owned(), own.former_context.as_str())).collect();
        assert_eq!(record, [("/a".to_owned(), ""), ("/b".to_owned(), "home")]);
    }

    #[test]
    fn does_not_overwrite_a_file_of_another_kind() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("file");
        let access = access("a", Path::new("/data"));
        let kubeadm = "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n";
        for text in [kubeadm, "kind: Config\n---\nkind: Pod\n", "replicas: 3\n", "{\"auths\": {}}", "notes\n"] {
            std::fs::write(&path, text).expect("write");
            assert!(check_kubeconfig(&path).is_err() && merge_kubeconfig(&path, &access).is_err(), "{text}");
            assert_eq!(std::fs::read_to_string(&path).expect("file"), text);
        }
        for text in ["", "{}", "apiVersion: v1\npreferences: {}\n"] {
            std::fs::write(&path, text).expect("write");
            merge_kubeconfig(&path, &access).expect(text);
        }
    }

    #[test]
    fn does_not_overwrite_a_damaged_file() {
        let temporary = tempfile::tempdir().expect("directory");
        let path = temporary.path().join("config");
        std::fs::write(&path, "clusters: {").expect("write");
        assert!(merge_kubeconfig(&path, &access("a", Path::new("/data"))).is_err());
        let error = check_kubeconfig(&path).expect_err("damaged").to_string();
        assert!(error.starts_with(&format!("kubeconfig {}: ", path.display())), "{error}");
        check_kubeconfig(&temporary.path().join("missing")).expect("it will be made");
        assert_eq!(std::fs::read_to_string(&path).expect("file"), "clusters: {");
    }
}
