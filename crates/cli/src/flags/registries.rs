//! Image registry configuration, from flags and the environment.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use coracle_http_client::url::split_userinfo;
use coracle_image::mirrors::Mirrors;
use coracle_image::{DEFAULT_HOSTS_DIRS, Proxies};
use coracle_instance::Registries;
use coracle_keyring::{ConfigFiles, ProviderConfig};

use crate::settings::{Declare as _, Lifetime};

/// Registry for image names that do not specify one.
const DEFAULT_REGISTRY: &str = "docker.io";

#[derive(Debug, Clone, Default, Args)]
#[group(id = "registries")]
pub struct Options {
    /// Mirror to try before the registry itself: `docker.io=https://mirror.example`, or `*=URL` for all registries; a
    /// bare URL applies to docker.io, and `none` in place of a URL means no mirror. May be repeated [default: the mirrors
    /// of the cluster's control plane].
    #[arg(long, value_name = "REGISTRY=URL", lifetime = Lifetime::UntilNextStart)]
    registry_mirror: Vec<String>,
    /// Registry to access without TLS. May be repeated.
    #[arg(long, value_name = "HOST:PORT", lifetime = Lifetime::UntilNextStart)]
    insecure_registry: Vec<String>,
    /// Directory with a subdirectory HOST[:PORT] for each registry, which holds a containerd `hosts.toml` or
    /// certificates such as `ca.crt`. It is read at each pull. May be repeated.
    #[arg(long, value_name = "DIR", default_values = DEFAULT_HOSTS_DIRS, lifetime = Lifetime::UntilNextStart)]
    registry_config_dir: Vec<PathBuf>,
    /// CredentialProviderConfig of the kubelet's credential provider plugins, or a directory of such files.
    #[arg(long, value_name = "PATH", requires = "image_credential_provider_bin_dir")]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider plugins.
    #[arg(long, value_name = "DIR", requires = "image_credential_provider_config")]
    image_credential_provider_bin_dir: Option<PathBuf>,
}

impl Options {
    /// Builds the registry configuration. `environment` looks up an environment variable.
    pub fn resolve(&self, data_dir: &Path, environment: impl Fn(&str) -> Option<String>) -> Result<Registries> {
        for text in &self.insecure_registry {
            if text.is_empty() || text.contains(['/', ' ']) {
                bail!("--insecure-registry {text:?} is not HOST:PORT, such as registry.example:5000");
            }
        }
        let mirrors = parse_mirrors(&self.registry_mirror)?;
        let mut registries = Registries { mirrors, insecure: self.insecure_registry.clone(), ..Registries::default() };
        // A named cluster takes no other setting from the machine's file.
        if registries.mirrors.is_empty() && coracle_bootstrap::named::name_of(data_dir).is_some() {
            match crate::config::registries::read() {
                Ok(file) => registries.mirrors = file.mirrors,
                Err(error) => tracing::warn!(%error, "pods pull without the mirrors of the configuration file"),
            }
        }
        registries.proxies = Proxies::from_environment(&environment);
        registries.ca_file = environment("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        registries.hosts_dirs = self.registry_config_dir.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
        registries.node_credentials = node_credential_files(data_dir, &environment);
        if let (Some(config), Some(bin_dir)) =
            (&self.image_credential_provider_config, &self.image_credential_provider_bin_dir)
        {
            let providers = ProviderConfig::load(config, &std::path::absolute(bin_dir)?);
            registries.credential_providers = providers.context("--image-credential-provider-config")?;
        }
        Ok(registries)
    }
}

/// Parses the values of `--registry-mirror`.
pub fn parse_mirrors(values: &[String]) -> Result<Mirrors> {
    let mut mirrors = Mirrors::new();
    for text in values {
        let (registry, url) = match text.split_once('=') {
            Some((registry, url)) if !registry.contains("://") => (registry, url),
            _ => (DEFAULT_REGISTRY, text.as_str()),
        };
        let urls = mirrors.entry(registry.to_owned()).or_default();
        if url == "none" {
            continue;
        }
        if !url.starts_with("http://") && !url.starts_with("https://") {
            bail!("--registry-mirror: {:?} is not a URL, such as https://mirror.example", split_userinfo(url).1);
        }
        urls.push(url.to_owned());
    }
    Ok(mirrors)
}

/// Returns the Docker configuration files of the node. Source: Kubernetes `pkg/credentialprovider/config.go`.
fn node_credential_files(data_dir: &Path, environment: impl Fn(&str) -> Option<String>) -> ConfigFiles {
    let dir = |name: &str| environment(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let plain_dirs = [Some(data_dir.into()), Some("/var/lib/kubelet".into()), std::env::current_dir().ok()];
    let plain_dirs: Vec<PathBuf> = plain_dirs.into_iter().flatten().collect();
    let home_dirs: Vec<PathBuf> = dir("HOME").into_iter().chain(["/".into()]).collect();
    let docker_dirs = dir("DOCKER_CONFIG").into_iter().chain(home_dirs.iter().map(|home| home.join(".docker")));
    let current = plain_dirs.iter().cloned().chain(docker_dirs).map(|dir| dir.join("config.json"));
    let legacy = plain_dirs.iter().chain(&home_dirs).map(|dir| dir.join(".dockercfg"));
    let mut paths = Vec::new();
    for path in current.chain(legacy) {
        if !paths.contains(&path) {
            paths.push(path);
        }
    }
    ConfigFiles { paths, helper_path: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn none_is_an_empty_list_of_mirrors() {
        let mirrors = parse_mirrors(&["none".into(), "ghcr.io=none".into()]).expect("valid values");
        assert_eq!(mirrors, ["docker.io", "ghcr.io"].map(|registry| (registry.to_owned(), Vec::new())).into());
    }

    #[test]
    fn mirrors_and_proxies_are_read() {
        let options = Options {
            registry_mirror: vec!["https://a.test".into(), "ghcr.io=http://b.test".into(), "https://c.test/x=y".into()],
            insecure_registry: vec!["d.test:5000".into()],
            ..Options::default()
        };
        let environment = |name: &str| match name {
            "https_proxy" => Some("proxy:1".to_owned()),
            "NO_PROXY" => Some("x, y,".to_owned()),
            "SSL_CERT_FILE" => Some("/roots.pem".to_owned()),
            "HOME" => Some("/home/me".to_owned()),
            _ => None,
        };
        let registries = options.resolve(Path::new("/data"), environment).expect("valid options");
        assert_eq!(registries.mirrors["docker.io"], ["https://a.test", "https://c.test/x=y"]);
        assert_eq!(registries.mirrors["ghcr.io"], ["http://b.test"]);
        assert_eq!(registries.insecure, ["d.test:5000"]);
        assert_eq!((registries.proxies.http.as_str(), registries.proxies.https.as_str()), ("", "proxy:1"));
        assert_eq!(registries.proxies.except, ["x", "y"]);
        assert_eq!(registries.ca_file, Some("/roots.pem".into()));
        for path in ["/var/lib/kubelet/config.json", "/home/me/.docker/config.json", "/.dockercfg"] {
            assert!(registries.node_credentials.paths.contains(&path.into()), "{path}");
        }
        let bad = Options { registry_mirror: vec!["me:sesame@a.test".into()], ..Options::default() };
        assert!(bad.resolve(Path::new("/data"), |_| None).is_err_and(|error| !error.to_string().contains("sesame")));
        let bad = Options { insecure_registry: vec!["http://d.test".into()], ..Options::default() };
        assert!(bad.resolve(Path::new("/data"), |_| None).is_err());
    }
}
