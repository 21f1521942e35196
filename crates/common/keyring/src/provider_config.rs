//! The kubelet's `CredentialProviderConfig`. Source: Kubernetes `pkg/credentialprovider/plugin/config.go`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_api_meta::yaml;
use jiff::SignedDuration;
use serde::Deserialize;

use crate::{Error, Result};

const CONFIG_GROUP: &str = "kubelet.config.k8s.io";
const PLUGIN_GROUP: &str = "credentialprovider.kubelet.k8s.io";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ConfigFile {
    api_version: String,
    kind: String,
    providers: Vec<ProviderConfig>,
}

/// One entry of `providers`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ProviderConfig {
    /// The file name of the provider's program.
    pub name: String,
    pub(crate) api_version: String,
    pub(crate) match_images: Vec<String>,
    pub(crate) default_cache_duration: SignedDuration,
    pub(crate) args: Option<Vec<String>>,
    pub(crate) env: Option<Vec<EnvVar>>,
    /// With `None`, the provider gets no service account token.
    pub token_attributes: Option<TokenAttributes>,
    #[serde(skip)]
    pub(crate) executable: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EnvVar {
    pub name: String,
    #[serde(default)]
    pub value: String,
}

/// Makes the kubelet pass a token of the pod's service account to the provider. Source: KEP-4412.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    /// The audience that the token is requested for.
    pub service_account_token_audience: String,
    /// Skips the provider for pods without a service account.
    pub require_service_account: bool,
    /// Which pods share cached credentials.
    pub cache_type: TokenCacheType,
    /// Annotations that are passed to the provider, and that the ServiceAccount must have.
    #[serde(default)]
    pub required_service_account_annotation_keys: Vec<String>,
    /// Annotations that are passed to the provider if the ServiceAccount has them.
    #[serde(default)]
    pub optional_service_account_annotation_keys: Vec<String>,
}

/// Whether cached credentials are shared by all pods of a service account or tied to one token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub enum TokenCacheType {
    /// Credentials are reused only with the same token.
    Token,
    /// Credentials are reused for all pods of the service account.
    ServiceAccount,
}

impl ProviderConfig {
    /// Loads and validates a configuration file, or all JSON and YAML files of a directory in the order of their names.
    pub fn load(path: &Path, bin_dir: &Path) -> Result<Vec<Self>> {
        let invalid = |path: &Path, reason: String| Error::Config(format!("{}: {reason}", path.display()));
        let mut providers: Vec<Self> = Vec::new();
        for file in config_files(path).map_err(|error| invalid(path, error.to_string()))? {
            for mut provider in parse_file(&file).map_err(|error| invalid(&file, error.to_string()))? {
                provider.executable = bin_dir.join(&provider.name);
                let duplicate = providers.iter().any(|other| other.name == provider.name);
                if let Some(problem) = if duplicate { Some("duplicate name".to_owned()) } else { provider.problem() } {
                    return Err(invalid(&file, format!("provider {:?}: {problem}", provider.name)));
                }
                providers.push(provider);
            }
        }
        if providers.is_empty() {
            return Err(invalid(path, "at least one provider is required".into()));
        }
        Ok(providers)
    }

    /// Returns the first reason why this entry is invalid.
    fn problem(&self) -> Option<String> {
        let is_executable =
            |metadata: std::fs::Metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0;
        if self.name.contains(['/', ' ']) || ["", ".", ".."].contains(&self.name.as_str()) {
            Some("the name must be a file name without spaces".into())
        } else if !is_version_of(PLUGIN_GROUP, &self.api_version) {
            Some(format!("unsupported apiVersion {:?}: use {PLUGIN_GROUP}/v1", self.api_version))
        } else if self.match_images.is_empty() {
            Some("at least one item in matchImages is required".into())
        } else if self.default_cache_duration.is_negative() {
            Some("defaultCacheDuration must not be negative".into())
        } else if !self.executable.metadata().is_ok_and(is_executable) {
            Some(format!("{} is not an executable file", self.executable.display()))
        } else {
            self.token_attributes.as_ref()?.problem(&self.api_version).map(str::to_owned)
        }
    }
}

impl TokenAttributes {
    fn problem(&self, api_version: &str) -> Option<&'static str> {
        let required = &self.required_service_account_annotation_keys;
        if !api_version.ends_with("/v1") {
            Some("tokenAttributes needs version v1")
        } else if self.service_account_token_audience.is_empty() {
            Some("serviceAccountTokenAudience is required")
        } else if !self.require_service_account && !required.is_empty() {
            Some("requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys is set")
        } else if self.optional_service_account_annotation_keys.iter().any(|key| required.contains(key)) {
            Some("annotation keys cannot be both required and optional")
        } else {
            None
        }
    }
}

fn is_version_of(group: &str, api_version: &str) -> bool {
    api_version.split_once('/').is_some_and(|(actual, version)| actual == group && VERSIONS.contains(&version))
}

fn config_files(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = path.read_dir()?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|end| end == "json" || end == "yaml" || end == "yml"));
    files.sort();
    Ok(files)
}

fn parse_file(path: &Path) -> Result<Vec<ProviderConfig>> {
    let bytes = std::fs::read(path).map_err(|error| Error::Config(error.to_string()))?;
    let text = coracle_api_meta::text::decode(bytes).map_err(|error| Error::Config(error.to_string()))?;
    let document = yaml::first(&yaml::without_empty_documents(&text)).map_err(|error| Error::Config(error.into()))?;
    let file: ConfigFile =
        coracle_json::from_value(document.value).map_err(|error| Error::Config(error.to_string()))?;
    if file.kind != "CredentialProviderConfig" || !is_version_of(CONFIG_GROUP, &file.api_version) {
        return Err(Error::Config(format!("not a CredentialProviderConfig of {CONFIG_GROUP}/v1")));
    }
    Ok(file.providers)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
- name: plugin
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  matchImages: ['*.test']
  defaultCacheDuration: 1h30m0s
";

    #[test]
    fn rejects_invalid_configurations() {
        let dir = tempfile::tempdir().unwrap();
        crate::write_script(&dir.path().join("plugin"), "");
        let load = |text: &str| {
            std::fs::write(dir.path().join("a.yaml"), text).unwrap();
            ProviderConfig::load(dir.path(), dir.path())
        };
        assert_eq!(load(VALID).unwrap()[0].default_cache_duration, SignedDuration::from_mins(90));
        for (from, to, expected) in [
            ("name: plugin", "name: missing", "is not an executable file"),
            ("name: plugin", "name: a/b", "must be a file name"),
            ("kubelet.k8s.io/v1", "kubelet.k8s.io/v9", "unsupported apiVersion"),
            ("['*.test']", "[]", "matchImages is required"),
            ("matchImages", "matchImage", "unknown field"),
            ("1h30m0s", "-1h", "must not be negative"),
            ("kind: Cred", "kind: Other", "not a CredentialProviderConfig"),
        ] {
            let error = load(&VALID.replace(from, to)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        std::fs::write(dir.path().join("b.yml"), VALID).unwrap();
        assert!(load(VALID).unwrap_err().to_string().ends_with("b.yml: provider \"plugin\": duplicate name"));
    }
}
