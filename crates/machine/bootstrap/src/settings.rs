//! Settings that are chosen when a cluster is created, stored in `cluster.json`.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::credentials::RESTORE_HINT;
use crate::files::{read, write};
use crate::{Addon, DataDir, Error, Result};

/// Version of the data directory's format. A directory with a higher version is rejected.
pub const FORMAT_VERSION: u32 = 1;

/// Content of `cluster.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSettings {
    /// The format of the data directory. A version that does not know it refuses to start.
    pub format_version: u32,
    /// The name of this machine's Node object.
    pub node_name: String,
    /// This node's range, such as `10.244.0.0/24`. Empty on a worker that has not been assigned one yet.
    pub pod_cidr: String,
    /// Such as `10.96.0.0/16`.
    pub service_cidr: String,
    /// The DNS suffix of Services, such as `cluster.local`.
    pub cluster_domain: String,
    /// Address of the API server, such as `127.0.0.1:6443`. May change between starts.
    pub listen: String,
    /// Short name, unique on the host, of this cluster's bridge, nftables tables and cgroup.
    pub instance: String,
    /// Path of the data directory, to distinguish a move from a copy. Empty if it was never recorded.
    #[serde(default)]
    pub root: PathBuf,
    /// Whether the cluster has stored data. From then on a missing store means data loss, not a new cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub begun: bool,
    /// The range from which nodes get their pod CIDRs. `None`: derived from `pod_cidr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_cidr: Option<String>,
    /// The ranges of the other IP family, in a dual-stack cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secondary: Option<SecondaryFamily>,
    /// The network of the nodes that `up --nodes` adds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_nodes_cidr: Option<String>,
    /// How pod traffic travels between nodes.
    #[serde(default, skip_serializing_if = "NetworkSettings::is_default")]
    pub network: NetworkSettings,
    /// Set by `coracle init`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<InitSettings>,
    /// On a worker, the URL of the API server that it has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// On a worker, the UID of the Node that it has registered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_uid: Option<String>,
    /// On a worker, whether API servers reach it through tunnels that it opens.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// An address on the network that the nodes share. Without `--node-ip`, the Node's address is the source of the route
    /// to it. `None`: of the default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route_target: Option<std::net::IpAddr>,
    /// The names of the [`Addon`]s that are turned off. A worker keeps them for a start without the API server.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disabled: BTreeSet<String>,
}

impl ClusterSettings {
    /// Returns whether the cluster uses the built-in part.
    #[must_use]
    pub fn runs(&self, addon: Addon) -> bool {
        !self.disabled.contains(addon.name())
    }

    /// Returns whether this is a control plane whose first start after `join --control-plane` has yet to succeed.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.init.as_ref().is_some_and(|init| init.joining)
    }
}

/// The second IP family's counterparts of the fields of [`ClusterSettings`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SecondaryFamily {
    /// This node's range of pod addresses.
    pub pod_cidr: String,
    /// The range of ClusterIPs.
    pub service_cidr: String,
    /// The range from which nodes get their pod CIDRs.
    pub cluster_cidr: Option<String>,
    /// Whether the cluster has started with these ranges. Until then they can be replaced.
    pub begun: bool,
}

/// Settings of the network between nodes, the same in the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NetworkSettings {
    /// Such as `host-gw`. `None` for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// Whether nodes of one subnet exchange packets without encapsulation.
    pub cross_subnet: bool,
}

impl NetworkSettings {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// How other machines reach the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InitSettings {
    /// `HOST` or `HOST:PORT`.
    pub control_plane_endpoint: Option<String>,
    /// `None`: the node's address.
    pub advertise_address: Option<std::net::IpAddr>,
    /// Further names and addresses in the API server's certificate.
    pub extra_sans: Vec<String>,
    /// The address that one healthy control plane holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_ip: Option<std::net::IpAddr>,
    /// Set from `join --control-plane` until its first start has succeeded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub joining: bool,
}

impl InitSettings {
    /// Returns the address that machines join, unless it is the advertise address.
    #[must_use]
    pub fn endpoint(&self) -> Option<String> {
        self.control_plane_endpoint.clone().or_else(|| self.virtual_ip.map(|ip| ip.to_string()))
    }
}

/// Returns the stored settings, or stores and returns `fresh` for a new cluster.
pub fn load_or_create_settings(data_dir: &DataDir, fresh: ClusterSettings) -> Result<ClusterSettings> {
    let settings = plan_settings(data_dir, fresh)?;
    save_settings(data_dir, &settings)?;
    Ok(settings)
}

/// Like [`load_or_create_settings`], but writes nothing.
pub fn plan_settings(data_dir: &DataDir, fresh: ClusterSettings) -> Result<ClusterSettings> {
    let path = data_dir.settings();
    let mut settings = match read_settings(&path)? {
        None if data_dir.store().exists() => {
            let reason = format!("the cluster has data, but its settings are gone: {RESTORE_HINT}");
            return Err(Error::Damaged { path, reason });
        }
        None => fresh,
        Some(text) => {
            let stored = parse(&path, &text)?;
            if stored.server.is_some() {
                return Err(Error::Worker(data_dir.root().to_owned()));
            }
            if stored.begun || data_dir.store().exists() {
                // A copy needs its own instance name.
                let instance = if is_copy(data_dir, &stored) { fresh.instance } else { stored.instance };
                ClusterSettings { instance, ..stored }
            } else {
                // The stored settings may be why the first start failed, so they are replaced.
                fresh
            }
        }
    };
    data_dir.root().clone_into(&mut settings.root);
    Ok(settings)
}

/// Writes the settings if they differ from the stored ones. The caller must hold the data directory's lock.
pub fn save_settings(data_dir: &DataDir, settings: &ClusterSettings) -> Result<()> {
    let path = data_dir.settings();
    let text = coracle_json::to_string_pretty(settings).expect("settings are plain data");
    if read(&path)?.as_deref() != Some(&text) {
        write(&path, text.as_bytes(), 0o600)?;
    }
    Ok(())
}

/// Returns whether the settings' instance name does not belong to this data directory. A backup that was never started
/// has no name, and a copy has that of its original, which still exists.
#[must_use]
pub fn is_copy(data_dir: &DataDir, settings: &ClusterSettings) -> bool {
    let origin = DataDir::new(&settings.root);
    let file = |data_dir: &DataDir| std::fs::metadata(data_dir.settings()).map(|file| (file.dev(), file.ino())).ok();
    let belongs_to_origin = || {
        !settings.root.as_os_str().is_empty()
            && file(&origin) != file(data_dir)
            && load_settings(&origin).is_ok_and(|own| own.instance == settings.instance)
    };
    settings.instance.is_empty() || belongs_to_origin()
}

/// Records that the cluster has stored data.
pub fn mark_has_data(data_dir: &DataDir) -> Result<()> {
    let mut settings = load_settings(data_dir)?;
    if settings.begun && settings.secondary.as_ref().is_none_or(|secondary| secondary.begun) {
        return Ok(());
    }
    settings.begun = true;
    settings.secondary.iter_mut().for_each(|secondary| secondary.begun = true);
    let text = coracle_json::to_string_pretty(&settings).expect("settings are plain data");
    write(&data_dir.settings(), text.as_bytes(), 0o600)
}

/// Fails if the cluster has lost its store. Other files of the API server and the node prove that there was one even if
/// the settings do not say so.
pub fn check_not_lost(data_dir: &DataDir, settings: &ClusterSettings, store_exists: bool) -> Result<()> {
    // The container engine creates the node directory too, for its images.
    let [kubelet, runtime] = ["kubelet", "runtime"].map(|name| data_dir.node().join(name));
    let traces = [data_dir.audit_log(), kubelet, runtime, data_dir.admin_kubeconfig()];
    if !store_exists && (settings.begun || traces.iter().any(|path| path.exists())) {
        return Err(Error::Lost { root: data_dir.root().to_owned(), store: data_dir.store() });
    }
    Ok(())
}

/// Reads the settings of an existing cluster.
pub fn load_settings(data_dir: &DataDir) -> Result<ClusterSettings> {
    let path = data_dir.settings();
    let text = read_settings(&path)?.ok_or_else(|| Error::NoCluster(data_dir.root().to_owned()))?;
    parse(&path, &text)
}

fn read_settings(path: &Path) -> Result<Option<String>> {
    read(path).map_err(|error| match error {
        Error::File { source, .. } if source.kind() == std::io::ErrorKind::InvalidData => {
            Error::Damaged { path: path.to_owned(), reason: format!("it is not UTF-8 text: {RESTORE_HINT}") }
        }
        other => other,
    })
}

fn parse(path: &Path, text: &str) -> Result<ClusterSettings> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Version {
        format_version: u32,
    }
    let damaged = |error: coracle_json::Error| Error::Damaged {
        path: path.to_owned(),
        reason: format!("{error}: {RESTORE_HINT}"),
    };
    let Version { format_version: found } = coracle_json::from_str(text).map_err(damaged)?;
    if found > FORMAT_VERSION {
        let path = path.parent().unwrap_or(path).to_owned();
        return Err(Error::Newer { path, found, known: FORMAT_VERSION });
    }
    let settings: ClusterSettings = coracle_json::from_str(text).map_err(damaged)?;
    if !is_instance(&settings.instance) {
        let reason = format!("{:?} is not a valid instance name: {RESTORE_HINT}", settings.instance);
        return Err(Error::Damaged { path: path.to_owned(), reason });
    }
    Ok(settings)
}

/// `coracle reset` removes directories of this name, so only Coracle's own names are valid. A backup that was never
/// started has an empty one.
fn is_instance(name: &str) -> bool {
    let is_hash = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    matches!(name, "" | "coracle") || name.strip_prefix("coracle-").is_some_and(is_hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fresh() -> ClusterSettings {
        ClusterSettings {
            format_version: FORMAT_VERSION,
            node_name: "n1".to_owned(),
            pod_cidr: "10.244.0.0/24".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            listen: "127.0.0.1:6443".to_owned(),
            instance: "coracle".to_owned(),
            ..ClusterSettings::default()
        }
    }

    #[test]
    fn detects_a_lost_store() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let settings = load_or_create_settings(&data_dir, fresh()).expect("settings");
        check_not_lost(&data_dir, &settings, false).expect("an interrupted first start");
        mark_has_data(&data_dir).expect("noted");
        let settings = load_or_create_settings(&data_dir, fresh()).expect("settings");
        check_not_lost(&data_dir, &settings, true).expect("the data is there");
        let error = check_not_lost(&data_dir, &settings, false).expect_err("lost").to_string();
        assert!(error.contains("has lost its data") && error.contains("coracle reset"), "{error}");
        std::fs::create_dir_all(data_dir.node().join("images")).expect("directory");
        check_not_lost(&data_dir, &fresh(), false).expect("images without a cluster");
        std::fs::create_dir(data_dir.node().join("kubelet")).expect("directory");
        assert!(check_not_lost(&data_dir, &fresh(), false).is_err(), "a cluster whose settings do not record its data");
    }

    #[test]
    fn keeps_the_initial_settings() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let _lock = data_dir.lock().expect("lock");
        let other = ClusterSettings { node_name: "n2".to_owned(), ..fresh() };
        load_or_create_settings(&data_dir, other.clone()).expect("a first start that fails");
        load_or_create_settings(&data_dir, fresh()).expect("settings");
        mark_has_data(&data_dir).expect("data");
        assert_eq!(load_or_create_settings(&data_dir, other).expect("settings").node_name, "n1");
    }

    #[test]
    fn rejects_a_newer_format() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        std::fs::write(data_dir.settings(), r#"{"formatVersion": 99, "unknown": true}"#).expect("write");
        assert!(matches!(load_or_create_settings(&data_dir, fresh()), Err(Error::Newer { found: 99, .. })));
        std::fs::write(data_dir.settings(), "{").expect("write");
        assert!(matches!(load_or_create_settings(&data_dir, fresh()), Err(Error::Damaged { .. })));
    }

    #[test]
    fn rejects_foreign_instance_names() {
        let read = |instance: &str| {
            let settings = ClusterSettings { instance: instance.to_owned(), ..fresh() };
            parse(Path::new("cluster.json"), &coracle_json::to_string(&settings).expect("json"))
        };
        for instance in ["..", "/home", "systemd", "coracle-network", "coracle-0123456/"] {
            assert!(matches!(read(instance), Err(Error::Damaged { .. })), "{instance}");
        }
        for instance in ["", "coracle", "coracle-0123abcd"] {
            read(instance).expect(instance);
        }
    }

    #[test]
    fn lock_is_exclusive() {
        let temporary = tempfile::tempdir().expect("directory");
        let data_dir = DataDir::new(temporary.path());
        let lock = data_dir.lock().expect("lock");
        match data_dir.lock() {
            Err(Error::InUse { pid, .. }) => assert_eq!(pid, std::process::id().to_string()),
            other => panic!("{other:?}"),
        }
        drop(lock);
        data_dir.lock().expect("free again");
    }

    #[test]
    fn rejects_a_file_as_data_directory() {
        let temporary = tempfile::tempdir().expect("directory");
        let file = temporary.path().join("file");
        std::fs::write(&file, "").expect("write");
        for path in [file.clone(), file.join("below/it")] {
            let error = DataDir::new(&path).lock().expect_err("a file").to_string();
            assert_eq!(error, format!("data directory {} is a file: pass a directory with --data-dir", file.display()));
        }
    }

    /// With its empty instance name, its run directory would be `/run` itself.
    #[test]
    fn unstarted_backup_owns_no_host_resources() {
        let scratch = tempfile::tempdir().expect("directory");
        let copy = DataDir::new(scratch.path());
        assert!(is_copy(
            &copy,
            &ClusterSettings { instance: String::new(), begun: true, ..ClusterSettings::default() }
        ));
    }

    #[test]
    fn copy_gets_its_own_instance_name() {
        let scratch = tempfile::tempdir().expect("directory");
        let data_dir = |name: &str| {
            let root = scratch.path().join(name);
            std::fs::create_dir_all(root.join("store")).expect("directory");
            DataDir::new(&root)
        };
        let [one, two, other] = ["coracle-00000001", "coracle-00000002", "coracle-00000003"];
        let named = |name: &str| ClusterSettings { instance: name.to_owned(), begun: true, ..fresh() };
        let instance =
            |data_dir: &DataDir, name: &str| load_or_create_settings(data_dir, named(name)).expect("settings").instance;
        let first = data_dir("first");
        let copy = data_dir("copy");
        let text = coracle_json::to_string(&named(one)).expect("json");
        std::fs::write(first.settings(), text).expect("written");
        assert_eq!(instance(&first, other), one);
        std::fs::copy(first.settings(), copy.settings()).expect("copied");
        assert_eq!(instance(&copy, two), two);
        // A moved directory is the same cluster, with the same pods.
        std::fs::rename(first.root(), scratch.path().join("moved")).expect("moved");
        assert_eq!(instance(&DataDir::new(&scratch.path().join("moved")), other), one);
    }
}
