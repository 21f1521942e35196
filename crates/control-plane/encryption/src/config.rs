//! Upstream's configuration file. Source: `apiserver.config.k8s.io/v1 EncryptionConfiguration` and its validation.

use std::collections::HashSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::duration::parse_setting;
use coracle_api_meta::{FieldError, FieldPath};
use serde::Deserialize;

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const KIND: &str = "EncryptionConfiguration";
const AES_KEY_BYTES: &[usize] = &[16, 24, 32];
/// Source: `apiserver/v1/defaults.go`.
const KMS_TIMEOUT: Duration = Duration::from_secs(3);
const SECRETBOX_KEY_BYTES: &[usize] = &[32];

/// An invalid encryption configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl ConfigError {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct EncryptionConfiguration {
    api_version: String,
    kind: String,
    #[serde(default)]
    pub resources: Vec<ResourceConfiguration>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResourceConfiguration {
    #[serde(default)]
    pub resources: Vec<String>,
    #[serde(default)]
    pub providers: Vec<ProviderConfiguration>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProviderConfiguration {
    pub aesgcm: Option<Keys>,
    pub aescbc: Option<Keys>,
    pub secretbox: Option<Keys>,
    pub identity: Option<Identity>,
    pub kms: Option<Kms>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Keys {
    #[serde(default)]
    pub keys: Vec<NamedKey>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NamedKey {
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub secret: String,
}

/// Prints only the name, never the secret.
impl std::fmt::Debug for NamedKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.name)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Kms {
    #[serde(default)]
    pub api_version: String,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub cachesize: Option<i32>,
    #[serde(default)]
    pub endpoint: String,
    #[serde(default)]
    pub timeout: Option<String>,
}

impl Kms {
    pub(crate) fn timeout(&self) -> Duration {
        let configured = self.timeout.as_deref().and_then(parse_setting);
        configured.unwrap_or(KMS_TIMEOUT)
    }

    /// Returns the socket path, which starts with `@` for an abstract socket. Source: `kms/pkg/util.ParseEndpoint`.
    pub(crate) fn socket(&self) -> String {
        let path = self.endpoint.strip_prefix("unix://").or(self.endpoint.strip_prefix("unix:"));
        let path = path.unwrap_or(&self.endpoint);
        if path.starts_with("/@") { path.trim_start_matches('/').to_owned() } else { path.to_owned() }
    }
}

impl NamedKey {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        STANDARD.decode(&self.secret).unwrap_or_default()
    }
}

/// Parses and validates a configuration.
pub(crate) fn parse(text: &str) -> Result<EncryptionConfiguration, ConfigError> {
    if text.trim().is_empty() {
        return Err(ConfigError::new("the encryption configuration is empty"));
    }
    let config: EncryptionConfiguration = coracle_api_meta::yaml::from_str(text).map_err(|error| {
        ConfigError::new(format!("failed to parse the encryption configuration: {}", error.redacted()))
    })?;
    if config.api_version != API_VERSION || config.kind != KIND {
        return Err(ConfigError::new(format!(
            "the encryption configuration must have apiVersion {API_VERSION:?} and kind {KIND:?}, not {:?} and {:?}",
            config.api_version, config.kind
        )));
    }
    if let Some(error) = validate(&config) {
        return Err(ConfigError::new(format!("encryption configuration: {error}")));
    }
    validate_all_kms(&config)?;
    Ok(config)
}

/// Returns the first validation error.
fn validate(config: &EncryptionConfiguration) -> Option<FieldError> {
    let root = FieldPath::new("resources");
    if config.resources.is_empty() {
        return Some(FieldError::required(&root, "at least one resources is required"));
    }
    let mut masks = Masks::default();
    config.resources.iter().enumerate().find_map(|(index, entry)| {
        let resources = root.index(index).child("resources");
        let providers = root.index(index).child("providers");
        if entry.resources.is_empty() {
            return Some(FieldError::required(&resources, format!("at least one {resources} is required")));
        }
        validate_overlap(&entry.resources, &resources)
            .or_else(|| {
                let names = entry.resources.iter().enumerate();
                names.into_iter().find_map(|(index, name)| validate_name(name, &resources.index(index)))
            })
            .or_else(|| masks.validate(&entry.resources, &resources))
            .or_else(|| {
                let empty = entry.providers.is_empty();
                empty.then(|| FieldError::required(&providers, format!("at least one {providers} is required")))
            })
            .or_else(|| {
                let all = entry.providers.iter().enumerate();
                all.into_iter().find_map(|(index, provider)| validate_provider(provider, &providers.index(index)))
            })
    })
}

/// Splits `resource.group` into group and resource.
pub(crate) fn group_resource(text: &str) -> (&str, &str) {
    let (resource, group) = text.split_once('.').unwrap_or((text, ""));
    (group, resource)
}

fn validate_overlap(resources: &[String], path: &FieldPath) -> Option<FieldError> {
    let parsed: Vec<_> = resources.iter().map(|text| group_resource(text)).collect();
    let mut seen = HashSet::new();
    if !parsed.iter().all(|one| seen.insert(*one)) {
        return Some(FieldError::invalid(path, resources, "the same resource cannot be specified multiple times"));
    }
    let masks = |one: &(&str, &str), other: &(&str, &str)| {
        one != other && (*one == ("*", "*") || (one.0 == other.0 && one.1 == "*"))
    };
    let overlap = parsed.iter().any(|one| parsed.iter().any(|other| masks(one, other)));
    overlap.then(|| {
        let reason = "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked";
        FieldError::invalid(path, resources, reason)
    })
}

fn validate_name(name: &str, path: &FieldPath) -> Option<FieldError> {
    let (group, resource) = group_resource(name);
    let reason = if name.to_lowercase() != name {
        "resource name should not contain capital letters"
    } else if name == "*" {
        "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
    } else if matches!(name, "apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations") {
        "resources which do not have REST API/s cannot be encrypted"
    } else if group == "events.k8s.io" {
        "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
    } else if group == "extensions" {
        "'extensions' group has been removed and cannot be used for encryption"
    } else if group == "*" && resource != "*" {
        "encrypting the same resource across groups is not supported"
    } else {
        return None;
    };
    Some(FieldError::invalid(path, name, reason))
}

/// The wildcards of earlier entries, which mask later entries.
#[derive(Default)]
struct Masks<'a>(Vec<(&'a str, &'a str, &'a str)>);

impl<'a> Masks<'a> {
    fn validate(&mut self, resources: &'a [String], path: &FieldPath) -> Option<FieldError> {
        for (index, text) in resources.iter().enumerate() {
            let (group, _) = group_resource(text);
            let mask = self.0.iter().find(|(mask_group, _, _)| *mask_group == "*" || *mask_group == group);
            if let Some((_, _, by)) = mask {
                let reason = format!("resource {text:?} is masked by earlier rule {by:?}");
                return Some(FieldError::invalid(&path.index(index), text.as_str(), reason));
            }
        }
        let wildcards = resources.iter().map(|text| (group_resource(text), text.as_str()));
        self.0.extend(wildcards.filter(|((_, name), _)| *name == "*").map(|((group, name), text)| (group, name, text)));
        None
    }
}

fn validate_provider(provider: &ProviderConfiguration, path: &FieldPath) -> Option<FieldError> {
    let present = [
        provider.kms.is_some(),
        provider.aesgcm.is_some(),
        provider.aescbc.is_some(),
        provider.secretbox.is_some(),
        provider.identity.is_some(),
    ];
    match present.iter().filter(|present| **present).count() {
        0 => {
            let reason =
                "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity";
            return Some(FieldError::invalid_without_value(path, reason));
        }
        1 => {}
        _ => {
            let reason =
                "more than one provider specified in a single element, should split into different list elements";
            return Some(FieldError::invalid_without_value(path, reason));
        }
    }
    let keys = [
        (&provider.aesgcm, "aesgcm", AES_KEY_BYTES),
        (&provider.aescbc, "aescbc", AES_KEY_BYTES),
        (&provider.secretbox, "secretbox", SECRETBOX_KEY_BYTES),
    ];
    keys.into_iter()
        .find_map(|(keys, name, lengths)| validate_keys(keys.as_ref()?, &path.child(name).child("keys"), lengths))
        .or_else(|| provider.kms.as_ref().and_then(|kms| validate_kms(kms, &path.child("kms"))))
}

fn validate_keys(keys: &Keys, path: &FieldPath, lengths: &[usize]) -> Option<FieldError> {
    if keys.keys.is_empty() {
        return Some(FieldError::required(path, "at least one keys is required"));
    }
    keys.keys.iter().enumerate().find_map(|(index, key)| {
        let path = path.index(index);
        if key.name.is_empty() {
            return Some(FieldError::required(&path.child("name"), "name is a mandatory field for a key"));
        }
        let path = path.child("secret");
        if key.secret.is_empty() {
            return Some(FieldError::required(&path, "secret is a mandatory field for a key"));
        }
        let Ok(secret) = STANDARD.decode(&key.secret) else {
            return Some(FieldError::invalid(&path, "REDACTED", "secrets must be base64 encoded"));
        };
        if lengths.contains(&secret.len()) {
            return None;
        }
        let expected = lengths.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let reason =
            format!("secret is not of the expected length, got {}, expected one of [{expected}]", secret.len());
        Some(FieldError::invalid(&path, "REDACTED", reason))
    })
}

fn validate_kms(kms: &Kms, path: &FieldPath) -> Option<FieldError> {
    let mandatory = |field: &str, of: &str| format!("{field} is a mandatory field for a {of}");
    let v1 = matches!(kms.api_version.as_str(), "" | "v1");
    if kms.name.is_empty() {
        return Some(FieldError::required(&path.child("name"), mandatory("name", "provider")));
    }
    if !v1 && kms.name.contains(':') {
        let reason = format!("invalid KMS provider name {}, must not contain ':'", kms.name);
        return Some(FieldError::invalid(&path.child("name"), kms.name.as_str(), reason));
    }
    if let Some(text) =
        kms.timeout.as_deref().filter(|text| parse_setting(text).is_none_or(|timeout| timeout.is_zero()))
    {
        return Some(FieldError::invalid(&path.child("timeout"), text, "timeout should be a positive value"));
    }
    let endpoint = path.child("endpoint");
    if kms.endpoint.is_empty() {
        return Some(FieldError::invalid(&endpoint, "", mandatory("endpoint", "kms")));
    }
    let scheme = kms.endpoint.split_once(':').map_or("", |(scheme, _)| scheme);
    if scheme != "unix" {
        let reason = format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported");
        return Some(FieldError::invalid(&endpoint, kms.endpoint.as_str(), reason));
    }
    if let Some(size) = kms.cachesize.filter(|_| !v1) {
        return Some(FieldError::invalid(&path.child("cachesize"), size, "cachesize is not supported in v2"));
    }
    if !v1 && kms.api_version != "v2" {
        let reason = "unsupported apiVersion apiVersion for KMS provider, only v1 and v2 are supported";
        return Some(FieldError::invalid(&path.child("apiVersion"), kms.api_version.as_str(), reason));
    }
    None
}

/// Validates the `kms` providers together: names must be unique, and KMSv1 is rejected.
fn validate_all_kms(config: &EncryptionConfiguration) -> Result<(), ConfigError> {
    let mut names = HashSet::new();
    for (index, entry) in config.resources.iter().enumerate() {
        for (provider, kms) in
            entry.providers.iter().enumerate().filter_map(|(index, one)| Some((index, one.kms.as_ref()?)))
        {
            if !names.insert(kms.name.as_str()) {
                let path = FieldPath::new("resources").index(index).child("providers").index(provider).child("kms");
                let reason = format!("duplicate KMS provider name {}, names must be unique", kms.name);
                let error = FieldError::invalid(&path.child("name"), kms.name.as_str(), reason);
                return Err(ConfigError::new(format!("encryption configuration: {error}")));
            }
            if kms.api_version != "v2" {
                return Err(ConfigError::new(
                    "error while building transformers: KMSv1 is deprecated and will only receive security updates going forward. Use KMSv2 instead.  Set --feature-gates=KMSv1=true to use the deprecated KMSv1 feature.",
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    fn check(body: &str, expected: Expect) {
        let text = format!("apiVersion: {API_VERSION}\nkind: {KIND}\n{body}");
        expected.assert_eq(&parse(&text).map_or_else(|error| error.to_string(), |_| "valid".to_owned()));
    }

    #[test]
    fn errors_name_the_field() {
        let key = "{name: a, secret: AAAAAAAAAAAAAAAAAAAAAA==}";
        check(
            &format!(
                "resources: [{{resources: [secrets, '*.apps'], providers: [{{aesgcm: {{keys: [{key}]}}}}, {{identity: {{}}}}]}}]"
            ),
            expect!["valid"],
        );
        check(
            "resources: []",
            expect!["encryption configuration: resources: Required value: at least one resources is required"],
        );
        check(
            "resources: [{resources: [secrets], providers: [{aescbc: {keys: [{name: a, secret: AAAA}]}}]}]",
            expect![[
                r#"encryption configuration: resources[0].providers[0].aescbc.keys[0].secret: Invalid value: "REDACTED": secret is not of the expected length, got 3, expected one of [16 24 32]"#
            ]],
        );
        check(
            "resources: [{resources: [secrets], providers: [{secretbox: {keys: [{name: a, secret: '***'}]}}]}]",
            expect![[
                r#"encryption configuration: resources[0].providers[0].secretbox.keys[0].secret: Invalid value: "REDACTED": secrets must be base64 encoded"#
            ]],
        );
        check(
            "resources: [{resources: ['*'], providers: [{identity: {}}]}]",
            expect![[
                r#"encryption configuration: resources[0].resources[0]: Invalid value: "*": use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"#
            ]],
        );
        check(
            "resources: [{resources: ['*.*'], providers: [{identity: {}}]}, {resources: [secrets], providers: [{identity: {}}]}]",
            expect![[
                r#"encryption configuration: resources[1].resources[0]: Invalid value: "secrets": resource "secrets" is masked by earlier rule "*.*""#
            ]],
        );
        check(
            "resources: [{resources: [secrets], providers: [{identity: {}, aesgcm: {keys: []}}]}]",
            expect![
                "encryption configuration: resources[0].providers[0]: Invalid value: more than one provider specified in a single element, should split into different list elements"
            ],
        );
        check(
            "resources: [{resources: [secrets], providers: [{rot13: {}}]}]",
            expect![
                "failed to parse the encryption configuration: line 3 column 49: unknown field, expected one of aesgcm, aescbc, secretbox, identity, kms"
            ],
        );
    }

    fn check_kms(kms: &str, expected: Expect) {
        check(&format!("resources: [{{resources: [secrets], providers: [{{kms: {{{kms}}}}}]}}]"), expected);
    }

    #[test]
    fn validates_kms_providers() {
        check_kms("apiVersion: v2, name: a, endpoint: 'unix:///a.sock', timeout: 3s", expect!["valid"]);
        check_kms(
            "name: a, endpoint: 'unix:///a.sock'",
            expect![
                "error while building transformers: KMSv1 is deprecated and will only receive security updates going forward. Use KMSv2 instead.  Set --feature-gates=KMSv1=true to use the deprecated KMSv1 feature."
            ],
        );
        check_kms(
            "apiVersion: v2, name: 'a:b', endpoint: 'unix:///a.sock'",
            expect![[
                r#"encryption configuration: resources[0].providers[0].kms.name: Invalid value: "a:b": invalid KMS provider name a:b, must not contain ':'"#
            ]],
        );
        check_kms(
            "apiVersion: v2, name: a, endpoint: 'tcp://a'",
            expect![[
                r#"encryption configuration: resources[0].providers[0].kms.endpoint: Invalid value: "tcp://a": unsupported scheme "tcp" for KMS provider, only unix is supported"#
            ]],
        );
        check_kms(
            "apiVersion: v2, name: a, endpoint: 'unix:///a.sock', timeout: 0s",
            expect![[
                r#"encryption configuration: resources[0].providers[0].kms.timeout: Invalid value: "0s": timeout should be a positive value"#
            ]],
        );
        check_kms(
            "apiVersion: v2, name: a, endpoint: 'unix:///a.sock', cachesize: 7",
            expect![
                "encryption configuration: resources[0].providers[0].kms.cachesize: Invalid value: 7: cachesize is not supported in v2"
            ],
        );
        let kms = "kms: {apiVersion: v2, name: a, endpoint: 'unix:///a.sock'}";
        check(
            &format!("resources: [{{resources: [secrets], providers: [{{{kms}}}, {{{kms}}}]}}]"),
            expect![[
                r#"encryption configuration: resources[0].providers[1].kms.name: Invalid value: "a": duplicate KMS provider name a, names must be unique"#
            ]],
        );
    }
}
