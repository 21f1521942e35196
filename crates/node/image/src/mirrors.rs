//! Registry mirrors that are not flags of this process: those of the configuration file, and those of the cluster.
//! Both are read at each pull. It also has the advice for a machine without a mirror.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::OnceLock;

use coracle_dockerd_config::DaemonConfig;
use coracle_files::{Durability, Replace};
use coracle_host::Context as _;
use coracle_http_client::url::{self, Origin};

use crate::{Config, ImageStore, Result};

/// A copy of what [`for_other_machines`] has returned on a control plane.
const CLUSTER_FILE: &str = "cluster-mirrors.v1";
const CLUSTER_MIRRORS_MAX: usize = 256;
const DOCKER_HUB: &str = "docker.io";

static READ_CONFIG_FILE: OnceLock<fn() -> Result<Config>> = OnceLock::new();

/// The URLs of the mirrors of each registry. An empty list says that a registry has none, not even those of the cluster.
pub type Mirrors = BTreeMap<String, Vec<String>>;

/// Sets the function that returns the mirrors, insecure registries and hosts directories of the configuration file.
pub fn set_config_reader(read: fn() -> Result<Config>) {
    READ_CONFIG_FILE.get_or_init(|| read);
}

/// Returns a line `REGISTRY=URL` for each mirror, without credentials. A mirror on loopback is left out, because that
/// address is another server on each machine.
#[must_use]
pub fn for_other_machines(mirrors: &Mirrors) -> String {
    let line = |registry: &str, mirror: &str| {
        let (scheme, rest) = mirror.split_once("://")?;
        let public = format!("{scheme}://{}", url::split_userinfo(rest).1.split(['?', '#']).next()?);
        let is_loopback = url::is_loopback(&Origin::of(&url::parse(&public).ok()?).host);
        (!is_loopback).then(|| format!("{registry}={public}\n"))
    };
    mirrors.iter().flat_map(|(registry, urls)| urls.iter().filter_map(move |mirror| line(registry, mirror))).collect()
}

/// Says how to use the mirrors of Docker's `daemon.json`, if it has any. Blocks.
#[must_use]
pub fn advice_from_docker() -> Option<String> {
    // An ordinary user may use either dockerd. A file that cannot be read only makes the advice less exact.
    let mut files = [is_ordinary_user(), false].into_iter().filter_map(|rootless| DaemonConfig::load(rootless).ok()?);
    let docker = files.find(|docker| !docker.registry_mirrors().is_empty())?;
    Some(format!("to use the mirror of {}, {}", docker.path().display(), how_to_set(&docker.registry_mirrors())))
}

/// Says how to set a mirror for a registry that cannot be reached. Blocks.
pub(crate) fn advice(registry: &str) -> String {
    let exact = if registry == DOCKER_HUB { advice_from_docker() } else { None };
    exact.unwrap_or_else(|| format!("to use a mirror, {}", how_to_set(&[&format!("{registry}=https://MIRROR")])))
}

fn how_to_set(mirrors: &[&str]) -> String {
    let has_key = READ_CONFIG_FILE.get().is_some_and(|read| read().is_ok_and(|file| !file.mirrors.is_empty()));
    format!("{} {}, and for pods restart Coracle", what_to_add(mirrors, has_key), config_file())
}

/// If the file has the key already, a second line with it would make the file invalid.
fn what_to_add(mirrors: &[&str], has_key: bool) -> String {
    let mirrors: Vec<String> = mirrors.iter().map(|mirror| url::hide_userinfo(mirror)).collect();
    if has_key {
        format!("add `{}` to the list `registry-mirror` in", mirrors.join(", "))
    } else {
        format!("add `registry-mirror: {mirrors:?}` to")
    }
}

/// Returns the path of the configuration file, for messages.
pub(crate) fn config_file() -> String {
    let usual = if is_ordinary_user() { "~/.config/coracle/config.yaml" } else { "/etc/coracle/config.yaml" };
    std::env::var("CORACLE_CONFIG").ok().filter(|path| !path.is_empty()).unwrap_or_else(|| usual.to_owned())
}

fn is_ordinary_user() -> bool {
    coracle_host::rootless::is_active() || !rustix::process::geteuid().is_root()
}

impl Config {
    /// Returns these settings after those of the configuration file. Fails if that file is invalid. Blocks.
    pub fn with_config_file(&self) -> Result<Self> {
        let mut config = self.clone();
        if self.reads_config_file
            && let Some(read) = READ_CONFIG_FILE.get()
        {
            let file = read()?;
            prepend(&mut config.insecure_registries, file.insecure_registries);
            prepend(&mut config.hosts_dirs, file.hosts_dirs);
            for (registry, urls) in file.mirrors {
                prepend(config.mirrors.entry(registry).or_default(), urls);
            }
        }
        Ok(config)
    }

    /// Returns whether a mirror of any source is tried before Docker Hub. Blocks.
    pub fn has_mirror_of_docker_hub(&self) -> Result<bool> {
        Ok(crate::hosts::endpoints(self, DOCKER_HUB)?.len() > 1)
    }

    /// Reads what [`ImageStore::save_cluster_mirrors`] has written. Blocks.
    pub(crate) fn cluster_mirrors(&self) -> Result<Mirrors> {
        let path = self.dir.join(CLUSTER_FILE);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => String::new(),
            result => result.context(|| format!("read {}", path.display()))?,
        };

        let mut mirrors = Mirrors::new();
        for (registry, mirror) in text.lines().filter_map(|line| line.split_once('=')).take(CLUSTER_MIRRORS_MAX) {
            mirrors.entry(registry.to_owned()).or_default().push(mirror.to_owned());
        }
        Ok(mirrors)
    }
}

impl ImageStore {
    /// Stores the mirrors that the cluster has `published`. They apply while this machine has none of its own. Blocks.
    pub fn save_cluster_mirrors(&self, published: &str) -> Result<()> {
        let path = self.dir().join(CLUSTER_FILE);
        if std::fs::read(&path).map_or(published.is_empty(), |saved| saved == published.as_bytes()) {
            return Ok(());
        }

        let temporary = self.temporary("mirrors");
        let replace = Replace::new(&path, Durability::Whole).via(temporary.path()).mode(0o600);
        Ok(replace.write(published.as_bytes()).context(|| format!("write {}", path.display()))?)
    }
}

fn prepend<T: PartialEq>(list: &mut Vec<T>, first: Vec<T>) {
    list.retain(|item| !first.contains(item));
    list.splice(..0, first);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_hub(urls: &[&str]) -> Mirrors {
        Mirrors::from([(DOCKER_HUB.to_owned(), urls.iter().map(ToString::to_string).collect())])
    }

    #[test]
    fn the_advice_does_not_repeat_a_key() {
        assert_eq!(what_to_add(&["https://a.test"], false), r#"add `registry-mirror: ["https://a.test"]` to"#);
        assert_eq!(what_to_add(&["https://a.test"], true), "add `https://a.test` to the list `registry-mirror` in");
    }

    #[test]
    fn other_machines_get_no_credentials_and_no_loopback() {
        let mirrors = of_hub(&["https://me:p@ss/w@a.test/v2?key=1", "http://127.0.0.1:5000", "http://b.test"]);
        assert_eq!(for_other_machines(&mirrors), "docker.io=https://a.test/v2\ndocker.io=http://b.test\n");
    }

    #[test]
    fn the_mirrors_of_the_cluster_apply_unless_the_machine_has_its_own() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("cluster-mirrors.v1"), "docker.io=https://cluster.test\n").unwrap();
        let tried = |mirrors| {
            let config = Config { dir: dir.path().to_owned(), mirrors, ..Config::default() };
            Vec::from_iter(crate::hosts::endpoints(&config, DOCKER_HUB).unwrap().into_iter().map(|it| it.authority))
        };
        assert_eq!(tried(Mirrors::new()), ["cluster.test", "registry-1.docker.io"]);
        assert_eq!(tried(of_hub(&["https://own.test"])), ["own.test", "registry-1.docker.io"]);
        assert_eq!(tried(of_hub(&[])), ["registry-1.docker.io"]);
    }
}
