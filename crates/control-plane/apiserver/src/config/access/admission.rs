//! Admission configuration: the enabled plugins and their settings. Source: `--enable-admission-plugins` and related
//! flags, `apiserver.config.k8s.io AdmissionConfiguration`.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_api_access::admission::pod_security::{self, Level, LevelVersion, Policy, Version};
use coracle_api_access::admission::quota::LimitedResourceRule;
use coracle_api_access::admission::{Plugin, Settings, TolerationSeconds, Tolerations, is_toleration};
use coracle_api_keys::{self as keys, Case};
use coracle_api_meta::{FieldError, FieldPath, Value, names};
use coracle_client::{ClientConfig, Kubeconfig};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{AccessError, read, read_untyped};

const CONFIG: [&str; 2] = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
const POD_SECURITY: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];
const QUOTA: [&str; 2] = ["resourcequota.admission.k8s.io/v1beta1", "resourcequota.admission.k8s.io/v1alpha1"];
const QUOTA_V1: [&str; 1] = ["apiserver.config.k8s.io/v1"];
const TOLERATIONS: [&str; 1] = ["podtolerationrestriction.admission.k8s.io/v1alpha1"];
const EVENT_RATES: [&str; 1] = ["eventratelimit.admission.k8s.io/v1alpha1"];
const POLICIES: [&str; 1] = ["apiserver.config.k8s.io/v1"];
const WEBHOOKS: [&str; 1] = ["apiserver.config.k8s.io/v1"];
const WEBHOOKS_V1ALPHA1: [&str; 1] = ["apiserver.config.k8s.io/v1alpha1"];
/// Default number of keys that an event rate limit tracks. Source: `defaultCacheSize`.
const KEYS_MAX: usize = 4096;

/// Returns the name of every admission plugin and whether it is enabled by default.
pub fn admission_plugins() -> impl Iterator<Item = (&'static str, bool)> {
    Settings::names()
}

/// A validated admission configuration.
#[derive(Clone, Default)]
pub struct Admission {
    pub(crate) settings: Settings,
    pub(crate) event_limits: Vec<EventLimit>,
    pub(crate) image_policy: Option<ImagePolicy>,
    pub(crate) mutating_credentials: WebhookCredentials,
    pub(crate) validating_credentials: WebhookCredentials,
    /// The `staticManifestsDir` of each plugin that has one.
    pub(crate) manifest_dirs: Vec<(Plugin, PathBuf)>,
}

/// Admission flags. Empty lists keep the defaults.
#[derive(Debug, Clone, Default)]
pub struct AdmissionFlags {
    /// `--enable-admission-plugins`: names of plugins to run besides the defaults.
    pub enable: Vec<String>,
    /// `--disable-admission-plugins`: names of default plugins to leave out.
    pub disable: Vec<String>,
    /// `--default-not-ready-toleration-seconds`.
    pub not_ready_seconds: Option<i64>,
    /// `--default-unreachable-toleration-seconds`.
    pub unreachable_seconds: Option<i64>,
}

/// Readers for the files that a configuration refers to.
pub struct AdmissionFiles<'a> {
    /// Reads a text file, or returns why it cannot.
    pub text: &'a dyn Fn(&Path) -> Result<String, String>,
    /// Loads a kubeconfig file, or returns why it cannot.
    pub kubeconfig: &'a dyn Fn(&Path) -> Result<Kubeconfig, String>,
}

/// A rate limit on events.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EventLimit {
    pub kind: EventLimitKind,
    pub qps: f64,
    pub burst: u32,
    pub keys_max: usize,
}

/// What an event rate limit is keyed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum EventLimitKind {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

/// ImagePolicyWebhook configuration.
#[derive(Clone)]
pub(crate) struct ImagePolicy {
    pub server: ClientConfig,
    pub allow_ttl: Duration,
    pub deny_ttl: Duration,
    pub initial_backoff: Duration,
    /// Whether to admit pods when the webhook fails.
    pub default_allow: bool,
}

/// Credentials for calling admission webhooks, by `host:port`.
/// Source: `k8s.io/apiserver/pkg/util/webhook/authentication.go`.
#[derive(Clone, Default)]
pub(crate) struct WebhookCredentials {
    by_name: BTreeMap<String, ClientConfig>,
    /// The credentials of the current context, used as the fallback.
    current: Option<ClientConfig>,
}

impl WebhookCredentials {
    fn new(config: &Kubeconfig, dir: &Path) -> Result<Self, String> {
        config.check().map_err(|error| error.to_string())?;
        let user = |name: &str| config.user(name, dir).map_err(|error| error.to_string());
        let by_name = config.users.iter().map(|entry| Ok((entry.name.clone(), user(&entry.name)?)));
        let context = config.contexts.iter().find(|context| context.name == config.current_context);
        let current = context.and_then(|context| context.body.get("context")?.get("user")?.as_str());
        let exists = |name: &&str| config.users.iter().any(|entry| entry.name == *name);
        Ok(Self {
            by_name: by_name.collect::<Result<_, String>>()?,
            current: current.filter(exists).map(user).transpose()?,
        })
    }

    /// Returns the best match among entries named `host:port`, `host` (port 443 only), `*.domain` and `*`.
    pub(crate) fn for_host(&self, host: &str, port: u16) -> Option<&ClientConfig> {
        let find = |target: &str| {
            let tails = target.match_indices('.').map(|(index, _)| format!("*{}", &target[index..]));
            std::iter::once(target.to_owned()).chain(tails).find_map(|name| self.by_name.get(&name))
        };
        let found = find(&format!("{host}:{port}"));
        let found = found.or_else(|| if port == 443 { find(host) } else { None });
        found.or_else(|| self.by_name.get("*")).or(self.current.as_ref())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Configuration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    plugins: Vec<PluginConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfiguration {
    name: String,
    #[serde(default)]
    path: String,
    configuration: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PodSecurity {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    defaults: BTreeMap<String, String>,
    #[serde(default)]
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
struct Exemptions {
    usernames: Vec<String>,
    namespaces: Vec<String>,
    runtime_classes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Quota {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    limited_resources: Vec<LimitedResource>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
#[derive(Default)]
struct LimitedResource {
    api_group: String,
    resource: String,
    match_contains: Vec<String>,
    match_scopes: Vec<Scope>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Scope {
    scope_name: String,
    operator: Option<String>,
    values: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct TolerationLists {
    #[serde(default)]
    default: Vec<Value>,
    #[serde(default)]
    whitelist: Vec<Value>,
}

#[derive(Deserialize)]
struct EventRates {
    #[serde(default)]
    limits: Vec<EventRate>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct EventRate {
    #[serde(rename = "type")]
    kind: String,
    qps: i32,
    burst: i32,
    cache_size: i32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct WebhookConfiguration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    kube_config_file: String,
    #[serde(default)]
    static_manifests_dir: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PolicyConfiguration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    static_manifests_dir: String,
}

#[derive(Deserialize)]
struct NodeSelectors {
    #[serde(rename = "podNodeSelectorPluginConfig", default)]
    selectors: BTreeMap<String, Option<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ImagePolicyFile {
    image_policy: ImagePolicyFields,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct ImagePolicyFields {
    kube_config_file: String,
    #[serde(rename = "allowTTL")]
    allow_ttl: i64,
    #[serde(rename = "denyTTL")]
    deny_ttl: i64,
    retry_backoff: i64,
    default_allow: bool,
}

impl Admission {
    /// Parses the flags and the optional configuration file. Relative paths in the file are resolved against `dir`.
    pub fn new(
        flags: &AdmissionFlags,
        config: Option<&str>,
        dir: &Path,
        files: &AdmissionFiles<'_>,
    ) -> Result<Self, AccessError> {
        let mut admission = Self::default();
        admission
            .settings
            .select_plugins(&flags.enable, &flags.disable)
            .map_err(|error| AccessError::new(error.to_string()))?;
        let defaults = admission.settings.toleration_seconds;
        admission.settings.toleration_seconds = TolerationSeconds {
            not_ready: flags.not_ready_seconds.unwrap_or(defaults.not_ready),
            unreachable: flags.unreachable_seconds.unwrap_or(defaults.unreachable),
        };
        let config: Option<Configuration> =
            config.map(|text| read(text, "AdmissionConfiguration", &CONFIG)).transpose()?;
        // The first entry for a plugin wins.
        let mut seen = HashSet::new();
        for entry in config.into_iter().flat_map(|config| config.plugins) {
            let ignore = |reason: &str| {
                tracing::warn!("ignoring the configuration of admission plugin {:?}: {reason}", entry.name)
            };
            let Some(plugin) = Plugin::find(&entry.name) else {
                ignore("there is no such plugin");
                continue;
            };
            if !seen.insert(entry.name.clone()) {
                ignore("an earlier entry configures it");
                continue;
            }
            let text = match (&entry.configuration, entry.path.as_str()) {
                (Some(value), _) => value.to_string(),
                (None, "") => continue,
                (None, path) => (files.text)(&dir.join(path)).map_err(AccessError::new)?,
            };
            if admission.settings.is_enabled(plugin) {
                let result = admission.configure(plugin, &text, dir, files);
                result.map_err(|error| AccessError::new(format!("admission plugin {:?}: {error}", entry.name)))?;
            } else {
                ignore("it is not enabled");
            }
        }
        admission.check()?;
        Ok(admission)
    }

    /// Checks that plugins which require configuration have it.
    fn check(&self) -> Result<(), AccessError> {
        let on = |plugin| self.settings.is_enabled(plugin);
        if on(Plugin::EventRateLimit) && self.event_limits.is_empty() {
            let message = "admission plugin \"EventRateLimit\": limits: Invalid value: []: must not be empty";
            return Err(AccessError::new(message));
        }
        if on(Plugin::ImagePolicyWebhook) && self.image_policy.is_none() {
            return Err(AccessError::new("admission plugin \"ImagePolicyWebhook\": no config specified"));
        }
        Ok(())
    }

    fn configure(
        &mut self,
        plugin: Plugin,
        text: &str,
        dir: &Path,
        files: &AdmissionFiles<'_>,
    ) -> Result<(), AccessError> {
        let text = &with_known_keys(plugin, text)?;
        match plugin {
            Plugin::PodSecurity => {
                self.settings.pod_security = pod_security(&read(text, "PodSecurityConfiguration", &POD_SECURITY)?)?;
            }
            Plugin::ResourceQuota => self.settings.limited = limited_resources(text)?,
            Plugin::PodNodeSelector => {
                let config: NodeSelectors = read_untyped(text, "podNodeSelectorPluginConfig")?;
                let all = config.selectors.into_iter().map(|(name, text)| (name, text.unwrap_or_default()));
                self.settings.node_selectors = all.collect();
            }
            Plugin::PodTolerationRestriction => {
                let lists: TolerationLists = read(text, "Configuration", &TOLERATIONS)?;
                if let Some(invalid) =
                    lists.default.iter().chain(&lists.whitelist).find(|toleration| !is_toleration(toleration))
                {
                    return Err(AccessError::new(format!("{invalid} is not a valid toleration")));
                }
                self.settings.tolerations = Tolerations { default: lists.default, allowed: lists.whitelist };
            }
            Plugin::EventRateLimit => self.event_limits = event_limits(&read(text, "Configuration", &EVENT_RATES)?)?,
            Plugin::ImagePolicyWebhook => self.image_policy = Some(image_policy(text, dir, files)?),
            Plugin::MutatingAdmissionWebhook => self.mutating_credentials = self.webhooks(plugin, text, files)?,
            Plugin::ValidatingAdmissionWebhook => self.validating_credentials = self.webhooks(plugin, text, files)?,
            Plugin::ValidatingAdmissionPolicy | Plugin::MutatingAdmissionPolicy => {
                let config: PolicyConfiguration = read(text, &format!("{}Configuration", plugin.name()), &POLICIES)?;
                self.add_manifests(plugin, &config.static_manifests_dir)?;
            }
            _ => tracing::warn!("admission plugin {:?} takes no configuration", plugin.name()),
        }
        Ok(())
    }

    fn webhooks(
        &mut self,
        plugin: Plugin,
        text: &str,
        files: &AdmissionFiles<'_>,
    ) -> Result<WebhookCredentials, AccessError> {
        let config: WebhookConfiguration =
            read_either(text, ("WebhookAdmissionConfiguration", &WEBHOOKS), ("WebhookAdmission", &WEBHOOKS_V1ALPHA1))?;
        self.add_manifests(plugin, &config.static_manifests_dir)?;
        webhook_credentials(&config, files)
    }

    fn add_manifests(&mut self, plugin: Plugin, dir: &str) -> Result<(), AccessError> {
        if Path::new(dir).is_absolute() {
            self.manifest_dirs.push((plugin, dir.into()));
        } else if !dir.is_empty() {
            let field = FieldPath::new("staticManifestsDir");
            return Err(FieldError::invalid(&field, dir, "must be an absolute file path").into());
        }
        Ok(())
    }
}

/// For the plugins whose files upstream reads leniently, warns of unknown keys and gives the others their usual spelling.
fn with_known_keys(plugin: Plugin, text: &str) -> Result<String, AccessError> {
    let (known, case) = match plugin {
        Plugin::PodNodeSelector => (keys::NODE_SELECTORS, Case::Any),
        Plugin::ImagePolicyWebhook => (keys::IMAGE_POLICY, Case::Any),
        Plugin::PodTolerationRestriction => (keys::TOLERATIONS, Case::Exact),
        Plugin::EventRateLimit => (keys::EVENT_RATES, Case::Exact),
        _ => return Ok(text.to_owned()),
    };

    let written: Value = read_untyped(text, "the configuration")?;
    let mut document = written.clone();
    for key in known.check(&mut document, case).map_err(|error| AccessError::new(error.to_string()))? {
        tracing::warn!(key, "ignoring an unknown key in the configuration of admission plugin {:?}", plugin.name());
    }
    // Errors can name a line only in the original text.
    Ok(if document == written { text.to_owned() } else { document.to_string() })
}

/// Parses `text` as the first kind, or else as the second.
fn read_either<T: DeserializeOwned>(
    text: &str,
    first: (&str, &[&str]),
    second: (&str, &[&str]),
) -> Result<T, AccessError> {
    read(text, first.0, first.1).or_else(|error| read(text, second.0, second.1).map_err(|_: AccessError| error))
}

fn pod_security(config: &PodSecurity) -> Result<pod_security::Settings, AccessError> {
    let mut defaults = config.defaults.clone();
    let path = FieldPath::new("defaults");
    let mut mode = |name: &str| {
        let level = defaults.remove(name).unwrap_or_default();
        let version = defaults.remove(&format!("{name}-version")).unwrap_or_default();
        let parsed = if level.is_empty() { Some(Level::Privileged) } else { Level::parse(&level) };
        let level = parsed.ok_or_else(|| FieldError::invalid(&path.child(name), level, Level::UNKNOWN))?;
        let parsed = if version.is_empty() { Some(Version::Latest) } else { Version::parse(&version) };
        let invalid = || FieldError::invalid(&path.child(&format!("{name}-version")), version, Version::UNKNOWN);
        Ok::<_, FieldError>(LevelVersion { level, version: parsed.ok_or_else(invalid)? })
    };
    let policy = Policy { enforce: mode("enforce")?, audit: mode("audit")?, warn: mode("warn")? };
    if let Some(name) = defaults.keys().next() {
        return Err(AccessError::new(format!("unknown field \"defaults.{name}\"")));
    }
    let exempt = &config.exemptions;
    let is_user = |name: &str| if name.is_empty() { vec!["username must not be empty".to_owned()] } else { Vec::new() };
    check_names("namespaces", &exempt.namespaces, names::is_dns1123_label)?;
    check_names("runtimeClasses", &exempt.runtime_classes, names::is_dns1123_subdomain)?;
    check_names("usernames", &exempt.usernames, is_user)?;
    Ok(pod_security::Settings {
        defaults: policy,
        exempt_users: exempt.usernames.clone(),
        exempt_namespaces: exempt.namespaces.clone(),
        exempt_runtime_classes: exempt.runtime_classes.clone(),
    })
}

fn check_names(field: &str, all: &[String], check: impl Fn(&str) -> Vec<String>) -> Result<(), FieldError> {
    let mut seen = HashSet::new();
    for (index, name) in all.iter().enumerate() {
        let path = FieldPath::new("exemptions").child(field).index(index);
        let invalid = check(name);
        if !invalid.is_empty() {
            return Err(FieldError::invalid(&path, name.as_str(), invalid.join(", ")));
        }
        if !seen.insert(name) {
            return Err(FieldError::duplicate(&path, name.as_str()));
        }
    }
    Ok(())
}

fn limited_resources(text: &str) -> Result<Vec<LimitedResourceRule>, AccessError> {
    let config: Quota = read_either(text, ("ResourceQuotaConfiguration", &QUOTA_V1), ("Configuration", &QUOTA))?;
    let path = FieldPath::new("limitedResources");
    let convert = |(index, limit): (usize, LimitedResource)| {
        if limit.resource.is_empty() {
            return Err(FieldError::required(&path.index(index).child("resource"), "").into());
        }
        let LimitedResource { api_group: group, resource, match_contains, match_scopes } = limit;
        let scope = |scope_config: Scope| coracle_json::json!({"scopeName": scope_config.scope_name, "operator": scope_config.operator, "values": scope_config.values});
        Ok(LimitedResourceRule {
            group,
            resource,
            match_contains,
            match_scopes: match_scopes.into_iter().map(scope).collect(),
        })
    };
    config.limited_resources.into_iter().enumerate().map(convert).collect()
}

fn event_limits(config: &EventRates) -> Result<Vec<EventLimit>, AccessError> {
    const KINDS: [(&str, EventLimitKind); 4] = [
        ("Namespace", EventLimitKind::Namespace),
        ("Server", EventLimitKind::Server),
        ("SourceAndObject", EventLimitKind::SourceAndObject),
        ("User", EventLimitKind::User),
    ];
    let convert = |(index, rate): (usize, &EventRate)| {
        let path = FieldPath::new("limits").index(index);
        let kind = KINDS.iter().find(|(name, _)| *name == rate.kind).map(|(_, kind)| *kind);
        let kind = kind.ok_or_else(|| {
            FieldError::not_supported(&path.child("type"), rate.kind.as_str(), &KINDS.map(|(name, _)| name))
        })?;
        let positive = |field: &str, value: i32| {
            let invalid = || FieldError::invalid(&path.child(field), value, "must be positive");
            u32::try_from(value).ok().filter(|value| *value > 0).ok_or_else(invalid)
        };
        let negative = || FieldError::invalid(&path.child("cacheSize"), rate.cache_size, "must not be negative");
        let keys_max = usize::try_from(rate.cache_size).map_err(|_| negative())?;
        Ok(EventLimit {
            kind,
            burst: positive("burst", rate.burst)?,
            qps: positive("qps", rate.qps)?.into(),
            keys_max: if keys_max == 0 { KEYS_MAX } else { keys_max },
        })
    };
    config.limits.iter().enumerate().map(|entry| convert(entry).map_err(|error: FieldError| error.into())).collect()
}

fn image_policy(text: &str, dir: &Path, files: &AdmissionFiles<'_>) -> Result<ImagePolicy, AccessError> {
    let file: ImagePolicyFile = read_untyped(text, "imagePolicy")?;
    let fields = file.image_policy;
    let path = dir.join(&fields.kube_config_file);
    let config = (files.kubeconfig)(&path).map_err(AccessError::new)?;
    let server = config.client_config(None, path.parent().unwrap_or(dir));
    /// `-1` disables and 0 selects the default. Source: `normalizeConfigDuration`.
    fn time(name: &str, value: i64, unit: Duration, default: Duration, max: Duration) -> Result<Duration, AccessError> {
        match value {
            -1 => Ok(Duration::ZERO),
            0 => Ok(default),
            _ => {
                let time = u32::try_from(value).ok().map(|value| unit.saturating_mul(value));
                time.filter(|time| *time <= max)
                    .ok_or_else(|| AccessError::new(format!("{name}: valid value is between {unit:?} and {max:?}")))
            }
        }
    }
    let second = Duration::from_secs(1);
    let minutes = |count: u64| Duration::from_secs(count * 60);
    Ok(ImagePolicy {
        server: server.map_err(|error| AccessError::new(error.to_string()))?,
        allow_ttl: time("allowTTL", fields.allow_ttl, second, minutes(5), minutes(30))?,
        deny_ttl: time("denyTTL", fields.deny_ttl, second, Duration::from_secs(30), minutes(30))?,
        initial_backoff: time("retryBackoff", fields.retry_backoff, second / 1000, second / 2, minutes(5))?,
        default_allow: fields.default_allow,
    })
}

fn webhook_credentials(
    config: &WebhookConfiguration,
    files: &AdmissionFiles<'_>,
) -> Result<WebhookCredentials, AccessError> {
    if config.kube_config_file.is_empty() {
        return Ok(WebhookCredentials::default());
    }
    let path = Path::new(&config.kube_config_file);
    if !path.is_absolute() {
        let field = FieldPath::new("kubeConfigFile");
        let message = "must be an absolute file path";
        return Err(FieldError::invalid(&field, config.kube_config_file.as_str(), message).into());
    }
    let kubeconfig = (files.kubeconfig)(path).map_err(AccessError::new)?;
    WebhookCredentials::new(&kubeconfig, path.parent().unwrap_or(Path::new("/"))).map_err(AccessError::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = "{current-context: c, contexts: [{name: c, context: {user: usual, cluster: s}}],
        clusters: [{name: s, cluster: {server: 'https://images'}}], users: [{name: usual, user: {token: usual}},
        {name: 'hook.a.svc', user: {token: service}}, {name: '*.example.com', user: {token: domain}},
        {name: 'x.example.com:8443', user: {token: port}}]}";

    fn parse(enable: &[&str], config: &str) -> Result<Admission, String> {
        let files = AdmissionFiles {
            text: &|path| {
                match path.to_str() {
                Some("/etc/quota.yaml") => Ok("{apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration, limitedResources: [{resource: pods, matchContains: [cpu]}]}".to_owned()),
                other => Err(format!("no file {other:?}")),
            }
            },
            kubeconfig: &|_| Ok(coracle_api_meta::yaml::from_str(KUBECONFIG).expect("a kubeconfig")),
        };
        let enable = enable.iter().map(|name| (*name).to_owned()).collect();
        let flags = AdmissionFlags { enable, ..AdmissionFlags::default() };
        let config =
            format!("{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{config}]}}");
        Admission::new(&flags, Some(&config), Path::new("/etc"), &files).map_err(|error| error.to_string())
    }

    fn pod_security(defaults: &str, exemptions: &str) -> String {
        format!(
            "{{name: PodSecurity, configuration: {{apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, defaults: {{{defaults}}}, exemptions: {{{exemptions}}}}}}}"
        )
    }

    #[test]
    fn reads_pod_security_and_quota_configuration() {
        let config =
            pod_security("enforce: baseline, enforce-version: v1.30, warn: restricted", "namespaces: [kube-system]");
        let admission = parse(&[], &format!("{config}, {{name: ResourceQuota, path: quota.yaml}}")).expect("read");
        let settings = &admission.settings.pod_security;
        assert_eq!(settings.defaults.enforce, LevelVersion { level: Level::Baseline, version: Version::Minor(30) });
        assert_eq!(
            (settings.defaults.warn.level, settings.defaults.audit.level),
            (Level::Restricted, Level::Privileged)
        );
        assert_eq!(settings.exempt_namespaces, ["kube-system"]);
        assert_eq!(admission.settings.limited[0].match_contains, ["cpu"]);
        let error_of = |defaults: &str, exemptions: &str| {
            let error = parse(&[], &pod_security(defaults, exemptions)).err().expect("rejected");
            error.replace("admission plugin \"PodSecurity\": ", "")
        };
        assert_eq!(
            error_of("enforce: x", ""),
            "defaults.enforce: Invalid value: \"x\": must be one of privileged, baseline, restricted"
        );
        assert_eq!(error_of("enforced: x", ""), "unknown field \"defaults.enforced\"");
        assert_eq!(error_of("", "usernames: [a, a]"), "exemptions.usernames[1]: Duplicate value: \"a\"");
    }

    #[test]
    fn rejects_settings_of_the_wrong_type() {
        let quota = "{name: ResourceQuota, configuration: {apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration,
            limitedResources: [{resource: pods, matchScopes: [{scopeName: PriorityClass, operator: In, values: HERE}]}]}}";
        let tolerations = "{name: PodTolerationRestriction, configuration: {kind: Configuration,
            apiVersion: podtolerationrestriction.admission.k8s.io/v1alpha1, whitelist: [{key: HERE, operator: Exists}]}}";
        for (config, valid, bad) in [(quota, "[a]", "a"), (tolerations, "a", "[a]")] {
            let with = |value| parse(&["PodTolerationRestriction"], &config.replace("HERE", value)).err();
            assert_eq!(with(valid), None);
            assert!(with(bad).is_some(), "{config}");
        }
    }

    #[test]
    fn validates_plugins_that_require_configuration() {
        let error_of = |enable: &[&str], config: &str| parse(enable, config).err().expect("rejected");
        assert_eq!(
            error_of(&["ImagePolicyWebhook"], ""),
            "admission plugin \"ImagePolicyWebhook\": no config specified"
        );
        assert!(error_of(&["EventRateLimit"], "").ends_with("must not be empty"));
        let limits = |limit: &str| {
            format!(
                "{{name: EventRateLimit, configuration: {{apiVersion: eventratelimit.admission.k8s.io/v1alpha1, kind: Configuration, limits: [{limit}]}}}}"
            )
        };
        let admission = parse(&["EventRateLimit"], &limits("{type: Namespace, qps: 5, burst: 10}")).expect("read");
        assert_eq!(
            admission.event_limits,
            [EventLimit { kind: EventLimitKind::Namespace, qps: 5.0, burst: 10, keys_max: 4096 }]
        );
        assert_eq!(
            error_of(&["EventRateLimit"], &limits("{type: Server, qps: 0, burst: 1}")),
            "admission plugin \"EventRateLimit\": limits[0].qps: Invalid value: 0: must be positive"
        );
        let images = "{name: ImagePolicyWebhook, configuration: {imagePolicy: {kubeConfigFile: images, allowTTL: 50, denyTTL: -1, defaultAllow: true}}}";
        let policy = parse(&["ImagePolicyWebhook"], images).expect("read").image_policy.expect("a policy");
        assert_eq!(
            (policy.server.server.as_str(), policy.allow_ttl.as_secs(), policy.deny_ttl.as_secs()),
            ("https://images", 50, 0)
        );
        let selectors =
            "{name: PodNodeSelector, configuration: {podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: a=b}}}";
        let selectors = parse(&["PodNodeSelector"], selectors).expect("read").settings.node_selectors;
        assert_eq!(selectors["clusterDefaultNodeSelector"], "a=b");
    }

    #[test]
    fn selects_webhook_credentials_by_host() {
        let config = |file: &str| {
            format!(
                "{{name: ValidatingAdmissionWebhook, configuration: {{apiVersion: apiserver.config.k8s.io/v1, kind: WebhookAdmissionConfiguration, kubeConfigFile: {file}}}}}"
            )
        };
        let users = parse(&[], &config("/etc/hooks")).expect("read").validating_credentials;
        let token = |host, port| users.for_host(host, port).and_then(|user| user.token.clone()).expect("a user");
        assert_eq!(token("hook.a.svc", 443), "service");
        assert_eq!(token("hook.a.svc", 8443), "usual");
        assert_eq!(token("y.example.com", 443), "domain");
        assert_eq!(token("x.example.com", 8443), "port");
        let error = parse(&[], &config("hooks")).err().expect("rejected");
        assert!(error.ends_with("kubeConfigFile: Invalid value: \"hooks\": must be an absolute file path"), "{error}");
    }
}
